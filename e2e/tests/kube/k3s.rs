//! Moves one server's SQLite file, and three servers' etcd, to Ballast and back by the commands of
//! docs/setups/k3s.md.
//!
//! k3s itself is not run. Each server is a folder with k3s's files and a loopback address. The test
//! starts the members in place of systemd, and a real kube-apiserver in place of k3s.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::pki::Pki;
use ballast_e2e::host::{paths, shell};
use ballast_e2e::kubernetes::loopback::{self, ApiServer};
use ballast_e2e::markdown;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Program, StoreServer, etcdctl, free_port};
use ballast_e2e::wait::{TIMEOUT, wait_for_blocking};
use ballast_testkit::process::ServerProcess;
use rusqlite::Connection;
use serde_json::Value;
use tempfile::TempDir;

const PAGE: &str = "docs/setups/k3s.md";
const K3S: &str = "var/lib/rancher/k3s/server";
/// k3s keeps its CAs and keys under this prefix.
const BOOTSTRAP: &str = "/bootstrap/";
const NAMESPACES: &str = "/registry/namespaces/";
/// The page's commands that would change the machine that runs the test.
const SKIPPED_COMMANDS: &str = "systemctl() { :; }; chown() { :; }";
const KINE_ROWS: &str = "
    CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name, created, deleted,
        create_revision, prev_revision, lease, value, old_value);
    INSERT INTO kine VALUES
        (1, 'compact_rev_key', 1, 0, 0, 0, 0, '', NULL),
        (2, '/bootstrap/a', 1, 0, 0, 0, 0, 'keys', NULL);";
const NODES: &str = "
apiVersion: v1
kind: NodeList
items:
- metadata: {name: agent, finalizers: [wrangler.cattle.io/managed-etcd-controller]}
- metadata: {name: new}
- metadata:
    name: server
    finalizers: [wrangler.cattle.io/managed-etcd-controller, wrangler.cattle.io/node]";

/// One k3s server.
struct Server {
    root: TempDir,
    /// The page, with this server's name, addresses and folder.
    page: String,
}

impl Server {
    /// Creates servers that share the CA of `pki`, as those of one cluster do.
    fn create_all(count: usize, pki: &Pki) -> Result<Vec<Self>> {
        let mut page = fs::read_to_string(paths::repository().join(PAGE))?;
        if count == 1 {
            page = page
                .replace(",m2=https://10.0.0.2:2380,m3=https://10.0.0.3:2380", "")
                .replace(",https://10.0.0.2:2379,https://10.0.0.3:2379", "")
                .replace("import $K3S/db/etcd", "import $K3S/db/state.db");
        }
        let ports = [free_port(), free_port()];
        let create = |number: usize| {
            let root = tempfile::tempdir()?;
            let page = page
                .replace(
                    "NAME=m1 IP=10.0.0.1",
                    &format!("NAME=m{number} IP=10.0.0.{number}"),
                )
                .replace("10.0.0.", "127.0.0.")
                .replace(":2379", &format!(":{}", ports[0]))
                .replace(":2380", &format!(":{}", ports[1]))
                .replace("/etc/", &format!("{}/etc/", root.path().display()))
                .replace("/var/lib/", &format!("{}/var/lib/", root.path().display()));
            let server = Self { root, page };
            for folder in ["db", "tls/etcd"] {
                fs::create_dir_all(server.k3s_file(folder))?;
            }
            for folder in ["etc/default", "var/lib/ballast"] {
                fs::create_dir_all(server.root.path().join(folder))?;
            }
            for file in ["ca.crt", "ca.key"] {
                let copy = server.k3s_file(&format!("tls/etcd/server-{file}"));
                fs::copy(pki.file(file), copy)?;
            }
            Ok(server)
        };
        (1..=count).map(create).collect()
    }

    fn k3s_file(&self, name: &str) -> PathBuf {
        self.root.path().join(K3S).join(name)
    }

    /// Runs the page's block of commands that contains `part`, with the variables of step 1.
    fn run(&self, part: &str) -> Result<()> {
        let variables = markdown::commands(&self.page, "ENDPOINTS=")?;
        let block = markdown::commands(&self.page, part)?;
        let script = format!("   {SKIPPED_COMMANDS}\n{variables}\n{block}");
        stdout(&mut shell::command(self.root.path(), &script)?).map(drop)
    }

    /// Starts Ballast with the settings that its systemd unit would give it.
    fn start_ballast(&self) -> Result<ServerProcess> {
        let settings = fs::read_to_string(self.root.path().join("etc/default/ballast"))?;
        let data = self.root.path().join("var/lib/ballast/default");
        let mut ballast = Command::new(paths::server_binary());
        ballast.env_clear().env("ETCD_DATA_DIR", data);
        ballast.envs(settings.lines().filter_map(|line| line.split_once('=')));
        // On loopback, every member connects from 127.0.0.1 and not from its own address.
        ServerProcess::spawn(ballast.arg("--peer-skip-client-san-verification"))
    }

    /// Checks that the page removes etcd's finalizer from each node that has it, and no other.
    fn release_nodes(&self, kubeconfig: &str) -> Result<()> {
        let home = self.root.path();
        fs::create_dir(home.join(".kube"))?;
        fs::write(home.join(".kube/config"), kubeconfig)?;
        fs::write(home.join("nodes.yaml"), NODES)?;
        stdout(&mut shell::command(
            home,
            "kubectl create --validate=false -f nodes.yaml",
        )?)?;

        self.run("kubectl patch")?;

        let list = "kubectl get nodes -o 'jsonpath={.items[*].metadata.finalizers[*]}'";
        let left = stdout(&mut shell::command(home, list)?)?;
        assert_eq!(left.trim(), "wrangler.cattle.io/node");
        Ok(())
    }

    fn datastore(&self) -> Result<Datastore> {
        let file = "etc/rancher/k3s/config.yaml.d/ballast.yaml";
        let settings = fs::read(self.root.path().join(file))?;
        Ok(Datastore(yaml_serde::from_slice(&settings)?))
    }
}

/// The `datastore-*` settings that the page gives k3s.
struct Datastore(BTreeMap<String, String>);

impl Datastore {
    fn setting(&self, name: &str) -> &str {
        &self.0[&format!("datastore-{name}")]
    }

    /// The flags that k3s passes on to its API server.
    fn api_server_flags(&self) -> Vec<String> {
        let mut flags = vec![format!("--etcd-servers={}", self.setting("endpoint"))];
        for file in ["cafile", "certfile", "keyfile"] {
            flags.push(format!("--etcd-{file}={}", self.setting(file)));
        }
        flags
    }

    /// The keys under a prefix, once every member serves the same ones.
    fn keys(&self, prefix: &str) -> Result<Value> {
        let read = |endpoint: &str| {
            let script = format!(
                "etcdctl get --prefix {prefix} -w json --endpoints={endpoint} \
                 --cacert={} --cert={} --key={}",
                self.setting("cafile"),
                self.setting("certfile"),
                self.setting("keyfile"),
            );
            keys_of(&stdout(&mut shell::command("/".as_ref(), &script)?)?)
        };
        wait_for_blocking("every member serves the same keys", TIMEOUT, || {
            let answers = self.setting("endpoint").split(',').map(read);
            let mut answers = answers.collect::<Result<Vec<_>>>()?;
            answers.dedup();
            ensure!(answers.len() == 1, "{answers:?}");
            Ok(answers.pop())
        })
    }
}

/// The keys in etcdctl's JSON, with their values and revisions.
fn keys_of(printed: &str) -> Result<Value> {
    let response: Value = serde_json::from_str(printed)?;
    response.get("kvs").cloned().context("there are no keys")
}

fn keys_in(store: &StoreServer, prefix: &str) -> Result<Value> {
    keys_of(&etcdctl(store, &["get", "--prefix", prefix, "-wjson"], "")?.ok()?)
}

/// Runs the page on stopped servers, of which the last has the newest data. Returns the keys under
/// [`BOOTSTRAP`], which Ballast and the restored etcd have both served.
async fn move_in_and_back(servers: &[Server], pki: &Pki) -> Result<Value> {
    for server in servers {
        server.run("openssl req")?;
    }
    let last = servers.last().context("there are no servers")?;
    last.run("ballast import")?;
    let members = servers.iter().rev().map(Server::start_ballast);
    let members = members.collect::<Result<Vec<_>>>()?;
    for server in servers {
        server.run("datastore-endpoint")?;
    }

    let datastore = servers[0].datastore()?;
    let logs = || members.iter().map(ServerProcess::log).collect::<String>();
    let bootstrap = datastore.keys(BOOTSTRAP).with_context(logs)?;
    let api_server = ApiServer::start(pki, &datastore.api_server_flags()).await?;
    datastore.keys(NAMESPACES)?;
    servers[0].release_nodes(&pki.kubeconfig("admin", &api_server.url)?)?;
    drop(api_server);
    let namespaces = datastore.keys(NAMESPACES)?;

    servers[0].run("ballast snapshot save")?;
    drop(members);
    for server in servers {
        server.run("systemctl disable")?;
        ensure!(server.datastore().is_err(), "k3s would still use Ballast");
        let data = server.root.path().join("var/lib/ballast/default");
        ensure!(!data.exists(), "a second move would find old data");
    }

    // k3s restores a snapshot with the library behind etcdutl.
    let mut etcd = StoreServer::prepare(&Program::etcd()?, &[])?;
    let restore = format!(
        "etcdutl snapshot restore {K3S}/ballast.db {}",
        etcd.restore_flags().join(" ")
    );
    stdout(&mut shell::command(servers[0].root.path(), &restore)?)?;
    etcd.restart().await?;
    assert_eq!(keys_in(&etcd, NAMESPACES)?, namespaces);
    assert_eq!(keys_in(&etcd, BOOTSTRAP)?, bootstrap);
    Ok(bootstrap)
}

#[tokio::test]
async fn one_server_moves_from_sqlite_to_ballast_and_on_to_etcd() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let pki = loopback::create_pki(folder.path())?;
    let servers = Server::create_all(1, &pki)?;
    Connection::open(servers[0].k3s_file("db/state.db"))?.execute_batch(KINE_ROWS)?;

    let bootstrap = move_in_and_back(&servers, &pki).await?;
    assert_eq!(bootstrap[0]["mod_revision"], 2);
    Ok(())
}

#[tokio::test]
async fn three_servers_move_from_etcd_to_ballast_and_back() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let pki = loopback::create_pki(folder.path())?;
    let servers = Server::create_all(3, &pki)?;
    let mut etcd = Members::prepare(Setup::new(Program::etcd()?, &[]), 3)?;
    for (member, server) in etcd.all.iter_mut().zip(&servers) {
        member.server.set_data_dir(server.k3s_file("db/etcd"));
        member.server.spawn()?;
    }
    etcd.wait_healthy(TIMEOUT).await?;

    // The first server misses the last write.
    let put = |store: &StoreServer, name: &str| {
        let key = format!("{BOOTSTRAP}{name}");
        wait_for_blocking("a write", TIMEOUT, || {
            etcdctl(store, &["put", &key, "keys"], "")?.ok().map(Some)
        })
    };
    put(&etcd.all[0].server, "a")?;
    etcd.all[0].server.stop().await?;
    put(&etcd.all[1].server, "b")?;
    let written = keys_in(&etcd.all[1].server, BOOTSTRAP)?;
    etcd.all[1].server.kill()?;
    etcd.all[2].server.kill()?;

    assert_eq!(move_in_and_back(&servers, &pki).await?, written);
    Ok(())
}

#[test]
fn the_old_database_comes_back_after_a_failed_start() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let server = Server::create_all(1, &loopback::create_pki(folder.path())?)?.remove(0);
    fs::write(server.k3s_file("db/state.db"), "old")?;
    server.run("datastore-endpoint")?;

    // k3s names its etcd member before it connects to any datastore.
    fs::create_dir_all(server.k3s_file("db/etcd"))?;
    fs::write(server.k3s_file("db/etcd/name"), "server")?;

    server.run("db.before-ballast $K3S/db")?;
    assert_eq!(fs::read_to_string(server.k3s_file("db/state.db"))?, "old");
    Ok(())
}
