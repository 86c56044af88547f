//! Compares authentication with real etcd: random calls by random users, snapshots, and JWTs.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::{command, tools};
use ballast_e2e::servers::store_server::{Program, StoreServer, etcdctl};
use ballast_e2e::wait;
use ballast_testkit::dynamic::{Session, password};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

/// Cheap hashes, and a quick first election.
const FLAGS: [&str; 4] = [
    "--bcrypt-cost=4",
    "--unsafe-no-fsync",
    "--heartbeat-interval=10",
    "--election-timeout=100",
];
/// Users and roles. Root comes first, and the last one never logs in.
const NAMES: [&str; 5] = ["root", "ann", "bob", "eve", ""];
const CALLS: usize = 4000;

/// A server, with a session for each of [`NAMES`].
struct Side {
    server: StoreServer,
    sessions: Vec<Session>,
}

impl Side {
    async fn start(program: &Program, more: &[&str]) -> Result<Self> {
        let server = StoreServer::start(program, &[&FLAGS, more].concat()).await?;
        server.client()?.wait_storage_version().await?;
        let session = Session::at(&server.endpoint())?;
        session.add_user("root", &[]).await?;
        session.add_user("ann", &[["READWRITE", "a", "c"]]).await?;
        session.call("Auth/AuthEnable", json!({})).await?;
        let sessions = vec![session; NAMES.len()];
        Ok(Self { server, sessions })
    }

    /// Restores a snapshot of this server with `tool`, and starts `program` on it.
    async fn restored(&self, tool: &Path, program: &Program) -> Result<Self> {
        let user = format!("--user=root:{}", password("root"));
        etcdctl(&self.server, &[&user, "snapshot", "save", "s.db"], "")?.ok()?;
        let mut server = StoreServer::prepare(program, &FLAGS)?;
        let mut restore = Command::new(tool);
        restore
            .args(["snapshot", "restore", "--bump-revision=0"])
            .arg(self.server.folder().join("s.db"));
        restore.arg("--data-dir").arg(server.data_dir());
        restore.args(["--initial-cluster", &server.config().initial()]);
        command::stdout(restore.args(["--initial-advertise-peer-urls", &server.peer_url()]))?;
        server.spawn()?;
        let session = Session::at(&server.endpoint())?;
        let status = || async { Ok(Some(session.call("Auth/AuthStatus", json!({})).await?)) };
        wait::wait_for("the restored server", wait::TIMEOUT, status).await?;
        let sessions = vec![session; NAMES.len()];
        Ok(Self { server, sessions })
    }

    /// Returns the response without what differs between servers, or the error.
    async fn call(&mut self, user: usize, method: &str, request: Value) -> Result<Value, String> {
        let response = self.sessions[user].call(method, request).await;
        let mut response = response.map_err(|it| format!("{:?}: {}", it.code(), it.message()))?;
        response["header"] = response["header"]["revision"].take();
        response["TTL"].take();
        if let Value::String(token) = response["token"].take() {
            self.sessions[user].token = Some(token);
        }
        for unordered in ["keys", "leases"] {
            if let Value::Array(items) = &mut response[unordered] {
                items.sort_by_key(Value::to_string);
            }
        }
        Ok(response)
    }
}

struct Script(StdRng);

impl Script {
    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.0.random_range(..items.len())]
    }

    fn range(&mut self) -> Value {
        let (key, end) = self.pick(&[
            ("a", ""),
            ("b", ""),
            ("c", ""),
            ("a", "b"),
            ("a", "c"),
            ("b", "d"),
            ("c", "\0"),
            ("\0", "\0"),
        ]);
        json!({"key": key, "range_end": end})
    }

    /// A KV method, its field in a transaction, and its request.
    fn operation(&mut self) -> (&'static str, &'static str, Value) {
        let (mut range, prev_kv) = (self.range(), self.0.random_bool(0.3));
        match self.0.random_range(0..8) {
            0 | 1 => ("KV/Range", "request_range", range),
            2..=4 => {
                let put = json!({"key": range["key"], "lease": self.pick(&[0, 1, 2]), "prev_kv": prev_kv});
                ("KV/Put", "request_put", put)
            }
            5 => {
                range["prev_kv"] = prev_kv.into();
                ("KV/DeleteRange", "request_delete_range", range)
            }
            _ => {
                let (_, field, request) = self.operation();
                let branch = self.pick(&["success", "failure"]);
                let compares = vec![range; self.pick(&[0, 1])];
                (
                    "KV/Txn",
                    "request_txn",
                    json!({"compare": compares, branch: [{field: request}]}),
                )
            }
        }
    }

    fn administration(&mut self) -> (&'static str, Value) {
        let (name, role, mut range) = (self.pick(&NAMES), self.pick(&NAMES), self.range());
        match self.0.random_range(0..24) {
            0..=2 => {
                let options = json!({"no_password": name == "eve"});
                (
                    "Auth/UserAdd",
                    json!({"name": name, "password": password(name), "options": options}),
                )
            }
            3 => ("Auth/UserDelete", json!({"name": name})),
            4 => (
                "Auth/UserChangePassword",
                json!({"name": name, "password": password(name)}),
            ),
            5..=8 => {
                // Few users may get the root role, or little would be refused.
                let role = if role == "root" { name } else { role };
                ("Auth/UserGrantRole", json!({"user": name, "role": role}))
            }
            9 => ("Auth/UserRevokeRole", json!({"name": name, "role": role})),
            10..=12 => ("Auth/RoleAdd", json!({"name": role})),
            13 => ("Auth/RoleDelete", json!({"role": role})),
            14..=17 => {
                range["permType"] = self.pick(&[0, 1, 2]).into();
                let perm = self
                    .pick(&[&range, &range, &range, &json!({}), &Value::Null])
                    .clone();
                (
                    "Auth/RoleGrantPermission",
                    json!({"name": role, "perm": perm}),
                )
            }
            18 | 19 => {
                range["role"] = role.into();
                ("Auth/RoleRevokePermission", range)
            }
            20 if name == "root" => ("Auth/AuthDisable", json!({})),
            _ => ("Auth/AuthEnable", json!({})),
        }
    }

    /// The index of the caller, the method and the request.
    fn next(&mut self) -> (usize, &'static str, Value) {
        let mut user = self.pick(&[0, 0, 1, 1, 1, 2, 2, 2, 3, 4]);
        let (name, id) = (self.pick(&NAMES), self.pick(&[1, 2]));
        let (method, request) = match self.0.random_range(0..36) {
            0..=5 => {
                user = self.pick(&[0, 0, 0, user]);
                self.administration()
            }
            6..=12 => {
                let password = password(self.pick(&[NAMES[user], NAMES[user], name]));
                (
                    "Auth/Authenticate",
                    json!({"name": NAMES[user], "password": password}),
                )
            }
            13 => ("Auth/UserGet", json!({"name": name})),
            14 => ("Auth/RoleGet", json!({"role": name})),
            15 => (
                self.pick(&["Auth/UserList", "Auth/RoleList", "Auth/AuthStatus"]),
                json!({}),
            ),
            16 | 17 => ("Lease/LeaseGrant", json!({"ID": id, "TTL": 3600})),
            18 => (
                self.pick(&["Lease/LeaseRevoke", "Lease/LeaseKeepAlive"]),
                json!({"ID": id}),
            ),
            19 => (
                "Lease/LeaseTimeToLive",
                json!({"ID": id, "keys": name != "root"}),
            ),
            20 => (
                self.pick(&["Lease/LeaseLeases", "Maintenance/Alarm"]),
                json!({}),
            ),
            21 => ("Watch/Watch", json!({"create_request": self.range()})),
            _ => {
                let (method, _, request) = self.operation();
                (method, request)
            }
        };
        (user, method, request)
    }
}

async fn compare(ours: &mut Side, etcd: &mut Side, seed: u64) -> Result<()> {
    let mut script = Script(StdRng::seed_from_u64(seed));
    let mut outcomes = BTreeSet::new();
    for step in 0..CALLS {
        let (user, method, request) = script.next();
        let found = ours.call(user, method, request.clone()).await;
        // etcd accepts a grant that leaves a wider permission in force, so it does not get one.
        if matches!(&found, Err(why) if why.contains("the role would keep its")) {
            continue;
        }
        let expected = etcd.call(user, method, request.clone()).await;
        ensure!(
            found == expected,
            "seed {seed}, call {step}: {method} {request} as {:?}\n{found:?}\netcd: {expected:?}",
            NAMES[user]
        );
        outcomes.insert((method, found.err()));
    }
    ensure!(
        outcomes.len() >= 80,
        "seed {seed} tried too little: {outcomes:?}"
    );
    Ok(())
}

async fn both(flags: &[&str]) -> Result<(Side, Side)> {
    let (ours, etcd) = (Program::under_test()?, Program::etcd()?);
    tokio::try_join!(Side::start(&ours, flags), Side::start(&etcd, flags))
}

#[tokio::test]
async fn calls_have_etcds_outcomes_before_and_after_an_exchange_of_snapshots() -> Result<()> {
    let (mut ours, mut etcd) = both(&[]).await?;
    compare(&mut ours, &mut etcd, 1).await?;
    let status = etcd.sessions[4].call("Auth/AuthStatus", json!({})).await?;
    ensure!(
        status["enabled"] == true,
        "choose a seed that ends with auth enabled"
    );
    let ballast = ours.server.program();
    let mut from_etcd = etcd.restored(&ballast.path, ballast).await?;
    let mut from_ours = ours
        .restored(&tools::path("etcdutl")?, etcd.server.program())
        .await?;
    compare(&mut from_etcd, &mut from_ours, 2).await
}

/// Writes a new key pair for a signing method, and returns the flags to sign and to only verify.
fn jwt_flags(folder: &Path, method: &str) -> Result<[String; 2]> {
    let algorithm = match method {
        "ES256" => "EC -pkeyopt ec_paramgen_curve:P-256",
        "ES384" => "EC -pkeyopt ec_paramgen_curve:P-384",
        "ES512" => "EC -pkeyopt ec_paramgen_curve:P-521",
        _ if method.starts_with(['R', 'P']) => "RSA",
        // For HMAC, any file is a secret.
        _ => "ED25519",
    };
    let generate = format!("genpkey -out priv-key -algorithm {algorithm}");
    for line in [&generate, "pkey -in priv-key -pubout -out pub-key"] {
        command::stdout(
            Command::new("openssl")
                .args(line.split(' '))
                .current_dir(folder),
        )?;
    }
    let folder = folder.display();
    Ok(["priv-key", "pub-key"]
        .map(|key| format!("--auth-token=jwt,sign-method={method},{key}={folder}/{key}")))
}

#[tokio::test]
async fn calls_with_jwt_have_etcds_outcomes() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let [signs, _] = jwt_flags(folder.path(), "HS256")?;
    let (mut ours, mut etcd) = both(&[&signs]).await?;
    compare(&mut ours, &mut etcd, 3).await
}

async fn put_with_token_of(issuer: &Side, verifier: &Side) -> Result<()> {
    let token = issuer.sessions[1].login("ann").await?.token;
    let session = verifier.sessions[1].with_token(token.as_deref());
    session.call("KV/Put", json!({"key": "a"})).await?;
    Ok(())
}

#[tokio::test]
async fn each_server_accepts_the_others_jwt_with_every_signing_method() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let methods = "HS256 HS384 HS512 RS256 RS384 RS512 PS256 PS384 PS512 ES256 ES384 ES512 EdDSA";
    for method in methods.split(' ') {
        let [signs, verifies] = jwt_flags(folder.path(), method)?;
        let (ours, etcd) = both(&[&signs]).await?;
        put_with_token_of(&ours, &etcd).await.context(method)?;
        put_with_token_of(&etcd, &ours).await.context(method)?;
        if matches!(method, "RS256" | "ES256" | "EdDSA") {
            let verifier = Side::start(ours.server.program(), &[&verifies]).await?;
            put_with_token_of(&etcd, &verifier).await.context(method)?;
            let login = verifier.sessions[1].login("ann").await;
            ensure!(login.is_err_and(|status| status.message().contains("verify-only")));
        }
    }
    Ok(())
}
