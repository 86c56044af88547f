//! Notes this member's revision once a second, for archivers that fall behind and for the
//! ages in the Status metadata. The sampler also resizes the value cache and the pool's shares.

use std::sync::Arc;
use std::time::Duration;

use ballast_storage::mvcc::Span;
use tokio_util::sync::CancellationToken;

use crate::request::Context;
use crate::request::compactions::API_SERVER_KEY;
use crate::request::samples::Sample;
use crate::runtime::clock;

const INTERVAL: Duration = Duration::from_secs(1);
const TICKS_PER_TRIM: u64 = 10;

/// Runs until `stop`.
pub(crate) async fn run(context: Arc<Context>, stop: CancellationToken) {
    for tick in 1_u64.. {
        let (revision, compact_revision, key_revision) = {
            let view = context.store.view();
            let key = view.live_keys(Span::new(API_SERVER_KEY, b"")).next();
            let key_revision = key.map(|(_, index)| index.head().revision().main);
            (view.revision(), view.compact_revision(), key_revision)
        };
        let compactions = &context.compactions;
        compactions.observe(revision, compact_revision, key_revision, clock::now());
        context.samples.add(Sample {
            // Read second, so that the revision holds no later write.
            time_ms: ballast_archive::clock::now().as_millisecond(),
            revision,
            compact_revision,
        });
        context.store.age_value_cache();
        context.divide_memory();
        if tick.is_multiple_of(TICKS_PER_TRIM) {
            ballast_allocator::trim();
        }
        let slept = stop.run_until_cancelled(tokio::time::sleep(INTERVAL));
        if slept.await.is_none() {
            return;
        }
    }
}
