//! Notes this member's revision once a second, for archivers that fall behind.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::context::samples::Sample;

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until `stop`.
pub(crate) async fn run(context: Arc<Context>, stop: CancellationToken) {
    loop {
        let (revision, compact_revision) = {
            let view = context.store.view();
            (view.revision(), view.compact_revision())
        };
        context.samples.add(Sample {
            // Read second, so that the revision holds no later write.
            time_ms: ballast_archive::clock::now().as_millisecond(),
            revision,
            compact_revision,
        });
        let slept = stop.run_until_cancelled(tokio::time::sleep(INTERVAL));
        if slept.await.is_none() {
            return;
        }
    }
}
