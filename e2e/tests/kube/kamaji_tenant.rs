//! Hosts a tenant's control plane as Kamaji does: a user, a certificate and a prefix in one store.
//!
//! The test makes Kamaji's calls itself, and runs a real kube-apiserver on loopback. Every member
//! is replaced while the tenant writes, and the tenant is then moved to a store without auth.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_api::error::Error;
use ballast_api::etcdserverpb::{self as pb, kv_client::KvClient};
use ballast_e2e::host::command;
use ballast_e2e::host::pki::Pki;
use ballast_e2e::kubernetes::loopback;
use ballast_e2e::servers::store_server::{MemberConfig, Program, StoreServer};
use ballast_e2e::wait::{TIMEOUT, wait_for};
use ballast_testkit::client::refused;
use ballast_testkit::dynamic::Session;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ListParams, PostParams, ResourceExt as _};
use serde_json::{Value, json};

/// The tenant's user, role, certificate and prefix.
const TENANT: &str = "tenant";
/// A second tenant, whose prefix begins like the first's.
const NEIGHBOUR: &str = "tenant2";
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// A store that accepts only clients with certificates.
struct Store<'a> {
    pki: &'a Pki,
    members: Vec<StoreServer>,
}

impl<'a> Store<'a> {
    async fn start(pki: &'a Pki, count: usize) -> Result<Self> {
        let configs: Vec<_> = (0..count)
            .map(|it| MemberConfig::on_loopback(&format!("m{it}")))
            .collect();
        let initial: Vec<_> = configs.iter().map(MemberConfig::initial).collect();
        let mut members = Vec::new();
        for mut config in configs {
            config.initial_cluster = Some(initial.join(","));
            members.push(start_member(pki, config)?);
        }
        let store = Self { pki, members };
        for index in 0..count {
            store.retry(index, "Auth/AuthStatus", json!({})).await?;
        }
        Ok(store)
    }

    fn urls(&self) -> Vec<String> {
        self.members
            .iter()
            .map(|it| format!("https://{}", it.endpoint()))
            .collect()
    }

    fn session(&self, index: usize, certificate: &str) -> Result<Session> {
        Session::with_certificate(&self.urls()[index], &self.pki.file(""), certificate)
    }

    /// Repeats a call as root until it succeeds.
    async fn retry(&self, index: usize, method: &str, request: Value) -> Result<Value> {
        let root = self.session(index, "root")?;
        let call = || async { Ok(Some(root.call(method, request.clone()).await?)) };
        wait_for(method, TIMEOUT, call).await
    }

    /// Kills a member, and adds one with an empty disk at the same addresses.
    async fn replace(&mut self, index: usize) -> Result<()> {
        let other = (index + 1) % self.members.len();
        let status = self.retry(index, "Maintenance/Status", json!({})).await?;
        self.members[index].kill()?;
        self.retry(other, "Auth/AuthStatus", json!({})).await?;
        let old = json!({"ID": status["header"]["memberId"]});
        self.retry(other, "Cluster/MemberRemove", old).await?;
        let mut config = self.members[index].config().clone();
        let learner = json!({"peerURLs": [config.peer_url()], "isLearner": true});
        let added = self.retry(other, "Cluster/MemberAdd", learner).await?;
        config.joins = true;
        self.members[index] = start_member(self.pki, config)?;
        let new = json!({"ID": added["member"]["ID"]});
        self.retry(other, "Cluster/MemberPromote", new).await?;
        self.retry(index, "Auth/AuthStatus", json!({}))
            .await
            .map(drop)
    }
}

fn file_flag(pki: &Pki, flag: &str, name: &str) -> String {
    format!("--{flag}={}", pki.file(name).display())
}

fn start_member(pki: &Pki, config: MemberConfig) -> Result<StoreServer> {
    let flags = [
        &format!("--listen-client-urls=https://{}", config.client),
        &format!("--advertise-client-urls=https://{}", config.client),
        &file_flag(pki, "cert-file", "server.crt"),
        &file_flag(pki, "key-file", "server.key"),
        &file_flag(pki, "trusted-ca-file", "ca.crt"),
        "--client-cert-auth",
        "--auto-compaction-retention=5m",
        // New members get the users from a snapshot.
        "--snapshot-count=100",
        "--snapshot-catchup-entries=50",
    ];
    let mut member = StoreServer::prepare_at(&Program::chosen()?, &flags, config)?;
    member.spawn()?;
    Ok(member)
}

/// Kamaji signs an RSA certificate for each tenant with the store's CA.
fn issue_certificate(pki: &Pki, name: &str) -> Result<()> {
    let line = format!(
        "req -x509 -CA ca.crt -CAkey ca.key -newkey rsa:2048 -noenc -days 3650 \
         -subj /O=system:masters/CN={name} -addext basicConstraints=CA:FALSE \
         -keyout {name}.key -out {name}.crt"
    );
    let mut openssl = Command::new("openssl");
    command::stdout(openssl.args(line.split(' ')).current_dir(pki.file(""))).map(drop)
}

fn prefix(name: &str) -> Value {
    json!({"key": format!("/{name}/"), "range_end": format!("/{name}0")})
}

async fn assert_refused(session: &Session, method: &str, request: Value, error: Error) {
    refused(
        session.call(method, request).await,
        error.code(),
        error.text(),
    );
}

async fn add_tenant(root: &Session, name: &str) -> Result<()> {
    assert_refused(
        root,
        "Auth/UserGet",
        json!({"name": name}),
        Error::UserNotFound,
    )
    .await;
    let user = json!({"name": name, "options": {"no_password": true}});
    root.call("Auth/UserAdd", user).await?;
    assert_refused(
        root,
        "Auth/RoleGet",
        json!({"role": name}),
        Error::RoleNotFound,
    )
    .await;
    root.call("Auth/RoleAdd", json!({"name": name})).await?;
    let mut grant = json!({"name": name, "perm": prefix(name)});
    grant["perm"]["permType"] = "READWRITE".into();
    root.call("Auth/RoleGrantPermission", grant).await?;
    root.call("Auth/UserGrantRole", json!({"user": name, "role": name}))
        .await?;
    Ok(())
}

async fn delete_tenant(root: &Session, name: &str) -> Result<()> {
    root.call("Auth/RoleDelete", json!({"role": name})).await?;
    root.call("KV/DeleteRange", prefix(name)).await?;
    root.call("Auth/UserDelete", json!({"name": name})).await?;
    Ok(())
}

/// Kamaji's migration: one unpaged range, then a put for each key.
async fn copy_tenant(from: &Session, to: &Session) -> Result<()> {
    let kv = |it: &Session| KvClient::new(it.channel.clone()).max_decoding_message_size(usize::MAX);
    let range = pb::RangeRequest {
        key: format!("/{TENANT}/").into(),
        range_end: format!("/{TENANT}0").into(),
        ..Default::default()
    };
    for record in kv(from).range(range).await?.into_inner().kvs {
        let put = pb::PutRequest {
            key: record.key,
            value: record.value,
            ..Default::default()
        };
        kv(to).put(put).await?;
    }
    Ok(())
}

/// The tenant's kube-apiserver, killed when dropped.
struct ApiServer {
    server: loopback::ApiServer,
    maps: Api<ConfigMap>,
}

impl ApiServer {
    async fn start(store: &Store<'_>) -> Result<Self> {
        let (pki, urls) = (store.pki, store.urls());
        let flags = [
            format!("--etcd-servers={}", urls.join(",")),
            format!("--etcd-servers-overrides=/events#{}", urls.join(";")),
            format!("--etcd-prefix=/{TENANT}"),
            "--etcd-compaction-interval=0".to_owned(),
            file_flag(pki, "etcd-cafile", "ca.crt"),
            file_flag(pki, "etcd-certfile", &format!("{TENANT}.crt")),
            file_flag(pki, "etcd-keyfile", &format!("{TENANT}.key")),
        ];
        let server = loopback::ApiServer::start(pki, &flags).await?;
        let maps = Api::namespaced(server.client.clone(), "default");
        Ok(Self { server, maps })
    }

    /// Creates an object, and returns its name and UID.
    async fn create(&self) -> Result<(String, Option<String>)> {
        let mut map = ConfigMap::default();
        map.metadata.generate_name = Some("written-".to_owned());
        let map = self.maps.create(&PostParams::default(), &map).await?;
        Ok((map.name_any(), map.uid()))
    }

    /// Lists from the watch cache, which shows that the API server's watch has kept up.
    async fn ensure_has(&self, written: &BTreeMap<String, Option<String>>) -> Result<()> {
        wait_for("every acknowledged object", TIMEOUT, || async {
            let maps = self.maps.list(&ListParams::default().match_any()).await?;
            let kept = maps
                .iter()
                .filter(|map| written.get(&map.name_any()) == Some(&map.uid()));
            Ok((kept.count() == written.len()).then_some(()))
        })
        .await
    }
}

#[tokio::test]
async fn a_tenant_outlives_every_member_and_moves_to_another_store() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let pki = loopback::create_pki(folder.path())?;
    pki.client("root", "root", &[])?;
    let mut store = Store::start(&pki, 3).await?;
    let root = store.session(0, "root")?;
    root.enable_auth().await?;
    for name in [TENANT, NEIGHBOUR] {
        issue_certificate(&pki, name)?;
        add_tenant(&root, name).await?;
    }
    let put = json!({"key": format!("/{NEIGHBOUR}/key")});
    store.session(1, NEIGHBOUR)?.call("KV/Put", put).await?;
    let api = ApiServer::start(&store).await?;

    let mut written = BTreeMap::new();
    for index in 0..3 {
        let (done, before) = (Cell::new(false), written.len());
        let writes = async {
            while !done.get() {
                // A write may fail while the killed member is the leader.
                written.extend(api.create().await);
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
            Ok(())
        };
        let replacement = async { store.replace(index).await.map(|()| done.set(true)) };
        tokio::try_join!(writes, replacement)?;
        let write = || async { api.create().await.map(Some) };
        written.extend([wait_for("a write", TIMEOUT, write).await?]);
        ballast_e2e::progress::say(&format!(
            "replaced m{index} under {} writes",
            written.len() - before
        ));
        for (name, other) in [(TENANT, NEIGHBOUR), (NEIGHBOUR, TENANT)] {
            let session = store.session(index, name)?;
            assert_refused(&session, "KV/Range", prefix(other), Error::PermissionDenied).await;
        }
    }
    api.server.wait_ready().await?;
    api.ensure_has(&written).await?;
    drop(api);

    let target = Store::start(&pki, 1).await?;
    let (root, target_root) = (store.session(0, "root")?, target.session(0, "root")?);
    add_tenant(&target_root, TENANT).await?;
    copy_tenant(&root, &target_root).await?;
    delete_tenant(&root, TENANT).await?;
    let api = ApiServer::start(&target).await?;
    written.extend([api.create().await?]);
    api.ensure_has(&written).await?;

    let former = store.session(2, TENANT)?;
    assert_refused(&former, "KV/Range", prefix(TENANT), Error::PermissionDenied).await;
    let left = root
        .call("KV/Range", json!({"key": "\0", "range_end": "\0"}))
        .await?;
    ensure!(
        left["count"] == "1",
        "only the neighbour's key stays: {left}"
    );
    Ok(())
}
