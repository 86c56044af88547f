//! Makes authentication take effect on open watches.

use std::sync::Arc;

use crate::request::Context;

/// A stream checks its watchers when it finds a new epoch, but an idle one would not look.
pub(crate) async fn run(context: Arc<Context>) {
    let mut changes = context.auth.changes();
    while changes.changed().await.is_ok() {
        context.hub.wake_streams();
    }
}
