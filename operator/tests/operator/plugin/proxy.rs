//! Tests whether the plugin calls the API server directly or through a proxy, both on loopback.

use std::fs;
use std::process::Stdio;

use tokio::net::TcpListener;
use tokio::process::Command;

/// What the plugin connects to first. Its environment names a proxy, and so may its kubeconfig.
async fn first_contact(in_kubeconfig: bool, no_proxy: &str) -> &'static str {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let proxy_url = format!("http://{}", proxy.local_addr().unwrap());
    let cluster = serde_json::json!({
        "server": format!("https://{}", server.local_addr().unwrap()),
        "insecure-skip-tls-verify": true,
        "proxy-url": in_kubeconfig.then_some(&proxy_url),
    });
    let kubeconfig = tempfile::NamedTempFile::new().unwrap();
    let text = format!(
        "{{current-context: c, contexts: [{{name: c, context: {{cluster: c, user: u}}}}], \
         users: [{{name: u, user: {{}}}}], clusters: [{{name: c, cluster: {cluster}}}]}}"
    );
    fs::write(&kubeconfig, text).unwrap();
    let mut plugin = Command::new(env!("CARGO_BIN_EXE_kubectl-ballast"));
    plugin
        .args(["status", "sample", "--kubeconfig"])
        .arg(kubeconfig.path())
        .env_clear()
        .envs([("HTTPS_PROXY", proxy_url.as_str()), ("NO_PROXY", no_proxy)])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    tokio::select! {
        _ = server.accept() => "server",
        _ = proxy.accept() => "proxy",
        output = plugin.output() => panic!("{output:?}"),
    }
}

#[tokio::test]
async fn an_excluded_server_is_called_directly_however_untidy_the_list() {
    for no_proxy in ["127.0.0.1", ",127.0.0.1, <local>,", "a,*"] {
        assert_eq!(first_contact(false, no_proxy).await, "server");
    }
}

#[tokio::test]
async fn the_proxy_of_a_kubeconfig_is_always_used() {
    assert_eq!(first_contact(true, "127.0.0.0/8").await, "proxy");
}
