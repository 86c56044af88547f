//! Gives every size, duration and path of the server, in every source, as people type them.

use rand::prelude::*;

use crate::config::flags::{self, FLAGS, Flag, Form};
use crate::config::{Config, Values, file, quota_bytes_of};

/// Each unit with its bytes.
const SIZES: &[(&str, u64)] = &[
    ("B", 1),
    ("k", 1000),
    ("KiB", 1 << 10),
    ("Mi", 1 << 20),
    (" MiB", 1 << 20),
    ("mb", 1_000_000),
    ("G", 1_000_000_000),
    ("gib", 1 << 30),
];
/// Each unit with its milliseconds.
const TIMES: &[(&str, u64)] = &[
    ("ms", 1),
    ("s", 1000),
    (" seconds", 1000),
    ("min", 60_000),
    ("H", 3_600_000),
    ("d", 86_400_000),
    ("w", 604_800_000),
];

/// Reads the value as a flag, as a variable, and from a file.
fn read(flag: &Flag, value: &str) -> [Result<Values, String>; 3] {
    let line = Values::from_args(&[format!("--{}={value}", flag.name)]);
    let variable = Values::default().complete(&[(flag.env_name().into(), value.into())]);
    [
        line.map_err(|stop| stop.to_string()),
        variable.map_err(|stop| stop.to_string()),
        file::parse(format!("{}: {value}", flag.name).as_bytes()),
    ]
}

/// Flags are chosen by their names, so that a new one with the wrong form fails these tests.
fn ending_in(words: &str) -> impl Iterator<Item = &'static Flag> {
    let is_chosen = move |flag: &&Flag| words.split(' ').any(|word| flag.name.ends_with(word));
    FLAGS.iter().copied().filter(is_chosen)
}

/// The oracle is the product from which each text is written.
#[test]
fn every_size_and_duration_takes_every_unit_from_every_source() {
    let mut random = StdRng::seed_from_u64(1);
    for flag in ending_in("bytes -timeout -interval -time -duration -ttl") {
        let units = if flag.name.ends_with("bytes") {
            SIZES
        } else {
            TIMES
        };
        for (unit, factor) in units.repeat(4) {
            let halves = random.random_range(1..=2000_u64) * if factor == 1 { 2 } else { 1 };
            let text = format!("{}{unit}", halves as f64 / 2.0);
            let amount = halves * factor / 2;
            let expected = match flag {
                flags::BOOTSTRAP_DEFRAG_THRESHOLD_MEGABYTES => Some(amount.div_ceil(1 << 20)),
                flags::AUTH_TOKEN_TTL => amount.is_multiple_of(1000).then_some(amount / 1000),
                _ => Some(amount),
            };

            for values in read(flag, &text) {
                let got = values.ok().map(|values| match flag.form {
                    Form::Duration => values.duration(flag).as_millis() as u64,
                    _ => values.u64(flag),
                });
                assert_eq!(got, expected, "--{}={text}", flag.name);
            }
        }

        for wrong in [
            "much",
            "1.5",
            "1,5G",
            "-1d",
            "99999999999999999999w",
            "1 month",
        ] {
            for values in read(flag, wrong) {
                let why = values.unwrap_err();
                assert!(why.contains(flag.name) && why.contains("such as"), "{why}");
            }
        }
    }
}

#[test]
fn a_bare_number_keeps_the_unit_of_its_flag() {
    for flag in ending_in("bytes election-timeout heartbeat-interval -ttl") {
        for text in ["2000", "2e3", "2_000", "0x7d0", "'2000'", "2000.0"] {
            for values in read(flag, text) {
                assert_eq!(values.unwrap().u64(flag), 2000, "--{}={text}", flag.name);
            }
        }
    }
}

#[test]
fn every_path_expands_a_tilde() {
    let expected = std::env::home_dir().unwrap().join("a");
    for flag in ending_in("-file -dir cert -key") {
        assert_eq!(flag.form, Form::Path, "{}", flag.name);
        for values in read(flag, "~/a") {
            assert_eq!(values.unwrap().path(flag).unwrap(), expected);
        }
    }
}

#[test]
fn the_parts_of_a_longer_value_have_the_same_grammar() {
    let home = std::env::home_dir().unwrap().join("a");
    let home = home.to_str().unwrap();
    for (start, typed, plain) in [
        ("--auto-defrag=interval=", "1d", "24h"),
        ("--auto-defrag=size=", "1e3", "1000"),
        ("--prefix-quota=/a/=", "1 kib", "1024"),
        ("--auto-compaction-retention=", "7d", "168"),
        ("--auth-token=jwt,ttl=", "1 day", "24h"),
        ("--auth-token=jwt,pub-key=", "~/a", home),
        ("--auth-token=jwt,priv-key=", "~/a", home),
        ("--log-outputs=", "~/a", home),
        ("--experimental-corrupt-check-time=", "1d", "24h"),
    ] {
        let load = |value| Config::load(&[format!("{start}{value}")], &[]).unwrap();
        assert_eq!(format!("{:?}", load(typed)), format!("{:?}", load(plain)));
    }
}

#[test]
fn an_ambiguous_value_is_never_silent() {
    for (flag, value, said) in [
        (flags::ELECTION_TIMEOUT, "01000", "read as 512"),
        (
            flags::CORRUPT_CHECK_TIME,
            "60",
            "such as 30s|read as nanoseconds",
        ),
        (flags::CORRUPT_CHECK_TIME, "-1h", "read as 0"),
        (flags::CORRUPT_CHECK_TIME, "1M", "months"),
        (flags::AUTO_COMPACTION_RETENTION, "1M", "months"),
        (flags::DATA_DIR, "~no-such-user/a", "read as ./~"),
    ] {
        for values in read(flag, value) {
            let config = values.and_then(|values| Config::from_values(&values));
            let text = config.map_or_else(|why| why, |config| config.warnings.concat());
            assert!(said.split('|').any(|words| text.contains(words)), "{text}");
        }
    }
}

#[test]
fn a_move_reads_the_quota_as_the_server_does() {
    for (given, bytes) in [
        ("8GiB", 8 << 30),
        ("1e3", 1000),
        ("0", 2 << 30),
        ("-1", u64::MAX),
    ] {
        assert_eq!(quota_bytes_of(Some(given)), bytes);
    }
}
