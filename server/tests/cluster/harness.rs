//! Runs the testkit's cluster on the binary that cargo built, with calls that panic on failure.
//!
//! Promises: after [`Cluster::start`], member 0 leads, and a busy machine causes no election. A
//! test that waits for an election, or for a request to time out, passes [`QUICK_ELECTIONS`].

use std::assert_matches;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use ballast_api::ballastpeerpb::peer_client::PeerClient;
use ballast_api::{ballastpeerpb as peerpb, etcdserverpb as pb};
use ballast_testkit::client::{Client, peer_request};
pub(crate) use ballast_testkit::data::copy_dir;
use ballast_testkit::http::get;
use ballast_testkit::members::{Members, Setup};
pub(crate) use ballast_testkit::process::SERVES_PEERS;
use ballast_testkit::server::{MemberConfig, Server};
use ballast_testkit::wait::{TIMEOUT, eventually};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use rustix::process::Signal;
use tonic::Status;
use tonic::transport::Channel;

use crate::binary::ballast;

/// The server's default. With it, the leader may change at any time on a busy machine, so a test
/// must expect that any single request fails.
pub(crate) const QUICK_ELECTIONS: &str = "--election-timeout=1000";
/// The default of [`Cluster::start`].
const STEADY_LEADER: &str = "--election-timeout=5000";
/// Longer than the server's 15 s under [`STEADY_LEADER`], so that tests see the server's error.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Each founder starts with a vote for itself in this term.
const FOUNDING_TERM: u64 = 1;

/// One member, running or not.
pub(crate) struct Member {
    pub(crate) name: String,
    server: Server<PathBuf>,
}

impl Deref for Member {
    type Target = Server<PathBuf>;

    fn deref(&self) -> &Self::Target {
        &self.server
    }
}

impl DerefMut for Member {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.server
    }
}

/// Members on loopback or on Unix sockets, whose peer URLs have this scheme.
pub(crate) struct Local(&'static str);

impl Setup for Local {
    type Program = PathBuf;
    type Member = Member;

    fn prepare(&self, _: u8, mut config: MemberConfig) -> anyhow::Result<Member> {
        let (program, name) = (PathBuf::from(ballast().get_program()), config.name.clone());
        config.peer_scheme = self.0;
        let mut server = Server::prepare_at(&program, &[], config.clone())?;
        if self.0.starts_with("unix") {
            config.peer = server.folder().join("peer.sock").display().to_string();
            server.set_config(config);
        }
        Ok(Member { name, server })
    }
}

/// The members, and the settings for those that start next.
pub(crate) struct Cluster {
    pub(crate) members: Members<Local>,
    flags: Vec<String>,
    /// The value of `BALLAST_PRETEND_VERSION`.
    version: Option<String>,
    token: String,
}

impl Member {
    pub(crate) fn client_url(&self) -> String {
        format!("http://{}", self.endpoint())
    }

    fn client(&self) -> Client {
        Client::with_timeout(&self.client_url(), REQUEST_TIMEOUT).unwrap()
    }

    /// A client of the peer protocol.
    pub(crate) fn peer(&self) -> PeerClient<Channel> {
        PeerClient::new(Client::at(&self.peer_url()).unwrap().channel)
    }

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        self.client().kv
    }

    pub(crate) fn lease(&self) -> LeaseClient<Channel> {
        self.client().lease
    }

    pub(crate) fn cluster(&self) -> ClusterClient<Channel> {
        self.client().cluster
    }

    pub(crate) fn maintenance(&self) -> MaintenanceClient<Channel> {
        self.client().maintenance
    }

    pub(crate) async fn put(&self, key: &str, value: &str) -> Result<i64, Status> {
        let request = pb::PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        let response = self.kv().put(request).await?.into_inner();
        Ok(response.header.unwrap().revision)
    }

    /// Returns when the history before `revision` is deleted. That work has a low priority, so on a
    /// busy machine it can take longer than any other request.
    pub(crate) async fn compact(&self, revision: i64) {
        let mut client = Client::with_timeout(&self.client_url(), TIMEOUT).unwrap();
        let physical = true;
        let request = pb::CompactionRequest { revision, physical };
        client.kv.compact(request).await.unwrap();
    }

    async fn read(&self, key: &str, serializable: bool) -> Result<Option<String>, Status> {
        let request = pb::RangeRequest {
            key: key.to_owned().into(),
            serializable,
            ..Default::default()
        };
        let response = self.kv().range(request).await?.into_inner();
        let text =
            |kv: &ballast_api::mvccpb::KeyValue| String::from_utf8_lossy(&kv.value).into_owned();
        Ok(response.kvs.first().map(text))
    }

    pub(crate) async fn get(&self, key: &str) -> Result<Option<String>, Status> {
        self.read(key, false).await
    }

    pub(crate) async fn get_serializable(&self, key: &str) -> Result<Option<String>, Status> {
        self.read(key, true).await
    }

    pub(crate) async fn status(&self) -> Result<pb::StatusResponse, Status> {
        self.client().status().await
    }

    pub(crate) async fn id(&self) -> u64 {
        let status = eventually("status", || async { self.status().await.ok() }).await;
        status.header.unwrap().member_id
    }

    /// Reads an id from the log, for a member that is paused or does not serve yet.
    pub(crate) fn logged_id(&self, field: &str) -> u64 {
        let log = self.log();
        let (_, id) = log.split_once(&format!(r#""{field}":""#)).unwrap();
        u64::from_str_radix(id.split('"').next().unwrap(), 16).unwrap()
    }

    /// The body of `/metrics`.
    pub(crate) async fn metrics(&self) -> String {
        let (_, text) = get(&format!("{}/metrics", self.client_url()))
            .await
            .unwrap();
        text
    }

    /// The status code and the body of a page on the client port.
    pub(crate) async fn page(&self, path: &str) -> (u16, String) {
        get(&format!("{}{path}", self.client_url())).await.unwrap()
    }

    /// The member's `HashKV`, and its current revision.
    pub(crate) async fn hash(&self) -> Option<(u32, i64)> {
        let request = pb::HashKvRequest { revision: 0 };
        let hash = self.maintenance().hash_kv(request).await.ok()?.into_inner();
        Some((hash.hash, hash.header?.revision))
    }

    /// Retries a put until it succeeds.
    pub(crate) async fn put_eventually(&self, key: &str, value: &str) {
        eventually("a write", || async { self.put(key, value).await.ok() }).await;
    }

    /// Returns the first answer to a linearizable read. Only a read that fails is repeated.
    pub(crate) async fn get_eventually(&self, key: &str) -> Option<String> {
        eventually("a read", || async { self.get(key).await.ok() }).await
    }

    pub(crate) fn pid(&self) -> u32 {
        self.server.pid().unwrap()
    }

    /// Does nothing if the member is down.
    pub(crate) fn kill(&mut self) {
        if self.is_started() {
            self.server.kill().unwrap();
        }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.server.signal(signal).unwrap();
    }

    pub(crate) fn pause(&self) {
        self.server.pause().unwrap();
    }

    pub(crate) fn resume(&self) {
        self.server.resume().unwrap();
    }

    pub(crate) async fn wait_exit(&mut self) -> ExitStatus {
        self.server.wait_exit(TIMEOUT).await.unwrap()
    }

    /// The output since the last start.
    pub(crate) fn log(&self) -> String {
        self.latest_log()
    }

    pub(crate) async fn wait_for_log(&mut self, text: &str) {
        self.server.wait_for_log(text).await.unwrap();
    }

    /// Runs `ballast check` on a stopped member, and returns the exit code and the output.
    pub(crate) fn check(&self) -> (Option<i32>, String) {
        let output = ballast()
            .arg("check")
            .arg(self.data_dir())
            .output()
            .unwrap();
        let printed = [output.stdout, output.stderr].concat();
        (
            output.status.code(),
            String::from_utf8_lossy(&printed).into_owned(),
        )
    }

    /// Copies the data directory of a stopped or paused member.
    pub(crate) fn copy_data(&self, to: &Path) {
        copy_dir(&self.data_dir(), to);
    }

    /// Deletes a folder of the member. The member is paused meanwhile, because a file that it
    /// creates, as it does in each new term, would make the deletion fail.
    pub(crate) fn delete_while_running(&self, folder: &Path) {
        self.pause();
        std::fs::remove_dir_all(folder).unwrap();
        self.resume();
    }

    /// Switches to an empty data directory, as if the disk had been replaced.
    pub(crate) fn lose_data(&mut self) {
        self.server
            .set_data_dir(self.data_dir().with_extension("new"));
    }
}

/// Runs one of the program's commands, and returns whether it succeeded and all that it printed.
pub(crate) fn tool(arguments: &[&str]) -> (bool, String) {
    let output = ballast().args(arguments).output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed).into_owned();
    (output.status.success(), printed)
}

/// Like [`tool`], for a command that must succeed.
#[track_caller]
pub(crate) fn run_tool(arguments: &[&str]) -> String {
    let (has_succeeded, printed) = tool(arguments);
    assert!(has_succeeded, "{arguments:?}: {printed}");
    printed
}

impl Cluster {
    /// Creates a member's data directory by a command such as `restore --from FILE`, with the list
    /// of all members.
    pub(crate) fn create_data(&self, index: usize, command: &[&str]) {
        let member = &self.members[index];
        let flags = [
            format!("--name={}", member.name),
            format!("--data-dir={}", member.data_dir().display()),
            format!("--initial-cluster={}", self.members.initial_cluster()),
            format!("--initial-cluster-token={}", self.token),
            format!("--initial-advertise-peer-urls={}", member.peer_url()),
        ];
        run_tool(&[command, &flags.each_ref().map(String::as_str)].concat());
    }

    /// What `ballast doctor` prints about these members, if it finds a problem.
    pub(crate) fn problems(&self, indexes: &[usize]) -> Option<String> {
        let urls: Vec<_> = indexes
            .iter()
            .map(|&index| self.members[index].client_url())
            .collect();
        let (is_sound, printed) = tool(&["doctor", "--endpoints", &urls.join(",")]);
        (!is_sound).then_some(printed)
    }

    /// Configures `count` initial members without starting them. A test that starts them one by
    /// one stages their first election, so they have [`QUICK_ELECTIONS`] by default.
    pub(crate) fn prepare(count: usize, flags: &[&str]) -> Self {
        Self::prepare_at(count, flags, false)
    }

    fn prepare_at(count: usize, flags: &[&str], sockets: bool) -> Self {
        // Peers use TLS if the flags give them certificates.
        let tls = ["--peer-cert-file", "--peer-auto-tls"];
        let secure = |flag: &&str| tls.iter().any(|name| flag.starts_with(name));
        let scheme = match (sockets, flags.iter().any(secure)) {
            (false, false) => "http",
            (false, true) => "https",
            (true, false) => "unix",
            (true, true) => "unixs",
        };
        let members = Members::prepare(Local(scheme), count).unwrap();
        Self {
            version: None,
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            token: members[0].folder().display().to_string(),
            members,
        }
    }

    /// Starts a new cluster and waits until every member serves.
    pub(crate) async fn start(count: usize, flags: &[&str]) -> Self {
        Self::prepare(count, flags).start_all().await
    }

    /// Like [`Self::start`], with Unix sockets as peer URLs.
    pub(crate) async fn start_on_sockets(count: usize, flags: &[&str]) -> Self {
        Self::prepare_at(count, flags, true).start_all().await
    }

    /// The second half of [`Self::start`], for a test that has more to prepare.
    pub(crate) async fn start_all(mut self) -> Self {
        // Of two equal flags, the server takes the later.
        self.flags.insert(0, STEADY_LEADER.to_owned());
        for index in 0..self.members.len() {
            self.run(index, "new");
        }

        let has_quick_elections = self.flags.iter().any(|flag| flag == QUICK_ELECTIONS);
        if self.members.len() > 1 && !has_quick_elections {
            self.prompt_first_election().await;
            self.make_leader(0).await;
        }
        self.ready().await;
        self
    }

    /// Spares a new cluster the wait for its first election, which grows with the election timeout.
    /// Member 0 gets the message with which a leader hands over, and so stands at once. The member
    /// ignores the message if an election has already begun.
    async fn prompt_first_election(&mut self) {
        for member in &mut self.members.all {
            member.wait_for_log(SERVES_PEERS).await;
        }
        let first = &self.members[0];
        if first.config().peer_scheme != "http" {
            return;
        }

        let receiver = pb::ResponseHeader {
            cluster_id: first.logged_id("cluster-id"),
            member_id: first.logged_id("local-member-id"),
            ..Default::default()
        };
        let initial_vote = peerpb::Vote {
            term: FOUNDING_TERM,
            voted_for: receiver.member_id,
            committed: false,
        };
        let transfer = peerpb::TransferLeaderRequest {
            from: Some(initial_vote),
            to: receiver.member_id,
            last: None,
        };

        let sender = self.members[1].logged_id("local-member-id");
        let request = peer_request(transfer, sender, &receiver);
        first.peer().transfer_leader(request).await.unwrap();
    }

    /// Waits until all members agree on the leader and answer a linearizable read.
    pub(crate) async fn ready(&mut self) {
        self.members.wait_healthy(TIMEOUT).await.unwrap();
    }

    /// Allocates ports and a directory for one more member, and returns its index.
    pub(crate) fn add_member(&mut self) -> usize {
        self.members.configure_member().unwrap()
    }

    /// Members that start from now on report this version instead of the build's.
    pub(crate) fn set_version(&mut self, version: Option<&str>) {
        self.version = version.map(str::to_owned);
    }

    /// Applies to members that start from now on.
    pub(crate) fn add_flag(&mut self, flag: &str) {
        self.flags.push(flag.to_owned());
    }

    pub(crate) fn drop_flag(&mut self, flag: &str) {
        self.flags.retain(|other| other != flag);
    }

    /// Sends SIGTERM to a member and waits for its exit.
    pub(crate) async fn stop(&mut self, index: usize) {
        self.members[index].signal(Signal::TERM);
        self.members[index].wait_exit().await;
    }

    pub(crate) fn token(&self) -> &str {
        &self.token
    }

    pub(crate) fn set_token(&mut self, token: &str) {
        token.clone_into(&mut self.token);
    }

    /// Starts a member with `state` as its `--initial-cluster-state`, and does not wait for it.
    pub(crate) fn run(&mut self, index: usize, state: &str) {
        self.run_with(index, state, &[]);
    }

    /// Like [`Self::run`], with flags that override the usual ones.
    pub(crate) fn run_with(&mut self, index: usize, state: &str, flags: &[String]) {
        assert_matches!(state, "new" | "existing", "{state}");
        let config = MemberConfig {
            initial_cluster: Some(self.members.initial_cluster()),
            joins: state == "existing",
            ..self.members[index].config().clone()
        };
        let token = format!("--initial-cluster-token={}", self.token);
        let flags = [&token].into_iter().chain(&self.flags).chain(flags);
        let member = &mut self.members[index];
        member.set_config(config);
        member.set_flags(&flags.map(String::as_str).collect::<Vec<_>>());
        member.clear_environment();
        if let Some(version) = &self.version {
            member.set_environment("BALLAST_PRETEND_VERSION", version);
        }
        member.spawn().unwrap();
    }

    /// Adds a learner, starts it, and makes it a voter.
    pub(crate) async fn grow(&mut self) -> usize {
        let index = self.members.add_unstarted(true).await.unwrap();
        self.run(index, "existing");
        self.members.promote(index).await.unwrap();
        index
    }

    pub(crate) async fn leader(&self) -> usize {
        self.members.leader().await.unwrap()
    }

    pub(crate) async fn make_leader(&self, index: usize) {
        self.members.make_leader(index).await.unwrap();
    }

    pub(crate) async fn wait_for_equal_hashes(&self) {
        eventually("equal hashes", || async {
            let mut first = None;
            for member in &self.members.all {
                let hash = member.hash().await?;
                if *first.get_or_insert(hash) != hash {
                    return None;
                }
            }
            Some(())
        })
        .await;
    }
}

#[tokio::test]
async fn the_first_member_wins_the_first_election() {
    let cluster = Cluster::start(3, &["--election-timeout=50000"]).await;
    let first = &cluster.members[0];
    let status = first.status().await.unwrap();
    assert_eq!(
        (status.leader, status.raft_term),
        (first.id().await, FOUNDING_TERM + 1)
    );
}
