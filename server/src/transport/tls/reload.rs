//! Reads the TLS files again for a handshake, with one thread however many handshakes ask.
//!
//! Promises: a handshake uses files that were read after it began, unless that read fails or hangs.
//! It then uses the last good files.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::timeout_at;

use super::{Files, Loaded, Tls, TlsError};
use crate::runtime::clock;
use crate::runtime::logging::{Limit, Repeats};

/// Once a read has lasted this long, no handshake waits for it.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The reads of one side's files.
#[derive(Debug, Default)]
pub(super) struct Reloads {
    /// When the last finished read began. The lock is held during a read.
    finished: Arc<tokio::sync::Mutex<Option<Instant>>>,
    running_since: Mutex<Option<Instant>>,
    warnings: Limit<1>,
    failures: Repeats<1>,
}

impl Tls {
    pub(super) async fn reload_or_keep(self: &Arc<Self>) -> Arc<Loaded> {
        let (reloads, now) = (&self.reloads, clock::now());
        let deadline = reloads.running_since.lock().unwrap_or(now) + READ_TIMEOUT;
        let has_timed_out = deadline <= now || {
            let reloaded = timeout_at(deadline.into(), self.reload_after(now));
            reloaded.await.is_err()
        };

        if has_timed_out && reloads.warnings.pass(clock::now()).is_some() {
            tracing::warn!("the TLS files do not open; using the previous ones until they do");
        }
        Arc::clone(&self.current.lock())
    }

    /// Returns once a read has ended that began after `asked`.
    async fn reload_after(self: &Arc<Self>, asked: Instant) {
        let mut finished = Arc::clone(&self.reloads.finished).lock_owned().await;
        if *finished > Some(asked) {
            return;
        }

        let this = Arc::clone(self);
        let reading = tokio::task::spawn_blocking(move || {
            *this.reloads.running_since.lock() = Some(clock::now());
            let failures = &this.reloads.failures;
            if let Err(error) = this.reload()
                && let Some(suppressed) = failures.pass("", &error.to_string(), clock::now())
            {
                tracing::warn!(%error, suppressed, "failed to reload TLS files; using the previous ones until the files are fixed");
            }
            *finished = this.reloads.running_since.lock().take();
        });
        // It fails only when the runtime shuts down.
        let _ = reading.await;
    }

    fn reload(&self) -> Result<(), TlsError> {
        let files = Files::read(&self.options)?;
        if self.current.lock().files != files {
            let loaded = Arc::new(Loaded::new(&self.options, files)?);
            *self.current.lock() = loaded;
            tracing::info!(side = self.options.side.name(), "reloaded TLS files");
        }
        Ok(())
    }
}
