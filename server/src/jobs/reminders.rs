//! Warns of what is easily forgotten: an expiring certificate, an unsafe flag or a wrong peer URL.
//!
//! The warning comes when its cause begins, and once an hour while that lasts.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::request::Context;
use crate::runtime::clock;
use crate::telemetry::metrics::{AUTH_IGNORED, CERTIFICATE_EXPIRY};

const INTERVAL: Duration = Duration::from_secs(5);
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(30);
const REPEAT_AFTER: Duration = Duration::from_hours(1);

pub(crate) async fn run(context: Arc<Context>) {
    AUTH_IGNORED.set(context.auth_settings.ignored.into());

    let mut warned_at = HashMap::new();
    let mut refreshed_at = clock::now();
    loop {
        for expiry in context.tls_sides().flat_map(|tls| tls.expiries()) {
            let gauge = CERTIFICATE_EXPIRY.with_label_values(&[&expiry.flag]);
            gauge.set(expiry.not_after.as_secs() as f64);
        }

        let now = clock::now();
        warned_at.retain(|_, at| now - *at < REPEAT_AFTER);
        for reminder in context.reminders() {
            warned_at.entry(reminder).or_insert_with_key(|reminder| {
                tracing::warn!("this member {reminder}");
                now
            });
        }

        tokio::time::sleep(INTERVAL).await;
        // Connections last long, so no handshake may have noticed a renewal.
        if clock::now() - refreshed_at >= CERTIFICATE_INTERVAL {
            refreshed_at = clock::now();
            for tls in context.tls_sides() {
                tls.refresh_expiries().await;
            }
        }
    }
}
