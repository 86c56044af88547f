//! Walks docs/reference/permissions.md: every call and HTTP path with every kind of credential.

mod gate;
mod logs;
mod origins;
mod peers;
mod settings;
mod streams;

use std::assert_matches;
use std::collections::BTreeSet;

use ballast_api::error::Error;
use ballast_testkit::dynamic::{API, Session};
use ballast_testkit::http;
use ballast_testkit::ports::free_port;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::authority::Authority;
use crate::harness::Server;

const PAGE: &str = include_str!("../../../../docs/reference/permissions.md");
const USERS: [&str; 5] = ["user", "READ", "WRITE", "READWRITE", "root"];
const LIMITED: [&str; 2] = ["maintenance", "backup"];
const REFUSALS: [Error; 3] = [
    Error::PermissionDenied,
    Error::UserEmpty,
    Error::InvalidAuthToken,
];

/// The cells of the table whose first heading is `first`: row, column, and whether it says yes. A
/// row may name several calls.
fn cells(first: &str) -> Vec<(&'static str, &'static str, bool)> {
    let lines = PAGE
        .lines()
        .skip_while(|line| !line.starts_with(&format!("| {first} |")));
    let lines = lines.take_while(|line| line.starts_with('|'));
    let rows: Vec<Vec<_>> = lines
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    let mut cells = Vec::new();
    for row in &rows[2..] {
        assert_eq!(row.len(), rows[0].len(), "{row:?}");
        for name in row[0].split('`').skip(1).step_by(2) {
            for (column, cell) in rows[0].iter().zip(row).skip(1) {
                assert_matches!(*cell, "yes" | "-", "{row:?}");
                cells.push((name, *column, *cell == "yes"));
            }
        }
    }
    cells
}

/// A row is a method, and after a space possibly a variant of its request.
fn method(row: &str) -> &str {
    row.split(' ').next().unwrap()
}

/// A request within the users' range `k`. The default is empty, and so changes nothing.
fn request(row: &str) -> Value {
    let nested = |txn| json!({"failure": [{"request_txn": {"success": [{"request_txn": txn}]}}]});
    match row {
        "KV/Range" | "KV/RangeStream" | "KV/Put" | "KV/DeleteRange" | "v3lockpb.Lock/Unlock" => {
            json!({"key": "k"})
        }
        "KV/Put prev_kv" | "KV/DeleteRange prev_kv" => json!({"key": "k", "prev_kv": true}),
        "KV/Txn compare" => nested(json!({"compare": [{"key": "k"}]})),
        "KV/Txn range" => nested(json!({"failure": [{"request_range": {"key": "k"}}]})),
        "KV/Txn put" => nested(json!({"failure": [{"request_put": {"key": "k"}}]})),
        "KV/Txn delete" => nested(json!({"failure": [{"request_delete_range": {"key": "k"}}]})),
        "Watch/Watch" => json!({"create_request": {"key": "k"}}),
        "Lease/LeaseKeepAlive" | "Lease/LeaseTimeToLive" => json!({"ID": 1}),
        "Lease/LeaseTimeToLive keys" => json!({"ID": 1, "keys": true}),
        "ballast.v1.Insight/Usage by_resource" => json!({"by_resource": true}),
        "ballast.v1.Insight/Writers" => json!({"window_ms": 1}),
        "ballast.v1.Archive/Follow" => json!({"format": 1}),
        "ballast.v1.Archive/Witness" => json!({"revision": 1}),
        "Lease/LeaseRevoke" => json!({"ID": 2}),
        "Maintenance/Alarm change" => json!({"action": "DEACTIVATE"}),
        "Auth/UserAdd" | "Auth/UserGet" => json!({"name": "root"}),
        "v3lockpb.Lock/Lock" | "v3electionpb.Election/Campaign" => json!({"name": "k", "lease": 1}),
        "v3electionpb.Election/Leader" | "v3electionpb.Election/Observe" => json!({"name": "k"}),
        "v3electionpb.Election/Proclaim" | "v3electionpb.Election/Resign" => {
            json!({"leader": {"name": "k", "key": "k/1", "rev": 1, "lease": 1}})
        }
        _ => json!({}),
    }
}

/// A member with a TLS port beside its plain one, and the users and certificates of the tables.
pub(crate) struct Secured {
    pub(crate) server: Server,
    pub(crate) plain: Session,
    authority: Authority,
    tls_port: u16,
}

impl Secured {
    pub(crate) async fn start(more: &[&str]) -> Self {
        let authority = Authority::new();
        authority.issue("server", "server", &["127.0.0.1"]);
        for name in USERS.iter().chain(&LIMITED) {
            authority.issue(name, name, &[]);
        }
        let tls_port = free_port();
        let urls = format!("http://127.0.0.1:{{port}},https://127.0.0.1:{tls_port}");
        let flags = [
            &format!("--listen-client-urls={urls}"),
            "--trusted-ca-file={ca}/ca.crt",
            "--client-cert-auth",
            "--maintenance-client-cn=other, maintenance",
            "--backup-client-cn=backup",
            "--bcrypt-cost=4",
        ];
        let server = authority.start(&[&flags, more].concat());
        let plain = Session::at(&server.url()).unwrap();
        let secured = Self {
            server,
            plain,
            authority,
            tls_port,
        };

        let awaits_role = more.iter().any(|flag| flag.starts_with("--await-role"));
        let administrator = if awaits_role {
            secured.certificate("root")
        } else {
            secured.plain.clone()
        };
        for name in USERS {
            let permission = match name {
                "user" | "root" => ["READWRITE", "a", "k"],
                kind => [kind, "k", "l"],
            };
            administrator.add_user(name, &[permission]).await.unwrap();
        }
        secured
    }

    pub(crate) fn certificate(&self, name: &str) -> Session {
        let url = format!("https://127.0.0.1:{}", self.tls_port);
        Session::with_certificate(&url, &self.authority.file(""), name).unwrap()
    }

    pub(crate) async fn set_auth(&self, enabled: bool) {
        let method = if enabled {
            "Auth/AuthEnable"
        } else {
            "Auth/AuthDisable"
        };
        self.certificate("root")
            .call(method, json!({}))
            .await
            .unwrap();
    }

    async fn ensure_lease_with_key(&self, id: i64) {
        let root = self.certificate("root");
        // Fails if the lease still exists.
        let _ = root
            .call("Lease/LeaseGrant", json!({"ID": id, "TTL": 3600}))
            .await;
        let put = json!({"key": format!("k{id}"), "lease": id});
        root.call("KV/Put", put).await.unwrap();
    }

    /// The credentials of a column. With `tokens` users log in, and limited certificates come with
    /// root's token.
    async fn session(&self, column: &str, tokens: bool) -> Session {
        match column {
            "none" => self.plain.clone(),
            "bad token" => self.certificate("root").with_token(Some("bad")),
            name if !tokens => self.certificate(name),
            "maintenance" | "backup" => {
                let root = self.plain.login("root").await.unwrap();
                self.certificate(column).with_token(root.token.as_deref())
            }
            name => self.plain.login(name).await.unwrap(),
        }
    }

    async fn walk_calls(&self, enabled: bool, tokens: bool) {
        self.set_auth(enabled).await;
        self.ensure_lease_with_key(1).await;
        let mut wrong = Vec::new();
        for (row, column, allowed) in cells("call") {
            if row == "Lease/LeaseRevoke" {
                self.ensure_lease_with_key(2).await;
            }
            let session = self.session(column, tokens).await;
            let error = match session.call(method(row), request(row)).await {
                Ok(response) => response["cancelReason"].to_string(),
                Err(status) => {
                    assert!(std::error::Error::source(&status).is_none(), "{status:?}");
                    status.message().to_owned()
                }
            };
            let refused = REFUSALS
                .iter()
                .any(|refusal| error.contains(refusal.text()));
            let allowed = allowed || !(enabled || LIMITED.contains(&column));
            if refused == allowed {
                wrong.push(format!("{row} as {column}: {error}"));
            }
            if matches!(row, "Auth/AuthEnable" | "Auth/AuthDisable") {
                self.set_auth(enabled).await;
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
    }

    /// Returns the status code. `head` is the request line and any headers.
    async fn https(&self, name: &str, head: &str, body: &str) -> u16 {
        let versions = [&rustls::version::TLS13];
        let client = self.authority.client_with(Some(name), &[], &versions);
        let socket = TcpStream::connect(("127.0.0.1", self.tls_port)).await;
        let mut stream = client.over(socket.unwrap()).await.unwrap();
        let length = body.len();
        let request = format!("{head}\r\nHost: store\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut start = *b"HTTP/1.1 000";
        stream.read_exact(&mut start).await.unwrap();
        str::from_utf8(&start[9..]).unwrap().parse().unwrap()
    }
}

#[tokio::test]
async fn the_table_has_a_row_for_every_served_method_and_no_other() {
    let mut served = BTreeSet::new();
    for service in API
        .services()
        .filter(|it| it.package_name() != "ballastpeerpb")
    {
        let name = service.full_name();
        served.extend(service.methods().map(|it| format!("{name}/{}", it.name())));
    }
    // The metrics also name the services whose definitions come from libraries.
    let server = Server::start();
    let (_, metrics) = http::get(&format!("{}/metrics", server.url()))
        .await
        .unwrap();
    for line in metrics
        .lines()
        .filter(|it| it.starts_with("grpc_server_started_total{"))
    {
        let labels: Vec<_> = line.split('"').collect();
        served.insert(format!("{}/{}", labels[3], labels[1]));
    }
    let served: BTreeSet<_> = served
        .iter()
        .map(|it| it.trim_start_matches("etcdserverpb."))
        .collect();
    let listed: BTreeSet<_> = cells("call").iter().map(|(row, ..)| method(row)).collect();
    assert_eq!(&served ^ &listed, BTreeSet::new());
}

#[tokio::test]
async fn the_table_holds_for_certificates() {
    Secured::start(&[]).await.walk_calls(true, false).await;
}

#[tokio::test]
async fn the_table_holds_for_simple_tokens() {
    Secured::start(&[]).await.walk_calls(true, true).await;
}

#[tokio::test]
async fn the_table_holds_for_jwt() {
    let jwt = "--auth-token=jwt,sign-method=ES256,priv-key={ca}/server.key";
    Secured::start(&[jwt]).await.walk_calls(true, true).await;
}

#[tokio::test]
async fn with_authentication_disabled_only_limited_certificates_are_refused() {
    Secured::start(&[]).await.walk_calls(false, false).await;
}

#[tokio::test]
async fn the_table_of_http_paths_holds() {
    let store = Secured::start(&["--enable-pprof"]).await;
    store.set_auth(true).await;
    for (path, column, allowed) in cells("path") {
        let name = if LIMITED.contains(&column) {
            column
        } else {
            "user"
        };
        let code = store.https(name, &format!("GET {path} HTTP/1.1"), "").await;
        assert_eq!(code != 403, allowed, "{path} as {column}: {code}");
    }
}

#[tokio::test]
async fn the_gateway_passes_on_the_certificate_and_the_token() {
    let store = Secured::start(&[]).await;
    store.set_auth(true).await;
    let token = store.plain.login("READ").await.unwrap().token.unwrap();
    let token = format!("\r\nAuthorization: Bearer {token}");
    for (name, header, path, code) in [
        ("READ", "", "kv/range", 200),
        ("READ", "", "kv/put", 403),
        ("user", "", "kv/range", 403),
        ("user", &token, "kv/range", 200),
        ("root", &token, "kv/put", 403),
        ("root", "\r\nAuthorization: bad", "kv/range", 401),
        ("maintenance", &token, "kv/range", 403),
        ("maintenance", "", "maintenance/status", 200),
        ("maintenance", "", "maintenance/snapshot", 403),
    ] {
        let head = format!("POST /v3/{path} HTTP/1.1{header}");
        let found = store.https(name, &head, r#"{"key": "aw=="}"#).await;
        assert_eq!(found, code, "{head} as {name}");
    }
}

#[tokio::test]
async fn the_peer_port_refuses_limited_certificates() {
    let store = Secured::start(&[
        "--listen-peer-urls=https://127.0.0.1:{peer_port}",
        "--peer-cert-file={ca}/server.crt",
        "--peer-key-file={ca}/server.key",
        "--peer-trusted-ca-file={ca}/ca.crt",
    ])
    .await;
    let url = format!("https://127.0.0.1:{}", store.server.peer_port);
    for (name, accepted) in [("server", true), ("maintenance", false), ("backup", false)] {
        let peer = Session::with_certificate(&url, &store.authority.file(""), name).unwrap();
        let members = peer.call("ballastpeerpb.Peer/Members", json!({})).await;
        assert_eq!(members.is_ok(), accepted, "{name}: {members:?}");
    }
}
