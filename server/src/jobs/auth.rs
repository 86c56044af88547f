//! Makes authentication take effect on open watches.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::request::Context;

/// Runs until `stop`. A stream checks its watchers when it finds a new epoch, but an idle one would
/// not look.
pub(crate) async fn run(context: Arc<Context>, stop: CancellationToken) {
    let mut changes = context.auth.changes();
    while let Some(Ok(())) = stop.run_until_cancelled(changes.changed()).await {
        context.hub.wake_streams();
    }
}
