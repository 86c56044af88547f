//! Runs a cluster of member processes on loopback, which are killed when the test ends.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use ballast_api::ballastpeerpb::peer_client::PeerClient;
use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::Client;
use ballast_testkit::http::get;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{ServerProcess, listen_flags};
use ballast_testkit::wait::{TIMEOUT, eventually, wait_for};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use rustix::process::Signal;
use tonic::Status;
use tonic::transport::Channel;

use crate::binary::ballast;

/// Longer than the server's default request timeout of 7 s, so that tests see the server's error.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// One member, running or not.
pub(crate) struct Member {
    pub(crate) name: String,
    client_port: u16,
    peer_port: u16,
    peer_scheme: &'static str,
    /// The socket file of a `unix://` peer URL.
    socket: PathBuf,
    dir: PathBuf,
    /// The latest run, which may have exited.
    process: Option<ServerProcess>,
}

/// The members, and the settings for those that start next.
pub(crate) struct Cluster {
    pub(crate) members: Vec<Member>,
    flags: Vec<String>,
    /// The value of `BALLAST_PRETEND_VERSION`.
    version: Option<String>,
    token: String,
    folder: tempfile::TempDir,
    /// Peers connect over Unix sockets.
    sockets: bool,
    /// Counts removed members too, so that names are never reused.
    members_created: usize,
}

impl Member {
    pub(crate) fn peer_url(&self) -> String {
        match self.peer_scheme {
            "unix" | "unixs" => format!("{}://{}", self.peer_scheme, self.socket.display()),
            scheme => format!("{scheme}://127.0.0.1:{}", self.peer_port),
        }
    }

    pub(crate) fn client_url(&self) -> String {
        local_url(self.client_port)
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.dir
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

    /// The body of `/metrics`.
    pub(crate) async fn metrics(&self) -> String {
        let (_, text) = get(&format!("{}/metrics", self.client_url()))
            .await
            .unwrap();
        text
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

    pub(crate) fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    pub(crate) fn kill(&mut self) {
        self.process.as_mut().unwrap().kill().unwrap();
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.process.as_ref().unwrap().signal(signal).unwrap();
    }

    /// Returns once all threads have stopped.
    pub(crate) fn pause(&self) {
        self.process.as_ref().unwrap().pause().unwrap();
    }

    pub(crate) fn resume(&self) {
        self.signal(Signal::CONT);
    }

    pub(crate) async fn wait_exit(&mut self) -> ExitStatus {
        let process = self.process.as_mut().unwrap();
        process.wait_exit(TIMEOUT).await.unwrap()
    }

    /// The output since the last start.
    pub(crate) fn log(&self) -> String {
        self.process
            .as_ref()
            .map(ServerProcess::log)
            .unwrap_or_default()
    }

    pub(crate) async fn wait_for_log(&mut self, text: &str) {
        let process = self.process.as_mut().unwrap();
        process.wait_for_log(text).await.unwrap();
    }

    /// Runs `ballast check` on a stopped member, and returns the exit code and the output.
    pub(crate) fn check(&self) -> (Option<i32>, String) {
        let output = ballast().arg("check").arg(&self.dir).output().unwrap();
        let printed = [output.stdout, output.stderr].concat();
        (
            output.status.code(),
            String::from_utf8_lossy(&printed).into_owned(),
        )
    }

    /// Switches to an empty data directory, as if the disk had been replaced.
    pub(crate) fn lose_data(&mut self) {
        self.dir.set_extension("new");
    }
}

impl Cluster {
    /// Configures `count` initial members without starting them.
    pub(crate) fn prepare(count: usize, flags: &[&str]) -> Self {
        Self::prepare_at(count, flags, false)
    }

    fn prepare_at(count: usize, flags: &[&str], sockets: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut cluster = Self {
            members: Vec::new(),
            version: None,
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            token: folder.path().display().to_string(),
            folder,
            sockets,
            members_created: 0,
        };
        for _ in 0..count {
            cluster.add_member();
        }
        cluster
    }

    /// Starts a new cluster and waits until every member serves.
    pub(crate) async fn start(count: usize, flags: &[&str]) -> Self {
        Self::prepare(count, flags).start_all().await
    }

    /// Like [`Self::start`], with Unix sockets as peer URLs.
    pub(crate) async fn start_on_sockets(count: usize, flags: &[&str]) -> Self {
        Self::prepare_at(count, flags, true).start_all().await
    }

    async fn start_all(mut self) -> Self {
        for index in 0..self.members.len() {
            self.run(index, "new");
        }
        self.ready().await;
        self
    }

    /// Waits until every member answers a linearizable read.
    pub(crate) async fn ready(&self) {
        for member in &self.members {
            let read = || async { Ok(Some(member.client().check_health().await?)) };
            if let Err(error) = wait_for("a linearizable read", TIMEOUT, read).await {
                let logs = self.members.iter().map(|member| {
                    let (name, log) = (&member.name, member.log());
                    format!("== {name}\n{log}\n")
                });
                panic!(
                    "{} is not ready: {error:#}\n{}",
                    member.name,
                    logs.collect::<String>()
                );
            }
        }
    }

    /// Allocates ports and a directory for one more member, and returns its index.
    pub(crate) fn add_member(&mut self) -> usize {
        let index = self.members.len();
        self.members_created += 1;
        let name = format!("m{}", self.members_created);
        self.members.push(Member {
            dir: self.folder.path().join(&name),
            socket: self.folder.path().join(format!("{name}.sock")),
            name,
            client_port: free_port(),
            peer_port: free_port(),
            peer_scheme: self.peer_scheme(),
            process: None,
        });
        index
    }

    /// Peers use TLS if the flags give them certificates.
    fn peer_scheme(&self) -> &'static str {
        let tls = ["--peer-cert-file", "--peer-auto-tls"];
        let secure = |flag: &String| tls.iter().any(|name| flag.starts_with(name));
        match (self.sockets, self.flags.iter().any(secure)) {
            (false, false) => "http",
            (false, true) => "https",
            (true, false) => "unix",
            (true, true) => "unixs",
        }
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
        let all: Vec<String> = self
            .members
            .iter()
            .map(|member| format!("{}={}", member.name, member.peer_url()))
            .collect();
        let initial_cluster = all.join(",");
        let member = &mut self.members[index];
        if let Some(previous) = &mut member.process {
            assert!(
                previous.try_wait().unwrap().is_some(),
                "{} is already running",
                member.name
            );
        }
        let client = member.client_url();
        let peer = member.peer_url();
        let mut command = ballast();
        command
            .envs(
                self.version
                    .iter()
                    .map(|version| ("BALLAST_PRETEND_VERSION", version)),
            )
            .arg(format!("--name={}", member.name))
            .arg(format!("--data-dir={}", member.dir.display()))
            .args(listen_flags(&client, &peer))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster={initial_cluster}"))
            .arg(format!("--initial-cluster-state={state}"))
            .arg(format!("--initial-cluster-token={}", self.token))
            .args(&self.flags)
            .args(flags);
        member.process = Some(ServerProcess::spawn(&mut command).unwrap());
    }

    /// Adds a learner, starts it, and makes it a voter.
    pub(crate) async fn grow(&mut self) -> usize {
        let index = self.add_member();
        let request = pb::MemberAddRequest {
            peer_ur_ls: vec![self.members[index].peer_url()],
            is_learner: true,
        };
        let id = eventually("a learner", || async {
            // An attempt that timed out may have taken effect, so the list decides.
            let mut cluster = self.members[0].cluster();
            let _ = cluster.member_add(request.clone()).await;
            let all = pb::MemberListRequest { linearizable: true };
            let listed = cluster.member_list(all).await.ok()?.into_inner().members;
            let added = listed.iter().find(|m| m.peer_ur_ls == request.peer_ur_ls);
            added.map(|member| member.id)
        })
        .await;
        self.run(index, "existing");
        let request = pb::MemberPromoteRequest { id };
        eventually("a promotion", || async {
            let promoted = self.members[0].cluster().member_promote(request).await;
            // An attempt that timed out may have taken effect.
            let is_voter = |status: Status| status.message() == Error::MemberNotLearner.text();
            promoted.err().is_none_or(is_voter).then_some(())
        })
        .await;
        index
    }

    /// Waits for a member that reports itself as leader, and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        eventually("a leader", || async {
            for (index, member) in self.members.iter().enumerate() {
                let Ok(status) = member.status().await else {
                    continue;
                };
                if status.leader == status.header.unwrap().member_id {
                    return Some(index);
                }
            }
            None
        })
        .await
    }

    pub(crate) async fn wait_for_equal_hashes(&self) {
        eventually("equal hashes", || async {
            let mut first = None;
            for member in &self.members {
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
