//! Tests configuration files as installers, playbooks and people write them.

use std::time::Duration;

use super::*;
use crate::config::Config;

fn values(text: &str) -> Values {
    let mut values = parse(text.as_bytes()).unwrap();
    values.from_file = Some("test.yaml".to_owned());
    values
}

fn config(text: &str) -> Config {
    Config::from_values(&values(text)).unwrap()
}

#[test]
fn a_scalar_is_read_by_the_form_of_its_option() {
    for (name, typed, expected) in [
        ("force-new-cluster", "Yes", "true"),
        ("force-new-cluster", "on", "true"),
        ("pre-vote", "OFF", "false"),
        ("pre-vote", "n", "false"),
        ("pre-vote", "~", "true"),
        ("snapshot-count", "100_000", "100000"),
        ("snapshot-count", "010", "8"),
        ("snapshot-count", "+5.0", "5"),
        ("quota-backend-bytes", "8.589934592e+09", "8589934592"),
        ("corrupt-check-time", "5e9", "5000000000ns"),
        ("corrupt-check-time", "5m", "5m"),
        ("log-outputs", "[\n  stderr,\n  /l\n]", "stderr,/l"),
        ("log-level", "WARNING", "warn"),
        ("name", "\tm1 # after a tab", "m1"),
        ("name", "!!str 5", "5"),
    ] {
        let flag = flags::find(name).unwrap();
        assert_eq!(values(&format!("{name}: {typed}")).text(flag), expected);
    }
}

#[test]
fn strings_that_look_like_other_types_stay_as_written() {
    for typed in [
        "007",
        "1.10",
        "12e3",
        "0x1F",
        "no",
        "True",
        "2026-01-02",
        "123456789012345678901234",
    ] {
        let config = config(&format!("name: {typed}\ninitial-cluster-token: {typed}"));
        assert_eq!([config.name, config.initial_cluster_token], [typed; 2]);
    }
}

#[test]
fn the_last_of_two_options_wins_and_the_first_is_not_checked() {
    let values = values(
        "max-wals: TODO\nMax-Wals: 7\nsocket-options: {reuse-port: yes}\nsocket-options: {reuse-address: yes}",
    );
    assert_eq!(values.u64(flags::MAX_WALS), 7);
    assert!(values.bool(flags::SOCKET_REUSE_ADDRESS) && !values.bool(flags::SOCKET_REUSE_PORT));
    assert!(values.warnings[0].contains("\"max-wals\" is given twice"));
}

#[test]
fn options_left_empty_have_their_defaults() {
    let config = config(
        "name: m1\ninitial-cluster:\nlisten-client-urls: ''\ninitial-cluster-state: ''\nlog-outputs: []
auto-compaction-retention: ''\nself-signed-cert-validity: 0\npeer-transport-security: {cert-file: , allowed-cn: }\ndiscovery-config:",
    );
    assert_eq!(config.initial_cluster.text, "m1=http://localhost:2380");
    assert!(config.initial_cluster.is_new);
    assert_eq!(config.listen_client_urls[0].port(), Some(2379));
    assert_eq!(config.peer_tls.auto_validity_years, 1);
    assert_eq!(
        values("# nothing yet\n").warnings,
        ["the file has no options"]
    );
}

#[test]
fn a_skipped_option_causes_a_warning() {
    for (line, expected) in [
        ("proxy: 'off'", "option \"proxy\" is ignored"),
        ("colour:", "unknown option \"colour\" is ignored"),
        ("enable-v2: true", "\"enable-v2\" is ignored"),
        (
            "discovery-fallback: proxy",
            "\"discovery-fallback: proxy\" is ignored",
        ),
        ("data_dir: /d", "write \"data-dir\""),
        ("initial-corrupt-check: true", "InitialCorruptCheck=true"),
        ("experimental_max_learners: 2", "write \"max-learners\""),
        (
            "peer-transport-security: {ca-file: /c}",
            "write \"trusted-ca-file\"",
        ),
        (
            "client-transport-security: {name: x}",
            "\"client-transport-security.name\"",
        ),
        ("---\nname: m2", "only the first YAML document"),
    ] {
        let config = config(&format!("---\nname: m1\n{line}\n---\n"));
        assert_eq!(config.name, "m1");
        let warnings = config.warnings.join("\n");
        assert!(warnings.contains(expected), "{line}: {warnings}");
    }
}

#[test]
fn sections_share_options_through_anchors() {
    let config = config(
        "client-transport-security: &tls
  cert-file: /c
  key-file: /k
  trusted-ca-file: /a
  client-cert-auth: yes
  allowed-cn: ['Doe, Jane', 007]
peer-transport-security:
  <<: *tls
  cert-file: /p
  allowed-cn: a,b
  skip-client-san-verification: on
listen-client-urls: https://127.0.0.1:1
advertise-client-urls: https://127.0.0.1:1
watch-progress-notify-interval: 5000000000",
    );
    let (client, peer) = (config.client_tls, config.peer_tls);
    assert_eq!(client.cert_file, Some("/c".into()));
    assert_eq!(
        (peer.cert_file, peer.key_file),
        (Some("/p".into()), Some("/k".into()))
    );
    assert!(client.client_cert_auth && peer.client_cert_auth && peer.skip_client_san_verification);
    assert_eq!(client.allowed_cns, ["Doe, Jane", "007"]);
    assert_eq!(peer.allowed_cns, ["a", "b"]);
    assert_eq!(config.watch_progress_interval, Duration::from_secs(5));
}

#[test]
fn encoding_and_line_endings_do_not_matter() {
    let clean = "name: m\u{e9}\nmax-wals: 7\n";
    let windows = format!("\u{feff}{}", clean.replace('\n', "\r\n"));
    for bytes in [
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        // A shell has appended a newline.
        windows
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .chain(*b"\n")
            .collect(),
        windows.into_bytes(),
        [b"# caf\xe9\n", clean.as_bytes()].concat(),
        b"{\n\t\"name\":\"m\\u00e9\",\n\t\"max-wals\":7\n}".to_vec(),
    ] {
        assert_eq!(parse(&bytes).unwrap(), parse(clean.as_bytes()).unwrap());
    }
}

#[test]
fn a_wrong_file_is_refused_with_the_cause() {
    let (deep, huge) = ("[".repeat(1000), vec![b'#'; 2 << 20]);
    for (bytes, expected) in [
        (&b"- a"[..], "not a mapping of option names"),
        (b"#[Member]\nETCD_NAME=\"m1\"", "NAME=VALUE lines"),
        (b"name: m1\n\tdata-dir: /d", "line 2 is indented with a tab"),
        (
            b"a: 1\nname:\xc2\xa0m1\nb: 2",
            "line 2 has a no-break space",
        ),
        (b"name: {{ host }}", "name: "),
        (b"name: caf\xe9", "name: the value is not valid UTF-8"),
        (b"socket-options:\n\xc2\xa0reuse-port: on", "no-break space"),
        (b"socket-options: 5", "socket-options: not a mapping"),
        (b"max-txn-ops: 1.5", "\"1.5\" for flag -max-txn-ops"),
        (b"a: &a [*a]", "limit exceeded"),
        (deep.as_bytes(), "limit exceeded"),
        (&huge, "not a configuration file"),
    ] {
        let why = parse(bytes).unwrap_err();
        assert!(why.contains(expected), "{expected}: {why}");
    }
}

#[test]
fn the_discovery_section_needs_a_token_and_endpoints() {
    let both = config("discovery-config: {token: t, client: {endpoints: ['h:1']}}");
    assert!(both.discovery.is_some());
    assert_eq!(both.initial_cluster_token, "t");
    let why = Config::from_values(&values("discovery-config: {token: t}")).unwrap_err();
    assert!(why.contains("both --discovery-token"), "{why}");
}
