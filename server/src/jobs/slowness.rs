//! Warns of a slow disk, link or name look-up: when it begins, and once a minute while it lasts.
//! Also warns of an audit log that has stalled.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use ballast_text::slow::{Finding, label};

use crate::request::Context;
use crate::runtime::clock;

const INTERVAL: Duration = Duration::from_secs(2);
const REPEAT_AFTER: Duration = Duration::from_mins(1);

pub(crate) async fn run(context: Arc<Context>) {
    let mut warned_at = HashMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Some(audit) = &context.auth_settings.audit {
            audit.warn_if_stalled();
        }

        let (timings, now) = (context.timings(), clock::now());
        warned_at.retain(|_, at| now - *at < REPEAT_AFTER);
        for slowness in &timings.slow {
            let finding = Finding::new(&timings.member, slowness);
            warned_at.entry(finding.text.clone()).or_insert_with(|| {
                tracing::warn!(
                    member = timings.member,
                    cause = label(finding.cause),
                    what = %finding,
                    advice = finding.advice(),
                    "this member is slowed down; run ballast doctor for its timings"
                );
                now
            });
        }
    }
}
