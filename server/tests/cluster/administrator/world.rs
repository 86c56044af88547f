//! The machines of one history, the client that writes to them, and what an administrator can do.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::Client;
use ballast_testkit::ports::free_port;
use ballast_testkit::server::{MemberConfig, Server};
use ballast_testkit::wait::{TIMEOUT, wait_for};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::oracle::Expect;
use crate::binary::ballast;
use crate::harness::run_tool;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
const WRITE_INTERVAL: Duration = Duration::from_millis(40);

pub(super) struct Machine {
    pub(super) server: Server<PathBuf>,
    pub(super) metrics_url: String,
    /// The member's ID, once it has served.
    pub(super) id: u64,
    pub(super) expect: Expect,
}

impl Machine {
    fn new(name: &str) -> Self {
        let program = PathBuf::from(ballast().get_program());
        let server = Server::prepare_at(&program, &[], MemberConfig::on_loopback(name));
        Self {
            server: server.unwrap(),
            metrics_url: format!("http://127.0.0.1:{}", free_port()),
            id: 0,
            expect: Expect::Serves,
        }
    }

    pub(super) fn client(&self) -> Client {
        Client::with_timeout(&self.server.endpoint(), REQUEST_TIMEOUT).unwrap()
    }

    pub(super) fn kill(&mut self) {
        if self.server.is_started() {
            self.server.kill().unwrap();
        }
    }

    /// Kills the member, and empties its data directory.
    pub(super) fn wipe(&mut self) {
        self.kill();
        if self.server.data_dir().exists() {
            std::fs::remove_dir_all(self.server.data_dir()).unwrap();
        }
    }

    /// Takes effect at the next start.
    pub(super) fn change_peer_address(&mut self) {
        let peer = format!("127.0.0.1:{}", free_port());
        let config = self.server.config().clone();
        self.server.set_config(MemberConfig { peer, ..config });
    }
}

pub(super) struct World {
    pub(super) random: StdRng,
    pub(super) machines: Vec<Machine>,
    /// Changes whenever the cluster is founded anew.
    pub(super) token: u32,
    pub(super) folder: TempDir,
    /// The keys that must not be lost. Each is written once.
    pub(super) acknowledged: Arc<Mutex<BTreeSet<String>>>,
    pub(super) longest_difference: Duration,
    election_timeouts: [u32; 3],
    steps: Vec<String>,
    writer: Option<JoinHandle<()>>,
}

impl Drop for World {
    fn drop(&mut self) {
        self.writer.iter().for_each(JoinHandle::abort);
    }
}

impl World {
    pub(super) fn new(seed: u64, election_timeouts: [u32; 3]) -> Self {
        let count = if seed % 3 == 2 { 5 } else { 3 };
        let machine = |number| Machine::new(&format!("m{number}"));
        Self {
            random: StdRng::seed_from_u64(seed),
            machines: (0..count).map(machine).collect(),
            token: 0,
            folder: tempfile::tempdir().unwrap(),
            acknowledged: Arc::default(),
            longest_difference: Duration::ZERO,
            election_timeouts,
            steps: Vec::new(),
            writer: None,
        }
    }

    pub(super) fn note(&mut self, step: String) {
        self.steps.push(step);
    }

    /// The steps so far, and each member's warnings.
    pub(super) fn story(&self) -> String {
        let mut story = self.steps.join("\n");
        for machine in &self.machines {
            let log = machine.server.log();
            let usual = [r#""level":"info""#, "Health check error"];
            let is_notable = |line: &&str| !usual.iter().any(|text| line.contains(text));
            let mut lines: Vec<&str> = log.lines().filter(is_notable).collect();
            // Each line begins with its time.
            lines.dedup_by_key(|line| line.split_once(r#""caller""#).map(|(_, rest)| rest));
            let last = lines[lines.len().saturating_sub(12)..].join("\n");
            write!(story, "\n-- {}:\n{last}", machine.server.config().name).unwrap();
        }
        story
    }

    /// Writes to all machines in turn, whether or not they should serve.
    pub(super) fn start_writes(&mut self) {
        let client = |machine: &Machine| {
            Client::with_timeout(&machine.server.endpoint(), WRITE_TIMEOUT).unwrap()
        };
        let clients: Vec<Client> = self.machines.iter().map(client).collect();
        let (acknowledged, prefix) = (Arc::clone(&self.acknowledged), self.steps.len());

        self.writer = Some(tokio::spawn(async move {
            for (number, client) in clients.iter().cycle().enumerate() {
                let key = format!("w/{prefix}/{number}");
                if put(client, &key).await {
                    acknowledged.lock().insert(key);
                }
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
        }));
    }

    pub(super) async fn stop_writes(&mut self) {
        if let Some(writer) = self.writer.take() {
            writer.abort();
            assert!(writer.await.unwrap_err().is_cancelled());
        }
    }

    /// Returns once a write through this member has been acknowledged.
    pub(super) async fn write_at(&mut self, index: usize) {
        let key = format!("a/{}", self.random.random::<u64>());
        let client = self.machines[index].client();
        let write = || async { Ok(put(&client, &key).await.then_some(())) };
        wait_for("a write", TIMEOUT, write).await.unwrap();
        self.acknowledged.lock().insert(key);
    }

    fn initial_cluster(&self) -> String {
        let configs = self.machines.iter().map(|machine| machine.server.config());
        let entries: Vec<String> = configs.map(MemberConfig::initial).collect();
        entries.join(",")
    }

    /// Starts a member with flags of its own, and does not wait for it.
    pub(super) fn start(&mut self, index: usize, joins: bool) {
        let flag = |millis| format!("--election-timeout={millis}");
        let election_timeouts = self.election_timeouts.map(flag);
        let choices: [&[&str]; 4] = [
            &election_timeouts.each_ref().map(String::as_str),
            &[
                "--storage-engine=redb",
                "--storage-engine=redb",
                "--storage-engine=sled",
            ],
            &["--leader-lease-reads=true", "--leader-lease-reads=false"],
            &[
                "--compaction-batch-limit=2",
                "--compaction-batch-limit=1000",
            ],
        ];
        let chosen = choices.map(|flags| *flags.choose(&mut self.random).unwrap());
        let state = if joins { "existing" } else { "new" };
        self.note(format!(
            "  start m{index} as {state} with {}",
            chosen.join(" ")
        ));

        let initial_cluster = Some(self.initial_cluster());
        let token = format!("--initial-cluster-token={}", self.token);
        let Machine {
            server,
            metrics_url,
            ..
        } = &mut self.machines[index];
        let metrics = format!("--listen-metrics-urls={metrics_url}");
        let fixed = [
            &token,
            &metrics,
            "--detailed-exit-status",
            "--strict-reconfig-check=false",
        ];
        server.set_flags(&[fixed, chosen].concat());
        server.set_config(MemberConfig {
            initial_cluster,
            joins,
            ..server.config().clone()
        });
        server.clear_environment();
        server.spawn().unwrap();
    }

    /// Starts a member as `new` or as `existing`.
    pub(super) fn start_either_way(&mut self, index: usize) {
        let joins = self.random.random();
        self.start(index, joins);
    }

    /// Fills a member's empty data directory from a snapshot, by a restore or an import.
    pub(super) fn restore(&mut self, index: usize, command: &[&str], snapshot: &Path) {
        let name = snapshot.file_name().unwrap().display();
        self.note(format!("  {} {name} on m{index}", command.join(" ")));

        let server = &self.machines[index].server;
        let flags = [
            snapshot.display().to_string(),
            format!("--name=m{index}"),
            format!("--data-dir={}", server.data_dir().display()),
            format!("--initial-cluster={}", self.initial_cluster()),
            format!("--initial-cluster-token={}", self.token),
            format!("--initial-advertise-peer-urls={}", server.peer_url()),
        ];
        run_tool(&[command, &flags.each_ref().map(String::as_str)].concat());
    }

    pub(super) fn save_snapshot(&self, index: usize, name: &str) -> PathBuf {
        let file = self.folder.path().join(name);
        let endpoint = format!(
            "--endpoints=http://{}",
            self.machines[index].server.endpoint()
        );
        run_tool(&["snapshot", "save", &endpoint, file.to_str().unwrap()]);
        file
    }

    /// Sends a request to one member after another, until one accepts it. `done` is part of the
    /// error which shows that an earlier attempt has taken effect.
    pub(super) async fn request<T, F>(&self, done: &str, send: impl Fn(Client) -> F)
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        let running = self
            .machines
            .iter()
            .filter(|machine| machine.server.is_started());
        let mut clients = running.map(Machine::client).cycle();
        let attempt = || {
            let call = send(clients.next().unwrap());
            async {
                match call.await {
                    Err(status) if !status.message().contains(done) => Err(status.into()),
                    _ => Ok(Some(())),
                }
            }
        };
        wait_for("an accepted request", TIMEOUT, attempt)
            .await
            .unwrap();
    }
}

async fn put(client: &Client, key: &str) -> bool {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        value: key.to_owned().into(),
        ..Default::default()
    };
    client.kv.clone().put(request).await.is_ok()
}
