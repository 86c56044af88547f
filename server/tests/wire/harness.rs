//! Runs one member in a temporary directory, and builds the requests that many tests send.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::Client;
use ballast_testkit::machine::data_folder;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{READY, ServerProcess, listen_flags};
use ballast_testkit::wait::TIMEOUT;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use rustix::process::{Resource, Signal, getrlimit, setrlimit};
use tokio::sync::{Mutex, MutexGuard};
use tonic::Status;
use tonic::transport::Channel;

use crate::binary::ballast;

/// A member that is killed when dropped.
pub(crate) struct Server {
    process: ServerProcess,
    pub(crate) port: u16,
    pub(crate) peer_port: u16,
    dir: tempfile::TempDir,
    args: Vec<String>,
}

impl Server {
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// In `args`, `{port}`, `{peer_port}` and `{dir}` stand for this server's own.
    pub(crate) fn start_with(args: &[&str]) -> Self {
        let dir = data_folder().unwrap();
        let (port, peer_port) = (free_port(), free_port());
        let own = |arg: &&str| {
            arg.replace("{port}", &port.to_string())
                .replace("{peer_port}", &peer_port.to_string())
                .replace("{dir}", &dir.path().to_string_lossy())
        };
        let args: Vec<String> = args.iter().map(own).collect();
        let process = spawn(&dir.path().join("data"), port, peer_port, &args);
        Self {
            process,
            port,
            peer_port,
            dir,
            args,
        }
    }

    /// Restarts on the same data with other flags.
    pub(crate) fn restart_with(&mut self, args: &[&str]) {
        self.args = args.iter().map(|arg| (*arg).to_owned()).collect();
        self.restart();
    }

    /// The output since the last start.
    pub(crate) fn log(&self) -> String {
        self.process.log()
    }

    pub(crate) fn wait_for_outputs(&self) {
        self.process.wait_for_outputs();
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id()
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Sends SIGTERM and waits for the exit.
    pub(crate) fn stop(&mut self) -> ExitStatus {
        self.process.signal(Signal::TERM).unwrap();
        self.process.wait_exit_blocking(TIMEOUT).unwrap()
    }

    pub(crate) fn restart(&mut self) {
        self.stop();
        self.start_again();
    }

    /// Simulates a crash with SIGKILL.
    pub(crate) fn kill_and_restart(&mut self) {
        self.kill();
        self.start_again();
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill().unwrap();
    }

    /// Starts the server after `stop` or `kill`.
    pub(crate) fn start_again(&mut self) {
        let dir = self.data_dir();
        self.process = spawn(&dir, self.port, self.peer_port, &self.args);
    }

    pub(crate) fn url(&self) -> String {
        local_url(self.port)
    }

    /// Opens a new connection, as do the methods for single services below.
    pub(crate) async fn client(&self) -> Client {
        Client::connect(&self.url()).await.unwrap()
    }

    /// Waits for the log entry that sets the cluster version, which may follow the ready line.
    pub(crate) async fn wait_for_cluster_version(&self) {
        self.client().await.wait_storage_version().await.unwrap();
    }

    pub(crate) async fn channel(&self) -> Channel {
        self.client().await.channel
    }

    pub(crate) async fn kv(&self) -> KvClient<Channel> {
        self.client().await.kv
    }

    pub(crate) async fn leases(&self) -> LeaseClient<Channel> {
        self.client().await.lease
    }

    pub(crate) async fn maintenance(&self) -> MaintenanceClient<Channel> {
        self.client().await.maintenance
    }

    pub(crate) async fn cluster(&self) -> ClusterClient<Channel> {
        self.client().await.cluster
    }
}

/// Whether this process may hold a test's sockets beside those of all other tests.
pub(crate) enum OpenFiles {
    Plenty,
    /// The tests that hold hundreds of sockets take turns.
    Scarce {
        _turn: MutexGuard<'static, ()>,
    },
}

impl OpenFiles {
    /// Raises the limit of open files as far as it goes, and waits for a turn if that is too few.
    pub(crate) async fn reserve() -> Self {
        const PLENTY: u64 = 12_000;
        static TURN: Mutex<()> = Mutex::const_new(());

        let mut limit = getrlimit(Resource::Nofile);
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit).unwrap();
        if limit.maximum.is_none_or(|files| files >= PLENTY) {
            return Self::Plenty;
        }
        Self::Scarce {
            _turn: TURN.lock().await,
        }
    }
}

fn spawn(data_dir: &Path, port: u16, peer_port: u16, args: &[String]) -> ServerProcess {
    let mut command = ballast();
    command
        .args(["--name", "one", "--data-dir"])
        .arg(data_dir)
        .args(listen_flags(&local_url(port), &local_url(peer_port)))
        .args(args);
    spawn_ready(command)
}

/// Starts a server and waits until it logs that it is ready.
pub(crate) fn spawn_ready(mut command: Command) -> ServerProcess {
    let mut process = ServerProcess::spawn(&mut command).unwrap();
    process.wait_for_log_blocking(READY).unwrap();
    process
}

/// One watch stream on a connection of its own.
pub(crate) struct WatchStream {
    requests: tokio::sync::mpsc::UnboundedSender<pb::WatchRequest>,
    responses: tonic::Streaming<pb::WatchResponse>,
}

impl WatchStream {
    pub(crate) async fn open(server: &Server) -> Self {
        Self::open_limited(server, usize::MAX).await
    }

    /// The client rejects messages above `bytes_max`.
    pub(crate) async fn open_limited(server: &Server, bytes_max: usize) -> Self {
        let (requests, sent) = tokio::sync::mpsc::unbounded_channel();
        let sent = tokio_stream::wrappers::UnboundedReceiverStream::new(sent);
        let mut client = WatchClient::new(server.channel().await);
        client = client.max_decoding_message_size(bytes_max);
        let responses = client.watch(sent).await.unwrap().into_inner();
        Self {
            requests,
            responses,
        }
    }

    pub(crate) fn send(&self, request: RequestUnion) {
        let request_union = Some(request);
        self.requests
            .send(pb::WatchRequest { request_union })
            .unwrap();
    }

    /// Creates a watcher and returns its `created` response.
    pub(crate) async fn create(&mut self, request: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.send(RequestUnion::CreateRequest(request));
        let response = self.next().await;
        assert!(response.created, "{response:?}");
        response
    }

    pub(crate) async fn next(&mut self) -> pb::WatchResponse {
        self.try_next().await.unwrap()
    }

    pub(crate) async fn try_next(&mut self) -> Result<pb::WatchResponse, Status> {
        let response = tokio::time::timeout(TIMEOUT, self.responses.message()).await;
        let response = response.expect("a watch response arrives in time")?;
        Ok(response.expect("the stream stays open"))
    }
}

pub(crate) fn put(key: impl Into<bytes::Bytes>, value: impl Into<bytes::Bytes>) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    }
}

pub(crate) fn get(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.into(),
        ..Default::default()
    }
}

/// All keys that begin with `prefix`.
pub(crate) fn prefix(prefix: &str) -> pb::RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().unwrap() += 1;
    pb::RangeRequest {
        key: prefix.to_owned().into(),
        range_end: end.into(),
        ..Default::default()
    }
}

/// A transaction without compares.
pub(crate) fn txn(requests: impl IntoIterator<Item = pb::request_op::Request>) -> pb::TxnRequest {
    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    pb::TxnRequest {
        success: requests.into_iter().map(op).collect(),
        ..Default::default()
    }
}

/// Deletes all keys that begin with `keys`.
pub(crate) fn delete_prefix(keys: &str) -> pb::DeleteRangeRequest {
    let pb::RangeRequest { key, range_end, .. } = prefix(keys);
    pb::DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    }
}

/// Compacts all history, and waits until it is gone.
pub(crate) async fn compact_all(server: &Server) {
    let mut kv = server.kv().await;
    let header = kv.range(get("any")).await.unwrap().into_inner().header;
    let (revision, physical) = (header.unwrap().revision, true);
    let compaction = pb::CompactionRequest { revision, physical };
    kv.compact(compaction).await.unwrap();
}

pub(crate) fn keys(response: &pb::RangeResponse) -> Vec<String> {
    response
        .kvs
        .iter()
        .map(|kv| String::from_utf8_lossy(&kv.key).into_owned())
        .collect()
}

/// Puts `p/NNNN` for each number, a hundred to a revision.
pub(crate) async fn fill(server: &Server, numbers: impl Iterator<Item = usize>) {
    let op = |n| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(put(
            format!("p/{n:04}"),
            "v",
        ))),
    };
    let mut kv = server.kv().await;
    for puts in numbers.map(op).collect::<Vec<_>>().chunks(100) {
        kv.txn(pb::TxnRequest {
            success: puts.to_vec(),
            ..Default::default()
        })
        .await
        .unwrap();
    }
}
