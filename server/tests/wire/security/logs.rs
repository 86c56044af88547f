//! Protects the logs: who may set the level, who may read the files, and what text can do there.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::ServerProcess;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde_json::{Value, json};

use super::Secured;
use crate::auth::{AUDIT, audit_lines};
use crate::binary::ballast;

#[tokio::test]
async fn with_authentication_only_root_sets_the_log_level_and_each_change_is_recorded() {
    let metrics = local_url(free_port());
    let store = Secured::start(&[AUDIT, &format!("--listen-metrics-urls={metrics}")]).await;
    store.set_auth(true).await;
    let url = format!("{metrics}/debug/log-level");
    let client = Client::builder(TokioExecutor::new()).build_http();
    for (user, asked, status, level) in [
        (None, "error", 403, "info"),
        (Some("READWRITE"), "error", 403, "info"),
        (Some("root"), "error", 200, "error"),
        (Some("root"), "warn", 200, "warn"),
    ] {
        let mut request = http::Request::put(&url);
        if let Some(user) = user {
            let token = store.plain.login(user).await.unwrap().token.unwrap();
            request = request.header("authorization", token);
        }
        let request = request.body(json!({"level": asked}).to_string()).unwrap();
        assert_eq!(client.request(request).await.unwrap().status(), status);
        let (_, body) = ballast_testkit::http::get(&url).await.unwrap();
        assert_eq!(body.trim(), json!({"level": level}).to_string());
    }
    let log = store.server.log();
    let changes: Vec<_> = log
        .lines()
        .filter(|it| it.contains("level changed"))
        .collect();
    assert_eq!(changes.len(), 2, "{log}");
    assert!(changes[0].contains(r#""remote-addr":"127.0.0.1:"#), "{log}");
    let mut lines = audit_lines(&store);
    lines.retain(|line| line["method"] == "/debug/log-level");
    let summary = |line: &Value| {
        let fields = ["event", "user", "request"].map(|name| line[name].as_str().unwrap());
        fields.join("|")
    };
    assert_eq!(
        lines.iter().map(summary).collect::<Vec<_>>(),
        [
            "denied||",
            "denied|READWRITE|",
            "action|root|level:error",
            "action|root|level:warn"
        ]
    );
}

#[tokio::test]
async fn only_its_owner_can_read_the_audit_log() {
    let store = Secured::start(&[AUDIT]).await;
    let file = fs::metadata(store.server.data_dir().join("../audit/log"));
    assert_eq!(file.unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn no_control_character_of_a_client_reaches_a_log_or_the_change_feed() {
    const ODD: &str = "odd\u{1b}\u{7f}\u{80}\u{9b}\u{9f}end";
    for format in ["--log-format=json", "--log-format=console"] {
        let store = Secured::start(&[AUDIT, format]).await;
        let mut changes = ballast();
        changes.args(["changes", "--values", "--endpoints", &store.server.url()]);
        let mut changes = ServerProcess::spawn(&mut changes).unwrap();
        changes.wait_for_log("Following changes").await.unwrap();
        let put = json!({"key": ODD, "value": ODD});
        store.plain.call("KV/Put", put).await.unwrap();
        changes.wait_for_log("end").await.unwrap();
        // The server logs the URL of a new member. Nothing listens on this socket.
        let url = format!("unix://{}", store.authority.file(ODD).display());
        let add = json!({"peerURLs": [url], "isLearner": true});
        store.plain.call("Cluster/MemberAdd", add).await.unwrap();
        store.plain.add_user(ODD, &[]).await.unwrap();
        store.set_auth(true).await;
        let user = store.plain.login(ODD).await.unwrap();
        user.call("KV/Put", json!({"key": "k"})).await.unwrap_err();

        store.server.wait_for_outputs();
        let audit = fs::read_to_string(store.server.data_dir().join("../audit/log"));
        for text in [changes.log(), audit.unwrap(), store.server.log()] {
            let is_raw = |it: char| it.is_control() && !matches!(it, '\n' | '\t');
            assert!(
                text.contains(r"\u009b") && !text.contains(is_raw),
                "{text:?}"
            );
        }
        assert!(audit_lines(&store).iter().any(|line| line["user"] == ODD));
    }
}
