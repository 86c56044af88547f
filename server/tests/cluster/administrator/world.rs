//! The machines of one history, the client that writes to them, and their disks and backups.

use std::collections::BTreeSet;
use std::fmt::{Display, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::Client;
use ballast_testkit::data::copy_dir;
use ballast_testkit::deployment::Deployment;
use ballast_testkit::server::MemberConfig;
use ballast_testkit::wait::{eventually, now, wait_for};
use futures::future::join_all;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;

use super::lab::{self, Server, run_tool};
use super::oracle::{Answer, Expect};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// With these flags, the log is purged as in a store that has run for hours.
const SHORT_LOG: [&str; 2] = ["--snapshot-count=20", "--snapshot-catchup-entries=5"];
/// Enough writes to have a short log purged.
pub(super) const MANY_WRITES: usize = 30;

/// The times that histories can rely on.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    /// Each start of a member draws one of these, in milliseconds.
    pub(super) election_timeouts: [u32; 3],
    /// For how long answers may differ, or an untouched majority may give none.
    pub(super) trouble_max: Duration,
    /// Ends a step that hangs.
    pub(super) patience: Duration,
}

/// The promise for a machine that is not overloaded.
pub(super) const IDLE_MACHINE: Pace = Pace {
    election_timeouts: [500, 1000, 1500],
    trouble_max: Duration::from_secs(10),
    patience: Duration::from_mins(1),
};

/// What clients know a store, a backup or a disk to hold at the least.
#[derive(Clone, Debug, Default)]
pub(super) struct Data {
    /// Each key is written once.
    pub(super) keys: BTreeSet<String>,
    pub(super) revision: i64,
}

impl Data {
    fn record(&mut self, key: String, revision: i64) {
        self.keys.insert(key);
        self.revision = self.revision.max(revision);
    }
}

#[derive(Clone)]
pub(super) struct Backup {
    pub(super) file: PathBuf,
    pub(super) data: Data,
}

pub(super) struct Machine {
    pub(super) server: Server,
    pub(super) metrics_url: String,
    /// The member's ID, once it has served.
    pub(super) id: u64,
    pub(super) expect: Expect,
    /// The length of the member's output when it was found to serve, unless it was ended since.
    pub(super) untouched_since: Option<usize>,
    /// What the member holds, if that is not the store's data.
    pub(super) own_data: Option<Data>,
    /// Flags of a recovery, which stay in the settings until the directory is emptied.
    pub(super) left_flags: Vec<String>,
    /// Whether the machine belongs into `--initial-cluster`.
    pub(super) is_listed: bool,
}

impl Machine {
    fn new(name: &str) -> Self {
        let server = lab::server(name);
        Self {
            metrics_url: format!("http://{}", lab::free_address(&server)),
            server,
            id: 0,
            expect: Expect::Serves,
            untouched_since: None,
            own_data: None,
            left_flags: Vec::new(),
            is_listed: true,
        }
    }

    pub(super) fn client(&self) -> Client {
        lab::client(&self.server, REQUEST_TIMEOUT)
    }

    pub(super) fn client_url(&self) -> String {
        format!("http://{}", self.server.endpoint())
    }

    /// Reads all keys. The member has then applied each acknowledged write, and has it on its disk.
    pub(super) async fn read(&self) -> Data {
        let client = self.client();
        let answer = eventually("an answer", || Answer::of(&client)).await;
        lab::wait_for_disk(&self.server).await;
        Data {
            keys: answer.keys(),
            revision: answer.revision,
        }
    }

    /// Copies the member's directory as a snapshot of its machine would.
    pub(super) fn copy_disk(&self, name: &str) -> PathBuf {
        let copy = self.server.folder().join(name);
        if self.server.is_started() {
            self.server.pause().unwrap();
        }
        copy_dir(&self.server.data_dir(), &copy);
        self.server.resume().unwrap();
        copy
    }

    /// Kills the member, and replaces its directory.
    pub(super) fn put_disk(&mut self, copy: &Path) {
        self.kill();
        copy_dir(copy, &self.server.data_dir());
    }

    /// Ends the member in order, so that its database holds all that it has applied.
    pub(super) async fn stop(&mut self) {
        self.untouched_since = None;
        self.server.stop().await.unwrap();
    }

    pub(super) fn kill(&mut self) {
        self.untouched_since = None;
        if self.server.is_started() {
            self.server.kill().unwrap();
        }
    }

    /// Kills the member, and empties its data directory.
    pub(super) fn wipe(&mut self) {
        self.kill();
        self.own_data = None;
        self.left_flags.clear();
        if self.server.data_dir().exists() {
            std::fs::remove_dir_all(self.server.data_dir()).unwrap();
        }
    }

    /// Takes effect at the next start.
    pub(super) fn change_peer_address(&mut self) {
        let peer = lab::free_address(&self.server);
        let config = self.server.config().clone();
        self.server.set_config(MemberConfig { peer, ..config });
    }
}

pub(super) struct World {
    pub(super) seed: u64,
    pub(super) deployment: Deployment,
    pub(super) random: StdRng,
    pub(super) machines: Vec<Machine>,
    /// Changes whenever the cluster is founded anew.
    pub(super) token: u32,
    /// What must not be lost.
    pub(super) acknowledged: Arc<Mutex<Data>>,
    /// For how long answers differed, or an untouched majority gave none.
    pub(super) longest_trouble: Duration,
    pub(super) pace: Pace,
    /// Whether any member was given other data than the store's.
    pub(super) have_differed: bool,
    has_short_log: bool,
    began: Instant,
    steps: Vec<String>,
    writer: Option<JoinHandle<()>>,
}

impl Drop for World {
    fn drop(&mut self) {
        self.writer.iter().for_each(JoinHandle::abort);
    }
}

impl World {
    pub(super) fn new(seed: u64, pace: Pace) -> Self {
        // Five members cost three times as much as three.
        let count = if seed.is_multiple_of(5) { 5 } else { 3 };
        let machine = |number| Machine::new(&format!("m{number}"));
        Self {
            seed,
            deployment: Deployment::of_seed(seed),
            random: StdRng::seed_from_u64(seed),
            machines: (0..count).map(machine).collect(),
            token: 0,
            acknowledged: Arc::default(),
            longest_trouble: Duration::ZERO,
            pace,
            have_differed: false,
            has_short_log: seed % 2 == 1,
            began: now(),
            steps: Vec::new(),
            writer: None,
        }
    }

    pub(super) fn note(&mut self, step: impl Display) {
        let seconds = (now() - self.began).as_secs_f32();
        self.steps.push(format!("{seconds:5.1} s  {step}"));
    }

    pub(super) fn majority(&self) -> usize {
        self.machines.len() / 2 + 1
    }

    pub(super) fn shuffled(&mut self) -> Vec<usize> {
        let mut indexes: Vec<usize> = (0..self.machines.len()).collect();
        indexes.shuffle(&mut self.random);
        indexes
    }

    pub(super) fn expect_of_all(&mut self, expect: Expect) {
        for machine in &mut self.machines {
            machine.expect = expect;
        }
    }

    /// Records that a member holds other data than the store.
    pub(super) fn set_apart(&mut self, index: usize, data: Data) {
        self.machines[index].own_data = Some(data);
        self.have_differed = true;
    }

    pub(super) fn kill_all(&mut self) {
        self.machines.iter_mut().for_each(Machine::kill);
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
        let client = |machine: &Machine| lab::client(&machine.server, WRITE_TIMEOUT);
        let clients: Vec<Client> = self.machines.iter().map(client).collect();
        let (acknowledged, prefix) = (Arc::clone(&self.acknowledged), self.steps.len());

        self.writer = Some(tokio::spawn(async move {
            for (number, client) in clients.iter().cycle().enumerate() {
                let key = format!("w/{prefix}/{number}");
                if let Some(revision) = put(client, &key).await {
                    acknowledged.lock().record(key, revision);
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

    /// Gives up each write that `data` lacks. The members that took those writes must be down.
    pub(super) async fn go_back_to(&mut self, data: Data) {
        self.stop_writes().await;
        self.note(format!("  go back to {} keys", data.keys.len()));
        *self.acknowledged.lock() = data;
        self.start_writes();
    }

    /// Returns once `count` writes through this member have been acknowledged.
    pub(super) async fn write_at(&mut self, index: usize, count: usize) {
        let (client, prefix) = (self.machines[index].client(), self.random.random::<u64>());
        let what = format!("a write at m{index}");
        let write = async |number| {
            let key = format!("a/{prefix}/{number}");
            let attempt = || async { Ok(put(&client, &key).await) };
            let revision = wait_for(&what, self.pace.patience, attempt).await.unwrap();
            self.acknowledged.lock().record(key, revision);
        };

        // Only the first write polls a member that does not serve yet.
        write(0).await;
        join_all((1..count).map(write)).await;
    }

    fn initial_cluster(&self) -> String {
        let listed = self.machines.iter().filter(|machine| machine.is_listed);
        let configs = listed.map(|machine| machine.server.config());
        let entries: Vec<String> = configs.map(MemberConfig::initial).collect();
        entries.join(",")
    }

    /// Starts a member with flags of its own, and does not wait for it.
    pub(super) fn start(&mut self, index: usize, joins: bool) {
        let flag = |millis| format!("--election-timeout={millis}");
        let election_timeouts = self.pace.election_timeouts.map(flag);
        let choices: [&[&str]; 4] = [
            &election_timeouts.each_ref().map(String::as_str),
            &[
                "--storage-engine=redb",
                "--storage-engine=redb",
                lab::OTHER_ENGINE,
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
            left_flags,
            ..
        } = &mut self.machines[index];
        let metrics = format!("--listen-metrics-urls={metrics_url}");
        let fixed = [
            &token,
            &metrics,
            "--detailed-exit-status",
            "--strict-reconfig-check=false",
        ];
        let deployed = self.deployment.flags();
        let mut flags: Vec<&str> = deployed.iter().map(String::as_str).collect();
        flags.extend([fixed, chosen].concat());
        if self.has_short_log {
            flags.extend(SHORT_LOG);
        }
        flags.extend(left_flags.iter().map(String::as_str));

        server.set_flags(&flags);
        server.set_config(MemberConfig {
            initial_cluster,
            joins,
            ..server.config().clone()
        });
        server.spawn().unwrap();
    }

    /// Starts a member as `new` or as `existing`.
    pub(super) fn start_either_way(&mut self, index: usize) {
        let joins = self.random.random();
        self.start(index, joins);
    }

    pub(super) fn start_all(&mut self) {
        for index in self.shuffled() {
            self.start_either_way(index);
        }
    }

    /// Starts a majority, which takes writes and then counts as untouched. The others come late.
    pub(super) async fn start_majority_first(&mut self, order: &[usize], writes: usize) {
        let (majority, late) = order.split_at(self.majority());
        for &index in majority {
            self.start_either_way(index);
        }
        self.write_at(majority[0], writes).await;
        for &index in majority {
            self.machines[index].read().await;
            self.machines[index].must_keep_serving();
        }

        for &index in late {
            self.start_either_way(index);
        }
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
        let server = &self.machines[index].server;
        let file = server.folder().join(name);
        lab::save_snapshot(server, &file);
        file
    }

    pub(super) async fn back_up(&self, index: usize, name: &str) -> Backup {
        let data = self.machines[index].read().await;
        Backup {
            file: self.save_snapshot(index, name),
            data,
        }
    }
}

/// Returns the revision of the write, if it was acknowledged.
async fn put(client: &Client, key: &str) -> Option<i64> {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        value: key.to_owned().into(),
        ..Default::default()
    };
    let response = client.kv.clone().put(request).await.ok()?;
    Some(response.into_inner().header?.revision)
}
