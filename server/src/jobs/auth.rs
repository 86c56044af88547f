//! Makes authentication take effect on open watches, and reports members that cannot enforce it.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::request::Context;

const RELEASE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until `stop`.
pub(crate) async fn run(context: Arc<Context>, stop: CancellationToken) {
    let both = async { tokio::join!(wake_watch_streams(&context), report_old_members(&context)) };
    stop.run_until_cancelled(both).await;
}

/// A stream checks its watchers when it finds a new epoch, but an idle one would not look.
async fn wake_watch_streams(context: &Context) {
    let mut changes = context.auth.changes();
    while changes.changed().await.is_ok() {
        context.hub.wake_streams();
    }
}

/// Such a member gets no snapshot, but it may have restored one itself. It still gets the log,
/// because the rolling upgrade of a cluster that release 0.1.0 restored needs its vote.
async fn report_old_members(context: &Context) {
    let mut reported = Vec::new();
    loop {
        tokio::time::sleep(RELEASE_CHECK_INTERVAL).await;
        let mut old = context.raft.peers().without_auth();
        old.retain(|_| context.auth.epoch().is_enabled());
        for id in old.iter().filter(|id| !reported.contains(*id)) {
            tracing::warn!(
                remote_peer_id = %id,
                "a member's release has no authentication, so it may serve every key to any client; upgrade or remove it"
            );
        }
        reported = old;
    }
}
