//! Runs one process of a member on a simulated host: the server's own `node`, from real flags.
//!
//! Not here: what outlasts a process (`member.rs`).

use std::io;
use std::sync::Arc;

use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_server::config::Config;
use ballast_server::node::{Ending, Host, Node, Resources};
use ballast_server::request::Context;
use ballast_server::serve::connections::{Listener, Ports};
use ballast_server::state::apply::{Applied, Applier, Apply, GroupMember};
use ballast_server::state::watch::Hub;
use ballast_server::transport::dial::channel::Network;
use ballast_server::transport::net::url::Url;
use ballast_storage::LogPosition;
use ballast_storage::mvcc::Store;
use ballast_storage::runner::Runner;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::disk::Disk;
use crate::findings::Findings;
use crate::member::Site;
use crate::net;

const WAL_SEGMENT_BYTES: u64 = 64 << 10;
/// Every member has these flags, unless it overrides them.
const FLAGS: [&str; 2] = [
    // The default depends on the machine that runs the test.
    "--memory-bytes=1GiB",
    // The clients ping often, so that they notice a lost connection within a short run.
    "--grpc-keepalive-min-time=1s",
];

/// A member's process.
#[derive(Debug)]
pub(crate) struct Process {
    name: String,
    site: Arc<Site>,
    disk: Arc<Disk>,
    /// Gets each applied entry. None where members may rightly have different logs.
    findings: Option<Arc<Findings>>,
    /// The state that a crash must close, once it is loaded.
    loaded: Mutex<Option<(Arc<Hub>, Arc<Store>)>>,
}

impl Process {
    pub(crate) fn new(
        name: &str,
        site: &Arc<Site>,
        disk: Arc<Disk>,
        findings: Option<Arc<Findings>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            name: name.to_owned(),
            site: Arc::clone(site),
            disk,
            findings,
            loaded: Mutex::default(),
        })
    }

    /// Calls `on_start` once Raft runs. Dropping the future is a crash.
    pub(crate) async fn run(
        self: Arc<Self>,
        flags: Vec<String>,
        on_start: impl FnOnce(&Arc<Context>),
        stop: impl Future<Output = ()>,
    ) -> anyhow::Result<Ending> {
        let flags = [FLAGS.map(str::to_owned).to_vec(), flags].concat();
        let config = Config::load(&flags, &[]).unwrap();
        tokio::spawn(Arc::clone(&self.disk).run());
        let _crash = Crash(Arc::clone(&self));

        let mut ports = Ports::default();
        let resources = Resources::acquire_on(self.clone(), &config, &mut ports)?;
        let (node, unready) = Box::pin(Node::start(config, resources)).await?;
        on_start(node.context());
        let ending = node.run(unready, ports, || (), stop).await?;

        // A restart, for an installed snapshot, does not close the log.
        if !matches!(ending, Ending::Restart { .. }) {
            self.disk.finish_log();
        }
        Ok(ending)
    }
}

impl Host for Process {
    fn listen(&self, url: &Url, _: &Config) -> io::Result<Listener> {
        net::listen(url)
    }

    fn network(&self, _: &Config) -> Arc<dyn Network> {
        net::dial(Arc::clone(&self.site), &self.name).network
    }

    fn runner(&self) -> Arc<dyn Runner> {
        self.disk.clone()
    }

    fn wal_segment_bytes(&self) -> u64 {
        WAL_SEGMENT_BYTES
    }

    fn apply_through(&self, applier: Applier) -> Arc<dyn Apply> {
        *self.loaded.lock() = Some((Arc::clone(&applier.hub), Arc::clone(&applier.store)));
        match &self.findings {
            Some(findings) => Arc::new(RecordingApplier {
                inner: applier,
                member: self.name.clone(),
                findings: Arc::clone(findings),
            }),
            None => Arc::new(applier),
        }
    }
}

/// On drop, acts like the end of a process: nothing more is written, and its files are closed.
struct Crash(Arc<Process>);

impl Drop for Crash {
    fn drop(&mut self) {
        if let Some((hub, store)) = self.0.loaded.lock().take() {
            hub.close();
            store.abandon();
        }
    }
}

/// Wraps the applier and reports every entry to [`Findings`].
#[derive(Debug)]
struct RecordingApplier {
    inner: Applier,
    member: String,
    findings: Arc<Findings>,
}

impl Apply for RecordingApplier {
    fn apply(&self, at: LogPosition, request: &InternalRaftRequest) -> Applied {
        self.findings.applied_request(&self.member, at, request);
        self.inner.apply(at, request)
    }

    fn apply_empty(&self, at: LogPosition) {
        self.findings.applied(&self.member, at, b"");
        self.inner.apply_empty(at);
    }

    fn apply_membership(&self, at: LogPosition, members: &[GroupMember], stored: Bytes) {
        self.findings.applied(&self.member, at, &stored);
        self.inner.apply_membership(at, members, stored);
    }

    fn finish_batch(&self) {
        self.inner.finish_batch();
    }
}
