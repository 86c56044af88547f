//! Runs the server and its offline commands on a data directory that exists already.

use std::path::Path;

use ballast_api::ballastpeerpb::MembersRequest;
use ballast_api::ballastpeerpb::peer_client::PeerClient;
use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::Client;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{READY, ServerProcess, listen_flags};
use ballast_testkit::wait::TIMEOUT;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;

use crate::binary::ballast;

/// A server's process, killed when dropped.
pub(crate) struct Member {
    process: ServerProcess,
    port: u16,
    pub(crate) peer_port: u16,
}

impl Member {
    /// The member has the name of its directory.
    pub(crate) fn spawn(dir: &Path, flags: &[&str]) -> Self {
        let (port, peer_port) = (free_port(), free_port());
        let mut command = ballast();
        command
            .arg("--name")
            .arg(dir.file_name().unwrap())
            .arg("--data-dir")
            .arg(dir)
            .args(listen_flags(&local_url(port), &local_url(peer_port)))
            .args(flags);
        Self {
            process: ServerProcess::spawn(&mut command).unwrap(),
            port,
            peer_port,
        }
    }

    pub(crate) async fn start(dir: &Path, flags: &[&str]) -> Self {
        let mut member = Self::spawn(dir, flags);
        member.ready().await;
        member
    }

    pub(crate) async fn ready(&mut self) {
        self.wait_for_log(READY).await;
    }

    pub(crate) async fn wait_for_log(&mut self, text: &str) {
        self.process.wait_for_log(text).await.unwrap();
    }

    /// Asserts that the process exits with code 1 and has logged all of `words`.
    pub(crate) async fn assert_fails_with(self, words: &[&str]) {
        self.assert_exits_with(1, words).await;
    }

    pub(crate) async fn assert_exits_with(mut self, code: u8, words: &[&str]) {
        let status = self.process.wait_exit(TIMEOUT).await.unwrap();
        let log = self.log();
        assert_eq!(status.code(), Some(code.into()), "{log}");
        assert!(
            words.iter().all(|word| log.contains(word)),
            "{words:?} in {log}"
        );
    }

    pub(crate) async fn stop(mut self) {
        self.process.signal(rustix::process::Signal::TERM).unwrap();
        self.process.wait_exit(TIMEOUT).await.unwrap();
    }

    pub(crate) fn log(&self) -> String {
        self.process.log()
    }

    pub(crate) fn url(&self) -> String {
        local_url(self.port)
    }

    pub(crate) fn client(&self) -> Client {
        Client::at(&self.url()).unwrap()
    }

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        self.client().kv
    }

    pub(crate) fn maintenance(&self) -> MaintenanceClient<Channel> {
        self.client().maintenance
    }

    pub(crate) fn peer(&self) -> PeerClient<Channel> {
        PeerClient::new(Client::at(&local_url(self.peer_port)).unwrap().channel)
    }

    pub(crate) async fn status(&self) -> pb::StatusResponse {
        self.client().status().await.unwrap()
    }

    /// The origin that the member names to its peers, if it knows one.
    pub(crate) async fn origin_digest(&self) -> Option<u64> {
        let reply = self.peer().members(MembersRequest {}).await.unwrap();
        Some(reply.into_inner().data?.origin?.digest)
    }

    pub(crate) async fn put(&self) -> Result<(), tonic::Status> {
        let request = pb::PutRequest {
            key: "new".into(),
            ..Default::default()
        };
        self.kv().put(request).await.map(drop)
    }

    pub(crate) async fn defragment(&self) {
        self.maintenance()
            .defragment(pb::DefragmentRequest {})
            .await
            .unwrap();
    }

    pub(crate) fn save(&self, snapshot: &Path) {
        run(&["snapshot", "save", "--endpoints", &self.url()], snapshot);
    }
}

/// Runs a command that must succeed on `path`, and returns what it printed.
pub(crate) fn run(args: &[&str], path: &Path) -> String {
    let output = ballast().args(args).arg(path).output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Keeps the snapshot's revision, because the fixtures' recorded responses have it.
pub(crate) const RESTORE: &[&str] = &["snapshot", "restore", "--bump-revision=0"];

pub(crate) fn restore(snapshot: &Path, dir: &Path, flags: &[&str]) -> String {
    let data_dir = ["--data-dir", dir.to_str().unwrap()];
    run(&[RESTORE, &data_dir, flags].concat(), snapshot)
}
