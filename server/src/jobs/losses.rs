//! Warns of lost writes once a minute, and tells the members that were down or are new.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::ballast::v1::Losses;
use ballast_text::loss::{advice, describe};

use crate::request::Context;
use crate::runtime::clock;

const INTERVAL: Duration = Duration::from_secs(3);
/// A member that has missed the report takes writes until it is told.
const STOPPED_INTERVAL: Duration = Duration::from_millis(500);
const REPEAT_AFTER: Duration = Duration::from_mins(1);

pub(crate) async fn run(context: Arc<Context>) {
    let mut warned_of = Vec::new();
    let mut warned_at = clock::now();
    loop {
        let is_stopped = context.losses.is_stopped();
        tokio::time::sleep(if is_stopped {
            STOPPED_INTERVAL
        } else {
            INTERVAL
        })
        .await;
        if context.losses.get() != Losses::default() {
            context.share_losses().await;
        }

        let losses = context.losses.unaccepted();
        if losses == warned_of && clock::now() - warned_at < REPEAT_AFTER {
            continue;
        }
        for loss in &losses {
            tracing::warn!(
                what = describe(loss),
                advice = advice(loss, context.store.view().revision()),
                "the store has lost writes"
            );
        }
        (warned_of, warned_at) = (losses, clock::now());
    }
}
