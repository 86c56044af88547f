//! Tests the settings of older etcd releases as flags, variables and options of a file.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use super::*;
use crate::config::options::MemoryLock;
use crate::config::testing::{config, manual_rows};
use crate::config::{Config, Stop, file};

/// Reads the settings, given as names and values, from one source.
fn read(source: Source, settings: &[(&str, &str)]) -> Result<Values, Stop> {
    let settings = settings.iter();
    match source {
        Source::Flag => {
            let words = settings.map(|(name, value)| format!("--{name}={value}"));
            Values::from_args(&words.collect::<Vec<_>>())
        }
        Source::Variable => {
            let env = settings.map(|(name, value)| (flags::env_name(name).into(), value.into()));
            Values::default().complete(&env.collect::<Vec<_>>())
        }
        Source::File => {
            let lines = settings.map(|(name, value)| format!("{name}: '{value}'"));
            file::parse(lines.collect::<Vec<_>>().join("\n").as_bytes()).map_err(Stop::BadFlag)
        }
    }
}

fn load(source: Source, settings: &[(&str, &str)]) -> Result<Config, Stop> {
    Config::from_values(&read(source, settings)?).map_err(Stop::BadConfig)
}

fn from_file(text: &str) -> Config {
    Config::from_values(&file::parse(text.as_bytes()).unwrap()).unwrap()
}

#[track_caller]
fn assert_warns(config: &Config, expected: &str) {
    let warnings = config.warnings.join("\n");
    assert!(warnings.contains(expected), "{expected}: {warnings}");
}

/// Everything in the configuration but its warnings.
fn effect(config: Config) -> String {
    let warnings = Vec::new();
    format!("{:?}", Config { warnings, ..config })
}

#[test]
fn every_retired_flag_sets_its_successor_from_each_source_and_names_it() {
    for retired in RETIRED {
        let (value, successor, expected, named) = match retired.fate {
            Fate::Renamed(flag) => {
                let value = match flag.form {
                    Form::Bool => "true",
                    Form::Duration => "7s",
                    Form::Choice(choices) => choices[0],
                    _ => "7",
                };
                (value.to_owned(), flag, value.to_owned(), flag.name)
            }
            Fate::Gate(gate) => {
                let value = (!gate.default).to_string();
                let expected = format!(",{}={value}", gate.name);
                (value, FEATURE_GATES, expected, gate.name)
            }
            Fate::Gone { .. } | Fate::Tuned { .. } => continue,
        };

        for source in [Source::Flag, Source::Variable, Source::File] {
            let settings = [(retired.name, value.as_str())];
            let values = resolve(&read(source, &settings).unwrap(), |_| Ok(())).unwrap();
            assert_eq!(values.text(successor), expected, "{source:?} {retired:?}");

            let warnings = load(source, &settings).unwrap().warnings;
            let (_, advice) = warnings[0].split_once(" is deprecated; use ").unwrap();
            let names_it = advice.contains(named) || advice == successor.env_name();
            assert!(names_it, "{warnings:?}");
        }
    }
}

#[test]
fn the_flags_of_kubeadm_for_etcd_3_5_equal_those_for_3_6() {
    let old = "--experimental-initial-corrupt-check=true \
               --experimental-watch-progress-notify-interval=5s";
    let new = "--feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s";
    assert_eq!(effect(config(old).unwrap()), effect(config(new).unwrap()));
}

#[test]
fn a_retired_flag_is_read_as_go_reads_it() {
    let line = "-experimental-initial-corrupt-check --experimental-compaction-batch-limit 5 \
                --experimental-compaction-batch-limit 6 --proxy off --enable-v2 --enable-v2=0";
    let loaded = config(line).unwrap();
    assert!(loaded.gate(gates::INITIAL_CORRUPT_CHECK));
    assert_eq!(loaded.compaction_batch_limit, 6);

    for (name, value, expected) in [
        ("experimental-corrupt-check-time", "soon", "invalid value"),
        ("experimental-nothing", "true", "not defined"),
        ("experimental-name", "m1", "not defined"),
    ] {
        let Err(Stop::BadFlag(why)) = load(Source::Flag, &[(name, value)]) else {
            panic!("--{name}={value} is no usage error");
        };
        assert!(why.contains(name) && why.contains(expected), "{why}");
    }
}

#[test]
fn a_gate_by_its_old_flag_joins_the_other_gates_and_overrides_its_stage() {
    let line = "--experimental-initial-corrupt-check=false --feature-gates=AllAlpha=true \
                --experimental-enable-lease-checkpoint --experimental-compact-hash-check-enabled=0";
    let loaded = config(line).unwrap();
    assert!(loaded.gate(gates::SET_MEMBER_LOCAL_ADDR));
    assert!(!loaded.gate(gates::INITIAL_CORRUPT_CHECK));
    assert!(!loaded.gate(gates::COMPACT_HASH_CHECK));

    // The name of one gate begins with that of another.
    let line = "--feature-gates=LeaseCheckpointPersist=true --experimental-enable-lease-checkpoint";
    assert!(config(line).is_ok());
}

/// Settings that cannot be used, each with the others that it needs for that, and the cause.
const UNUSABLE: &[(&[(&str, &str)], &str)] = &[
    (
        &[
            ("experimental-corrupt-check-time", "1m"),
            ("corrupt-check-time", "2m"),
        ],
        "its successor --corrupt-check-time is set too",
    ),
    (
        &[
            ("experimental-initial-corrupt-check", "true"),
            ("feature-gates", "InitialCorruptCheck=false"),
        ],
        "the feature gate InitialCorruptCheck, is set too",
    ),
    (
        &[("experimental-initial-corrupt-check", "\"true\"")],
        "invalid value",
    ),
    (
        &[("experimental-compact-hash-check-time", "0s")],
        "must be >0",
    ),
    (
        &[
            ("experimental-enable-lease-checkpoint", "false"),
            ("feature-gates", "LeaseCheckpointPersist=true"),
        ],
        "requires enabling feature gate LeaseCheckpoint",
    ),
    (
        &[
            ("experimental-enable-distributed-tracing", "true"),
            ("distributed-tracing-sampling-rate", "-1"),
        ],
        "sampling rate must be positive",
    ),
    (
        &[
            ("experimental-distributed-tracing-address", "no host"),
            ("enable-distributed-tracing", "true"),
        ],
        "is not HOST:PORT",
    ),
    (&[("enable-v2", "True")], "there is no v2 API"),
    (&[("experimental-enable-v2v3", "/v2")], "there is no v2 API"),
    (&[("proxy", "readonly")], "there is no v2 proxy"),
    (&[("discovery", "http://h/1")], "--discovery-endpoints"),
    (&[("debug", "true")], "--log-level=debug"),
];

#[test]
fn a_flag_that_cannot_be_used_is_refused_with_the_cause() {
    for (settings, cause) in UNUSABLE {
        let why = load(Source::Flag, settings).unwrap_err().to_string();
        assert!(why.contains(cause), "{cause}: {why}");
    }
}

#[test]
fn a_variable_or_option_that_cannot_be_used_changes_nothing_and_stops_no_start() {
    for source in [Source::Variable, Source::File] {
        for (settings, cause) in UNUSABLE {
            let loaded = load(source, settings).unwrap();
            assert_warns(&loaded, " is ignored: ");
            assert_warns(&loaded, cause);

            let without = load(source, &settings[1..]).unwrap();
            assert_eq!(effect(loaded), effect(without), "{source:?} {settings:?}");
        }
    }
}

#[test]
fn no_value_of_a_variable_or_option_stops_a_start() {
    for retired in RETIRED {
        for value in ["", "0", "-1", "true", "99999999999", "5s", " ", "a,b=c"] {
            for source in [Source::Variable, Source::File] {
                let loaded = load(source, &[(retired.name, value)]);
                assert!(loaded.is_ok(), "{retired:?} {value:?}: {loaded:?}");
            }
        }
        for value in ["~", "[]", "[1, [2]]", "{a: b}"] {
            from_file(&format!("{}: {value}", retired.name));
        }

        let name = flags::env_name(retired.name).into();
        let not_utf8 = OsString::from_vec(b"caf\xe9".to_vec());
        let loaded = Config::load(&[], &[(name, not_utf8)]).unwrap();
        assert_warns(&loaded, "not valid UTF-8");
    }
}

#[test]
fn an_old_variable_yields_to_a_flag_of_either_name() {
    let env = [("ETCD_EXPERIMENTAL_MAX_LEARNERS".into(), "3".into())];
    for flag in ["--max-learners=2", "--experimental-max-learners=2"] {
        let loaded = Config::load(&[flag.to_owned()], &env).unwrap();
        assert_eq!(loaded.learners_max, 2);
        assert_warns(&loaded, "ETCD_EXPERIMENTAL_MAX_LEARNERS is ignored");
    }
}

#[test]
fn only_a_flag_or_the_new_name_insists_on_locked_memory() {
    let lock = |source, name| load(source, &[(name, "true")]).unwrap().memory_lock;
    let old = "experimental-memory-mlock";
    assert_eq!(lock(Source::Flag, old), MemoryLock::Required);
    assert_eq!(lock(Source::File, "memory-mlock"), MemoryLock::Required);
    assert_eq!(lock(Source::File, old), MemoryLock::IfPermitted);
    assert_eq!(lock(Source::Variable, old), MemoryLock::IfPermitted);
}

#[test]
fn a_file_has_its_own_spellings_and_units() {
    let loaded = from_file(
        "experimental-snapshot-catch-up-entries: 7e3
experimental-watch-progress-notify-interval: 5000000000
Experimental-Initial-Corrupt-Check: yes
experimental-peer-skip-client-san-verification: true
feature-gates: [CompactHashCheck=true, SetMemberLocalAddr=false]
proxy: off",
    );
    assert_eq!(loaded.snapshot_catchup_entries, 7000);
    assert_eq!(loaded.watch_progress_interval, Duration::from_secs(5));
    assert!(loaded.gate(gates::INITIAL_CORRUPT_CHECK) && loaded.gate(gates::COMPACT_HASH_CHECK));
    assert!(loaded.peer_tls.skip_client_san_verification);
}

#[test]
fn a_bare_number_that_was_meant_as_seconds_is_ignored() {
    let loaded = from_file("experimental-corrupt-check-time: 60");
    assert_warns(&loaded, "is ignored: 60ns is less than a millisecond");
    assert_eq!(effect(loaded), effect(from_file("{}")));
}

#[test]
fn a_file_overrides_retired_flags_too() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yaml");
    std::fs::write(&path, "name: m1").unwrap();
    let flags = "--enable-v2 --experimental-max-learners=3";
    let loaded = config(&format!("{flags} --config-file={}", path.display())).unwrap();
    assert_eq!(loaded.learners_max, 1);
}

#[test]
fn the_old_defaults_of_what_is_gone_change_nothing() {
    let line = "--enable-v2=false --experimental-enable-v2v3= --proxy=off --discovery= \
                --discovery-proxy= --discovery-fallback=proxy --proxy-failure-wait=5000 \
                --proxy-refresh-interval=30000 --proxy-dial-timeout=1000 --proxy-read-timeout=0 \
                --proxy-write-timeout=5000 --v2-deprecation=not-yet --logger=capnslog \
                --debug=false --log-output=default --log-package-levels= \
                --next-cluster-version-compatible=false";
    let loaded = config(line).unwrap();
    let ignored = loaded
        .warnings
        .iter()
        .filter(|warning| warning.contains(" is ignored"));
    assert_eq!(ignored.count(), line.split_whitespace().count());
    assert_eq!(effect(loaded), effect(config("").unwrap()));
}

#[test]
fn the_manual_lists_every_retired_flag_with_its_successor() {
    let rows = manual_rows("Flags of older etcd releases");
    for retired in RETIRED {
        assert_eq!(flags::find(retired.name), None);
        let name = format!("--{}", retired.name);
        let row = rows.iter().find(|row| row[0] == name).expect(&name);
        if let Some(successor) = retired.successor() {
            assert_eq!(row[1], successor.trim_start_matches("the feature "));
        }
    }

    let names: BTreeSet<_> = RETIRED.iter().map(|retired| retired.name).collect();
    assert_eq!([names.len(), rows.len()], [RETIRED.len(); 2]);
}
