//! The commands that connect to a store, and those that move its data in and out.

use std::convert::Infallible;
use std::fs;
use std::path::Path;
use std::process::Command;

use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use ballast_testkit::dynamic::{Session, password};
use ballast_testkit::ports::free_port;
use bytes::Bytes;
use http_body::Frame;
use http_body_util::StreamBody;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tonic::Status;
use tonic::body::Body;

use crate::authority::Authority;
use crate::binary::ballast;
use crate::harness::{Server, prefix, put};

/// Runs `line` in `dir`, and returns the exit code and all output. As in a shell, words in capitals
/// are variables.
fn run(dir: &Path, line: &str) -> (i32, String) {
    let mut command = ballast();
    for word in line.split_whitespace() {
        match word.split_once('=') {
            Some((name, value)) if name.starts_with("ETCD") => command.env(name, value),
            _ => command.arg(word),
        };
    }
    let output = command.current_dir(dir).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code().unwrap(), text.unwrap())
}

#[track_caller]
fn succeeds(dir: &Path, line: &str) -> String {
    let (code, printed) = run(dir, line);
    assert_eq!(code, 0, "{line}: {printed}");
    printed
}

#[track_caller]
fn fails(dir: &Path, line: &str, words: &[&str]) {
    let (code, printed) = run(dir, line);
    assert!(
        code != 0 && words.iter().all(|word| printed.contains(word)),
        "{line} should fail with {words:?}: {printed}"
    );
}

/// Stops the server, and starts it on the data that `line` creates in `data`.
fn replace_data(server: &mut Server, line: &str) {
    server.kill();
    let data = server.data_dir();
    fs::remove_dir_all(&data).unwrap();
    let line = format!("{line} --data-dir={}", data.display());
    succeeds(data.parent().unwrap(), &line);
    server.start_again();
}

#[tokio::test]
async fn an_export_has_the_users_and_their_writes_that_are_only_in_the_log() {
    let mut server = Server::start_with(&["--bcrypt-cost=4", "--backend-batch-interval=1h"]);
    let anonymous = Session::at(&server.url()).unwrap();
    anonymous.add_user("gone", &[]).await.unwrap();
    server.restart();
    let anonymous = Session::at(&server.url()).unwrap();
    let root = anonymous.enable_auth().await.unwrap();
    let gone = json!({"name": "gone"});
    root.call("Auth/UserDelete", gone).await.unwrap();
    root.add_user("new", &[["WRITE", "k", ""]]).await.unwrap();
    let (new, key) = (anonymous.login("new").await.unwrap(), json!({"key": "k"}));
    new.call("KV/Put", key.clone()).await.unwrap();
    server.kill();
    let data = server.data_dir();
    succeeds(data.parent().unwrap(), "export data --data-dir=etcd");

    replace_data(&mut server, "import etcd");
    let anonymous = Session::at(&server.url()).unwrap();
    assert!(anonymous.call("KV/Range", key.clone()).await.is_err());
    let root = anonymous.login("root").await.unwrap();
    let users = root.call("Auth/UserList", json!({})).await.unwrap();
    assert_eq!(users["users"], json!(["new", "root"]));
    let found = root.call("KV/Range", key).await.unwrap();
    assert_eq!(found["kvs"][0]["modRevision"], "2");
}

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

#[test]
fn the_other_commands_of_etcd_are_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    for command in ["grpc-proxy", "gateway"] {
        let advice = format!("`etcd {command}` works in front");
        let line = format!("{command} start");
        fails(dir.path(), &line, &["not supported", &advice]);
    }
}

#[test]
fn a_cut_or_packed_snapshot_is_called_so() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let save = format!("snapshot save s.db --endpoints={}", server.url());
    succeeds(dir, &save);
    let whole = fs::read(dir.join("s.db")).unwrap();
    // The second length is that of a file with a hash.
    for (len, of_etcd) in [(9000, "snapshot missing hash"), (8224, "expected sha256")] {
        fs::write(dir.join("cut.db"), &whole[..len]).unwrap();
        let words = [of_etcd, "cut.db is not a complete", &len.to_string()];
        fails(dir, "snapshot restore cut.db", &words);
    }
    for (packing, script) in [
        ("gzip", "gzip <s.db >packed"),
        ("xz", "xz -0 <s.db >packed"),
        ("tar", "tar -cf packed s.db"),
        ("zip", r"printf 'PK\003\004' >packed"),
    ] {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(dir);
        assert!(shell.status().unwrap().success());
        for tool in [
            "snapshot restore",
            "snapshot restore --skip-hash-check",
            "snapshot status",
            "snapshot verify",
            "import",
            "export",
        ] {
            let expected = format!("packed is packed with {packing}: unpack it");
            fails(dir, &format!("{tool} packed"), &[&expected]);
        }
    }
    assert!(!dir.join("default.etcd/member").exists());
}

#[tokio::test]
async fn restores_of_snapshots_never_serve_a_revision_twice() {
    let mut server = Server::start();
    let dir = server.data_dir().parent().unwrap().to_owned();
    let save = format!("snapshot save backup.db --endpoints={}", server.url());
    server.kv().await.put(put("old/k", "v")).await.unwrap();
    succeeds(&dir, &save);
    // One file twice, then a snapshot of the restored store, then its prefix without a new key.
    let mut served = 2;
    for new_file in [Some(""), None, Some(""), Some("old/")] {
        match new_file {
            Some("") => drop(succeeds(&dir, &save)),
            Some(prefix) => drop(succeeds(&dir, &format!("{save} --prefix={prefix}"))),
            None => {}
        }
        replace_data(&mut server, "restore --from backup.db");
        let written = server.kv().await.put(put("new", "v")).await.unwrap();
        let revision = written.get_ref().header.unwrap().revision;
        assert!(revision > served + 1, "{revision} after {served}");
        served = revision;
    }
}

/// kine 0.17's answer to a call, with one object and one event in its table. kine counts no
/// versions, and a lease's ID is its TTL.
fn answer_of_kine(path: &str) -> http::Response<Body> {
    let refusal = match path.trim_start_matches("/etcdserverpb.") {
        "KV/Range" => None,
        "Lease/LeaseTimeToLive" => Some(Status::unknown("lease time to live is not supported")),
        "Maintenance/Snapshot" => Some(Status::unknown("snapshot is not supported")),
        _ => Some(Status::unimplemented("unknown service")),
    };
    if let Some(status) = refusal {
        return status.into_http();
    }
    let row = |key: &'static str, create_revision, mod_revision, lease| KeyValue {
        key: key.into(),
        create_revision,
        mod_revision,
        lease,
        ..KeyValue::default()
    };
    let message = pb::RangeResponse {
        header: Some(pb::ResponseHeader {
            revision: 9,
            ..Default::default()
        }),
        kvs: vec![row("/event", 7, 7, 3660), row("/pod", 3, 5, 0)],
        more: false,
        count: 2,
    };
    let len = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    let data = Bytes::from([&[0][..], &len, &message.encode_to_vec()].concat());
    let mut trailers = http::HeaderMap::new();
    Status::ok("").add_header(&mut trailers).unwrap();
    let frames = [Frame::data(data), Frame::trailers(trailers)].map(Ok::<_, Infallible>);
    http::Response::new(Body::new(StreamBody::new(futures::stream::iter(frames))))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_kine_is_left_by_saving_a_prefix() {
    let kine = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = format!("--endpoints={}", kine.local_addr().unwrap());
    tokio::spawn(async move {
        let service = hyper::service::service_fn(|request: http::Request<_>| async move {
            Ok::<_, Infallible>(answer_of_kine(request.uri().path()))
        });
        while let Ok((socket, _)) = kine.accept().await {
            let http2 = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(http2.serve_connection(TokioIo::new(socket), service));
        }
    });
    let mut server = Server::start();
    let dir = server.data_dir().parent().unwrap().to_owned();
    succeeds(&dir, &format!("snapshot save kine.db --prefix=/ {at}"));
    succeeds(&dir, "snapshot verify kine.db");
    for tool in ["snapshot save all.db", "mirror run --data-dir=mirror"] {
        fails(&dir, &format!("{tool} {at}"), &["kine", "--prefix"]);
    }

    replace_data(&mut server, "import kine.db");
    let found = server.kv().await.range(prefix("/")).await.unwrap();
    let found = found.into_inner();
    assert_eq!(found.header.unwrap().revision, 9);
    let facts = |kv: &KeyValue| (kv.create_revision, kv.mod_revision, kv.version, kv.lease);
    let facts: Vec<_> = found.kvs.iter().map(facts).collect();
    assert_eq!(facts, [(7, 7, 1, 3660), (3, 5, 2, 0)]);
    let request = pb::LeaseTimeToLiveRequest {
        id: 3660,
        keys: false,
    };
    let lease = server.leases().await.lease_time_to_live(request).await;
    assert_eq!(lease.unwrap().get_ref().granted_ttl, 3660);
}

#[tokio::test]
async fn doctor_measures_a_directory_and_a_member_and_names_what_it_cannot() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let (dir, endpoints) = (dir.path(), format!("--endpoints={}", server.url()));
    // A busy machine may be too slow for the default timeouts, so any verdict will do.
    let (_, printed) = run(dir, &format!("{endpoints} doctor ."));
    for words in [
        "--heartbeat-interval=100 --election-timeout=1000\n  sync ",
        "Directory .: ",
        "99th percentile",
        "Verdict: ",
    ] {
        assert!(printed.contains(words), "{words}: {printed}");
    }
    assert!(!printed.contains("not measured"), "{printed}");
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0, "a file was left");

    fs::write(dir.join("file"), "").unwrap();
    fails(dir, "doctor", &["give a directory"]);
    fails(dir, "doctor missing", &["cannot measure missing: No such"]);
    fails(dir, "doctor --data-dir=file", &["file: it is no directory"]);
    let closed = format!("127.0.0.1:{}", free_port());
    let line = format!("doctor {endpoints},{closed}");
    fails(
        dir,
        &line,
        &["Member ", &format!("connect to http://{closed}")],
    );
}
