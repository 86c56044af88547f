//! Runs the server and its offline commands on a data directory that exists already.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use ballast_api::ballastpeerpb::peer_client::PeerClient;
use ballast_api::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;

use crate::ports::free_port;

pub(crate) const TIMEOUT: Duration = Duration::from_mins(3);

/// A server's process, killed when dropped.
pub(crate) struct Member {
    child: Child,
    log: PathBuf,
    port: u16,
    pub(crate) peer_port: u16,
}

impl Member {
    /// The member has the name of its directory.
    pub(crate) fn spawn(dir: &Path, flags: &[&str]) -> Self {
        let (port, peer_port) = (free_port(), free_port());
        let log = dir.with_extension("log");
        let child = ballast()
            .arg("--name")
            .arg(dir.file_name().unwrap())
            .arg("--data-dir")
            .arg(dir)
            .arg(format!("--listen-client-urls={}", url(port)))
            .arg(format!("--advertise-client-urls={}", url(port)))
            .arg(format!("--listen-peer-urls={}", url(peer_port)))
            .args(flags)
            .stderr(fs::File::create(&log).unwrap())
            .spawn()
            .unwrap();
        Self {
            child,
            log,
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
        eventually("the member serves", || {
            assert_eq!(self.child.try_wait().unwrap(), None, "{}", self.log());
            self.log()
                .contains("ready to serve client requests")
                .then_some(())
        })
        .await;
    }

    /// Expects the process to fail by itself, with these words in its log.
    pub(crate) async fn assert_fails_with(mut self, words: &[&str]) {
        let status = eventually("the member ends", || self.child.try_wait().unwrap()).await;
        let log = self.log();
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(
            words.iter().all(|word| log.contains(word)),
            "{words:?} in {log}"
        );
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    pub(crate) fn channel(&self) -> Channel {
        channel(self.port)
    }

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel())
    }

    pub(crate) fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel())
    }

    pub(crate) fn peer(&self) -> PeerClient<Channel> {
        PeerClient::new(channel(self.peer_port))
    }

    pub(crate) async fn status(&self) -> pb::StatusResponse {
        self.maintenance()
            .status(pb::StatusRequest {})
            .await
            .unwrap()
            .into_inner()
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
        run(
            &["snapshot", "save", "--endpoints", &url(self.port)],
            snapshot,
        );
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

fn channel(port: u16) -> Channel {
    Channel::from_shared(url(port)).unwrap().connect_lazy()
}

pub(crate) fn ballast() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ballast"));
    command.env_clear();
    command
}

/// Runs a command that must succeed on `path`, and returns what it printed.
pub(crate) fn run(args: &[&str], path: &Path) -> String {
    let output = ballast().args(args).arg(path).output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub(crate) fn restore(snapshot: &Path, dir: &Path, flags: &[&str]) -> String {
    let args = ["snapshot", "restore", "--data-dir", dir.to_str().unwrap()];
    run(&[&args, flags].concat(), snapshot)
}

pub(crate) async fn eventually<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let probing = async {
        loop {
            if let Some(found) = probe() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, probing).await.expect(what)
}
