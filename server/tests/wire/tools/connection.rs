//! Tests etcdctl's connection flags and variables, which the tools share.

use std::fs;

use ballast_testkit::dynamic::{Session, password};
use ballast_testkit::ports::free_port;
use rustix::process::{Pid, Signal, kill_process};

use super::{fails, succeeds};
use crate::authority::Authority;
use crate::harness::Server;

#[test]
fn tools_take_the_tls_settings_of_etcdctl_from_flags_and_variables() {
    let authority = Authority::new();
    authority.issue("server", "server", &["127.0.0.1"]);
    authority.issue("job", "job", &[]);
    let (dir, port) = (authority.file(""), free_port());
    let file = |flag, name| format!("--{flag}={}", authority.file(name).display());
    let _server = Server::start_with(&[
        &format!("--listen-client-urls=https://127.0.0.1:{port}"),
        &file("cert-file", "server.crt"),
        &file("key-file", "server.key"),
        &file("trusted-ca-file", "ca.crt"),
        "--client-cert-auth",
    ]);
    // Without this flag, a tool that ignored its variables would dial the default address.
    let at = format!("--endpoints=127.0.0.1:{port}");
    let job = "ETCDCTL_CERT=job.crt ETCDCTL_KEY=job.key";
    let all = "--cacert ca.crt --cert job.crt --key job.key --command-timeout=60s --dial-timeout=0 \
        --keepalive-time=2s --keepalive-timeout=6s --insecure-transport=false --debug \
        --insecure-discovery --max-request-bytes=0 --max-recv-bytes=0 --discovery-srv-name=";
    for line in [
        format!("{job} ETCDCTL_CACERT=ca.crt snapshot save s.db {at}"),
        format!("{job} ETCDCTL_CACERT=ca.crt top --interval=100ms {at}"),
        format!("{job} ETCDCTL_INSECURE_SKIP_TLS_VERIFY=1 snapshot save s.db {at}"),
        format!("{job} snapshot save --insecure-skip-tls-verify s.db {at}"),
        format!("{job} ETCDCTL_CACERT=absent snapshot save s.db {at} --cacert=ca.crt"),
        format!("snapshot save s.db {at} {all}"),
        format!("{at} {all} snapshot save s.db"),
        format!("{at} snapshot {all} save s.db"),
    ] {
        succeeds(&dir, &line);
    }
    let unverified = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY=false ETCDCTL_CACERT=job.crt";
    let line = format!("{job} {unverified} snapshot save s.db {at}");
    fails(&dir, &line, &["certificate"]);
}

#[tokio::test]
async fn tools_take_the_endpoints_and_credentials_of_etcdctl_from_variables() {
    let server = Server::start_with(&["--bcrypt-cost=4"]);
    let dir = tempfile::tempdir().unwrap();
    let (dir, url) = (dir.path(), server.url());
    // The unreadable file keeps a tool that ignored the variable from dialling its default.
    let line = "ETCDCTL_ENDPOINTS=no-port top --cacert=absent";
    fails(dir, line, &["no-port"]);

    let root = Session::at(&url).unwrap().enable_auth().await.unwrap();
    let (token, password) = (root.token.unwrap(), password("root"));
    let save = format!("ETCDCTL_ENDPOINTS={url} snapshot save s.db");
    fails(dir, &save, &["user name is empty"]);
    let empty = "ETCDCTL_CACERT= ETCDCTL_CERT= ETCDCTL_PASSWORD= ETCDCTL_DIAL_TIMEOUT=";
    succeeds(dir, &format!("{empty} ETCDCTL_USER=root:{password} {save}"));
    succeeds(dir, &format!("ETCDCTL_AUTH_JWT_TOKEN={token} {save}"));
    let bad = format!("ETCDCTL_DIAL_TIMEOUT=5 {save}");
    fails(dir, &bad, &["dial-timeout", "duration"]);
}

#[test]
fn the_command_timeout_ends_the_wait_for_a_member_that_does_not_answer() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let pid = Pid::from_raw(server.pid().cast_signed()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    let flags = format!("--endpoints={} --command-timeout=50ms", server.url());
    for tool in ["snapshot save s.db", "top", "top --user=a:b"] {
        let line = format!("{tool} {flags}");
        fails(dir.path(), &line, &["--command-timeout has expired"]);
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}
