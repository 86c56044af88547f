//! Tests defaults and validation, and compares the manual with the table of gates.

mod units;

use std::collections::BTreeSet;

use super::flags::{Effect, FLAGS, OBSOLETE, SECTIONS};
use super::testing::{config, manual_rows};
use super::*;

#[test]
fn defaults_are_etcds() {
    let config = config("").unwrap();
    assert_eq!(config.quota_bytes, Some(2 << 30));
    assert_eq!(config.request_timeout(), Duration::from_secs(7));
    assert_eq!(config.lease_ttl_secs_min(), 2);
    assert_eq!(config.data_dir, PathBuf::from("default.etcd"));
    assert_eq!(config.auto_compaction, AutoCompaction::Off);
    assert!(
        config
            .initial_cluster
            .members()
            .unwrap()
            .contains_key("default")
    );
}

#[test]
fn contradictions_are_refused_in_etcds_words() {
    for (line, expected) in [
        (
            "--listen-client-urls http://127.0.0.1:1",
            "--advertise-client-urls is required",
        ),
        (
            "--heartbeat-interval 300",
            "--election-timeout[1000ms] should be at least as 5 times",
        ),
        ("--election-timeout 60000", "is too long"),
        (
            "--listen-client-urls http://example.com:1 --advertise-client-urls http://example.com:1",
            "expected IP in URL for binding",
        ),
        (
            "--auto-compaction-mode hourly",
            "unknown auto-compaction-mode",
        ),
        (
            "--enable-distributed-tracing --distributed-tracing-sampling-rate 1000001",
            "tracing sampling rate must be less than 1000000",
        ),
        (
            "--compact-hash-check-time 0s",
            "--compact-hash-check-time must be >0 (set to 0s)",
        ),
        (
            "--feature-gates LeaseCheckpoint=false,LeaseCheckpointPersist=true",
            "requires enabling feature gate LeaseCheckpoint",
        ),
        (
            "--listen-metrics-urls https://127.0.0.1:1",
            "must be provided for metrics secure url",
        ),
        (
            "--listen-client-urls http://127.0.0.1:1 --advertise-client-urls http://127.0.0.1:1 --listen-client-http-urls http://127.0.0.1:1",
            "cannot bind both --listen-client-urls and --listen-client-http-urls",
        ),
        (
            "--log-outputs default,/l",
            "multi logoutput for \"default\" is not supported yet",
        ),
        (
            "--enable-log-rotation --log-outputs stderr",
            "requires a single file path",
        ),
        (
            "--enable-log-rotation --log-outputs /a,/b",
            "requires a single file path",
        ),
        (
            "--enable-log-rotation --log-outputs /a --log-rotation-config-json {",
            "improperly formatted log rotation config",
        ),
    ] {
        let why = config(line).unwrap_err();
        assert!(why.contains(expected), "{line}: {why}");
    }
}

#[test]
fn zero_selects_etcds_default() {
    let default = config("").unwrap();
    let config = config(
        "--snapshot-count 0 --snapshot-catchup-entries 0 --grpc-keepalive-min-time 0 --grpc-keepalive-timeout 0 --max-concurrent-streams 0",
    )
    .unwrap();
    assert_eq!(
        (config.snapshot_count, config.snapshot_catchup_entries),
        (default.snapshot_count, default.snapshot_catchup_entries)
    );
    assert_eq!(config.keepalive_min_time, Duration::from_mins(5));
    assert_eq!(config.keepalive_interval, None);
    assert_eq!(config.concurrent_streams_max, u32::MAX);
}

#[test]
fn log_outputs_lists_every_target() {
    let config =
        config("--log-outputs stderr,/l/a.log,stdout,systemd/journal --enable-log-rotation")
            .unwrap();
    assert_eq!(
        config.log_outputs,
        [
            Target::File("/l/a.log".into()),
            Target::Stderr,
            Target::Stdout,
            Target::Journal
        ]
    );
    assert_eq!(config.log_rotation, Some(Rotation::default()));
}

#[test]
fn retention_is_hours_a_duration_or_revisions() {
    let read = |mode: &str, retention: &str| {
        config(&format!(
            "--auto-compaction-mode={mode} --auto-compaction-retention={retention}"
        ))
    };
    for (mode, retention, expected) in [
        (
            "periodic",
            "1",
            AutoCompaction::Periodic(Duration::from_secs(3600)),
        ),
        (
            "periodic",
            "5m",
            AutoCompaction::Periodic(Duration::from_secs(300)),
        ),
        ("revision", "1000", AutoCompaction::Revision(1000)),
        ("revision", "0", AutoCompaction::Off),
        ("periodic", "", AutoCompaction::Off),
    ] {
        assert_eq!(
            read(mode, retention).unwrap().auto_compaction,
            expected,
            "{mode} {retention}"
        );
    }
    for bad in ["1x", "-1", "9999999999999999"] {
        assert!(read("periodic", bad).is_err());
    }
    let config = read("revision", "1h").unwrap();
    assert_eq!(
        config.auto_compaction,
        AutoCompaction::Revision(3_600_000_000_000)
    );
    let warnings = config.warnings.join("\n");
    assert!(warnings.contains("a duration needs --auto-compaction-mode=periodic"));
}

#[test]
fn the_default_initial_cluster_uses_the_members_name() {
    let config = config("--name a --initial-advertise-peer-urls http://h:1").unwrap();
    assert_eq!(config.initial_cluster.text, "a=http://h:1");
}

#[test]
fn a_signed_limit_falls_back_unless_it_is_positive() {
    for (value, expected) in [("0", 10_000), ("-1", 10_000), ("+7", 7)] {
        let config = config(&format!("--backend-batch-limit={value}")).unwrap();
        assert_eq!(config.batch_limit, expected, "{value}");
    }
}

#[test]
fn the_largest_request_limit_does_not_overflow() {
    let config = config(&format!("--max-request-bytes={}", u64::MAX)).unwrap();
    assert!(config.watch_config().fragment_bytes > config.request_bytes_max);
}

#[test]
fn flag_names_are_unique() {
    let mut seen: BTreeSet<&str> = OBSOLETE.iter().copied().collect();
    for flag in FLAGS {
        assert!(seen.insert(flag.name), "{}", flag.name);
    }
}

#[test]
fn every_default_has_the_form_of_its_flag() {
    for flag in FLAGS {
        for value in [flag.default, flag.zero_means] {
            assert_eq!(
                values::check_form(flag.form, value),
                Ok(()),
                "{}",
                flag.name
            );
        }
    }
}

#[test]
fn the_flags_without_effect_have_their_own_section() {
    for section in SECTIONS {
        for flag in section.flags {
            let is_ignored = flag.effect == Effect::Ignored;
            assert_eq!(is_ignored, section.title == "Without effect", "{flag:?}");
        }
    }
}

#[test]
fn the_manual_lists_every_gate_with_its_stage_and_default() {
    let documented: BTreeSet<String> = manual_rows("Feature gates")
        .iter()
        .map(|row| row[..3].join(" "))
        .collect();
    let declared: BTreeSet<String> = gates::GATES
        .iter()
        .filter(|gate| ![gates::ALL_ALPHA, gates::ALL_BETA].contains(gate))
        .map(|gate| {
            let stage = gate.stage.label().to_lowercase();
            let default = if gate.default { "on" } else { "off" };
            format!("{} {stage} {default}", gate.name)
        })
        .collect();
    assert_eq!(documented, declared);
}

#[test]
fn a_comment_or_a_dash_stays_in_a_quotas_prefix_and_is_warned_of_once() {
    let warnings = |quotas: &str| {
        let flags = [quotas, "/z/=1Gi"].map(|list| format!("--prefix-quota={list}"));
        Values::from_args(&flags).unwrap().warnings
    };
    for prefix in ["# events\n/a/", "#/a/", "- /a/", "\\\n/a/", "events: /a/"] {
        let quotas = format!("/b/=2Mi,\n{prefix}=1Mi");
        assert_eq!(prefix_quota::parse(&quotas).unwrap()[0].pattern, prefix);

        let warnings = warnings(&quotas);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains(&format!("{prefix:?}")), "{warnings:?}");
    }
    assert!(warnings("/a-b/#/ = 1Mi,\n  c/=1Mi\n").is_empty());
}
