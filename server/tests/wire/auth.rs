//! Tests the audit log, the auth flags, and tokens that must be refused.

use std::fs;
use std::path::Path;

use ballast_api::error::Error;
use ballast_testkit::dynamic::{Session, password};
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{ServerProcess, listen_flags};
use ballast_testkit::wait::{TIMEOUT, eventually, now};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use openssl::hash::MessageDigest;
use openssl::pkey::PKey;
use openssl::sign::Signer;
use serde_json::{Value, json};

use crate::authority::Authority;
use crate::binary::ballast;
use crate::harness::Server;
use crate::security::Secured;

pub(crate) const AUDIT: &str = "--audit-log-file={dir}/audit/log";

pub(crate) fn audit_lines(store: &Secured) -> Vec<Value> {
    store.server.wait_for_outputs();
    let text = fs::read_to_string(store.server.data_dir().join("../audit/log")).unwrap();
    text.lines().map(|line| line.parse().unwrap()).collect()
}

#[tokio::test]
async fn the_audit_log_says_who_did_what_with_which_outcome() {
    let store = Secured::start(&[AUDIT]).await;
    store.set_auth(true).await;
    let before = audit_lines(&store).len();
    let (root, operator) = (
        store.plain.login("root").await.unwrap(),
        store.certificate("maintenance"),
    );
    let reader = store.certificate("READ");
    for (session, method, request) in [
        (&root, "KV/Put", json!({"key": "k"})),
        (&operator, "Maintenance/Status", json!({})),
        (&operator, "Maintenance/Defragment", json!({})),
        (&operator, "KV/Range", json!({"key": "k"})),
        (&root, "Auth/UserDelete", json!({"name": "a\nb"})),
        (&reader, "KV/Put", json!({"key": "k", "value": "secret"})),
        (
            &reader,
            "Watch/Watch",
            json!({"create_request": {"key": "x"}}),
        ),
        (&store.plain, "Auth/Authenticate", json!({"name": "root"})),
    ] {
        // The lines below show the outcomes.
        let _ = session.call(method, request).await;
    }
    let mut save = ballast();
    save.args(["snapshot", "save", "--endpoints", &store.server.url()]);
    save.args(["--user=root", "--password", &password("root")]);
    let saved = save
        .arg(store.server.data_dir().join("../s.db"))
        .output()
        .unwrap();
    assert!(saved.status.success(), "{saved:?}");

    let lines = audit_lines(&store).split_off(before);
    let fields = ["event", "method", "user", "common_name", "request", "code"];
    let summary = |line: &Value| fields.map(|name| line[name].as_str().unwrap()).join("|");
    assert_eq!(
        lines.iter().map(summary).collect::<Vec<_>>(),
        [
            "action|Defragment||maintenance||Ok",
            "denied|Range||maintenance||PermissionDenied",
            r#"action|UserDelete|root||user:"a\nb"|FailedPrecondition"#,
            r#"denied|Put|READ|READ|key:"k" value_size:6|PermissionDenied"#,
            r#"denied|Watch|READ|READ|key:"x"|PermissionDenied"#,
            r#"denied|Authenticate|||user:"root"|InvalidArgument"#,
            "action|Snapshot|root|||Ok",
        ]
    );
    assert_eq!(lines[2]["error"], Error::UserNotFound.text());
    assert!(lines[0]["duration_seconds"].as_f64().unwrap() > 0.0);
    assert!(
        lines[0]["remote"]
            .as_str()
            .unwrap()
            .starts_with("127.0.0.1:")
    );
}

#[tokio::test]
async fn denials_are_rate_limited_and_all_counted() {
    let store = Secured::start(&[AUDIT]).await;
    let (backup, started) = (store.certificate("backup"), now());
    let sent = std::cell::Cell::new(0);
    let deny = async |method| {
        backup.call(method, json!({})).await.unwrap_err();
        sent.set(sent.get() + 1);
    };
    for _ in 0..200 {
        deny("KV/Range").await;
    }
    let lines = eventually("a line after the burst", || async {
        deny("KV/Put").await;
        Some(audit_lines(&store)).filter(|lines| lines.last().unwrap()["method"] == "Put")
    })
    .await;
    let counts: Vec<_> = lines
        .iter()
        .filter_map(|line| line["suppressed"].as_u64())
        .collect();
    assert!(counts.len() as u64 <= 10 * (started.elapsed().as_secs() + 1));
    assert_eq!(counts.len() as u64 + counts.iter().sum::<u64>(), sent.get());
}

#[tokio::test]
async fn the_audit_log_rotates_without_losing_a_line() {
    let rotation = r#"--audit-log-rotation-config-json={"maxsize": 1}"#;
    let store = Secured::start(&[AUDIT, rotation]).await;
    for _ in 0..1000 {
        let request = json!({"version": "x".repeat(2000)});
        store
            .plain
            .call("Maintenance/Downgrade", request)
            .await
            .unwrap_err();
    }
    store.server.wait_for_outputs();
    let files = fs::read_dir(store.server.data_dir().join("../audit")).unwrap();
    let texts: Vec<_> = files
        .map(|file| fs::read_to_string(file.unwrap().path()).unwrap())
        .collect();
    assert_eq!(
        (texts.len(), texts.concat().matches("Downgrade").count()),
        (2, 1000)
    );
}

fn any_file_holds(dir: &Path, text: &str) -> bool {
    let mut grep = std::process::Command::new("grep");
    grep.args(["-rqF", text])
        .arg(dir)
        .status()
        .unwrap()
        .success()
}

#[tokio::test]
async fn passwords_and_tokens_reach_no_file() {
    let logs = [AUDIT, "--log-level=debug", "--warning-apply-duration=1ns"];
    let mut store = Secured::start(&logs).await;
    store.set_auth(true).await;
    let root = store.plain.login("root").await.unwrap();
    let change = json!({"name": "user", "password": password("new")});
    root.call("Auth/UserChangePassword", change).await.unwrap();
    store.server.kill();
    let dir = store.server.data_dir().join("..");
    assert!(any_file_holds(&dir.join("data/member/wal"), "READWRITE"));
    for secret in [password(""), root.token.unwrap()] {
        assert!(!any_file_holds(&dir, &secret) && !store.server.log().contains(&secret));
    }
}

#[tokio::test]
async fn a_jwt_needs_the_key_the_algorithm_a_valid_time_and_a_current_revision() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "key").unwrap();
    let flag = format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={}",
        file.path().display()
    );
    let store = Secured::start(&[&flag]).await;
    store.set_auth(true).await;
    let invalid = Some(Error::InvalidAuthToken);
    for (key, alg, claim, value, error) in [
        ("key", "HS256", "exp", json!(1e11), None),
        ("other", "HS256", "exp", json!(1e11), invalid),
        ("key", "none", "exp", json!(1e11), invalid),
        ("key", "HS256", "exp", json!(1), invalid),
        ("key", "HS256", "nbf", json!(1e11), invalid),
        ("key", "HS256", "username", json!(7), invalid),
        (
            "key",
            "HS256",
            "revision",
            json!(0),
            Some(Error::AuthOldRevision),
        ),
    ] {
        let mut claims = json!({"username": "WRITE", "revision": 1000});
        claims[claim] = value;
        let text = [&json!({"alg": alg}), &claims]
            .map(|it| BASE64.encode(it.to_string()))
            .join(".");
        let secret = PKey::hmac(key.as_bytes()).unwrap();
        let mut signer = Signer::new(MessageDigest::sha256(), &secret).unwrap();
        let signature = BASE64.encode(signer.sign_oneshot_to_vec(text.as_bytes()).unwrap());
        let session = store.plain.with_token(Some(&format!("{text}.{signature}")));
        let found = session.call("KV/Put", json!({"key": "k"})).await.err();
        let found = found.as_ref().map(tonic::Status::message);
        assert_eq!(found, error.map(Error::text), "{key} {alg} {claims}");
    }
}

#[test]
fn a_bad_auth_flag_stops_the_start_and_is_named() {
    let files = Authority::new();
    files.issue("a", "a", &[]);
    let jwt = |options| format!("--auth-token=jwt,sign-method={options}");
    for (flag, why) in [
        ("--auth-token=basic".to_owned(), "neither simple nor jwt"),
        (jwt("none"), "is not one of HS256"),
        (jwt("ES256"), "needs priv-key"),
        (jwt("ES256,ttl=5"), "not a duration"),
        (jwt("ES256,priv-key=b.key"), "b.key cannot be read"),
        (jwt("ES256,priv-key=a.crt"), "a.crt contains no private key"),
        (jwt("ES384,priv-key=a.key"), "does not fit ES384"),
        (jwt("ES256,priv-key=a.key,pub-key=ca.crt"), "do not match"),
        ("--audit-log-file=.".to_owned(), "not a regular file"),
        ("--await-role=a".to_owned(), "needs --client-cert-auth"),
        ("--backup-client-cn=a".to_owned(), "needs --trusted-ca-file"),
    ] {
        let mut command = ballast();
        command.current_dir(files.file("")).arg(&flag);
        command.args(listen_flags(
            &local_url(free_port()),
            &local_url(free_port()),
        ));
        let mut process = ServerProcess::spawn(&mut command).unwrap();
        assert!(!process.wait_exit_blocking(TIMEOUT).unwrap().success());
        let (log, name) = (process.log(), flag.split('=').next().unwrap());
        assert!(log.contains(name) && log.contains(why), "{flag}: {log}");
    }
}

#[tokio::test]
async fn a_grant_that_would_leave_a_wider_permission_on_its_range_is_refused() {
    let server = Server::start();
    let root = Session::at(&server.url()).unwrap();
    let permissions = [
        ["READ", "a", ""],
        ["READWRITE", "a", "b"],
        ["READ", "a", "c"],
    ];
    root.add_user("ann", &permissions).await.unwrap();
    let grant = async |access: &str, end: &str| {
        let perm = json!({"permType": access, "key": "a", "range_end": end});
        let request = json!({"name": "ann", "perm": perm});
        root.call("Auth/RoleGrantPermission", request).await
    };
    let role = async || {
        let role = root.call("Auth/RoleGet", json!({"role": "ann"})).await;
        role.unwrap()["perm"].take()
    };

    let before = role().await;
    for (access, end) in [("READ", "b"), ("WRITE", "b"), ("WRITE", "c")] {
        let status = grant(access, end).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::FailedPrecondition, "{status}");
    }
    assert_eq!(role().await, before);

    // These repeat or widen a permission, replace the first one, or concern another range.
    for (access, end) in [
        ("READWRITE", "b"),
        ("READWRITE", "c"),
        ("WRITE", ""),
        ("READ", "d"),
    ] {
        grant(access, end).await.unwrap();
    }
    let revoke = json!({"role": "ann", "key": "a", "range_end": "b"});
    root.call("Auth/RoleRevokePermission", revoke)
        .await
        .unwrap();
    grant("READ", "b").await.unwrap();
}
