//! Tells the other members of linearizable reads, so that they send progress to their watchers.
//!
//! A client with several endpoints reads from one member and watches on another. A hint is only an
//! offer: if it is lost, the client asks for progress itself, as it does with etcd.
//!
//! Promises: a read never waits for its hint. Each peer has at most one small message under way
//! and one in preparation, however many clients read. Without reads, nothing is sent.
//!
//! Not here: what the receiver does (`state/watch/read_progress.rs`).

use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::ReadHints;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::{Peers, Purpose};

/// Further keys are dropped. The message shares a connection with the heartbeats, so it should fit
/// into one packet.
const KEYS_MAX: usize = 128;
/// The pause after a message, in which further reads gather.
const INTERVAL: Duration = Duration::from_millis(2);
/// The pause after a failure.
const INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// The next message for one peer. It exists for as long as a task is sending to that peer.
#[derive(Debug, Default)]
pub(super) struct Outbox(Mutex<Option<ReadHints>>);

impl Outbox {
    /// Returns true if the caller must start the task.
    fn add(&self, key_digest: u64, revision: i64) -> bool {
        let mut next = self.0.lock();
        let was_idle = next.is_none();

        let hints = next.get_or_insert_default();
        hints.revision = hints.revision.max(revision);
        if hints.key_digests.len() < KEYS_MAX && !hints.key_digests.contains(&key_digest) {
            hints.key_digests.push(key_digest);
        }
        was_idle
    }

    /// Returns None if the task must end.
    fn take(&self) -> Option<ReadHints> {
        let mut next = self.0.lock();
        next.take_if(|hints| hints.key_digests.is_empty());
        next.as_mut().map(std::mem::take)
    }
}

impl Peers {
    /// Reports a read to all reachable peers. Must be called within the runtime.
    pub(crate) fn hint_at_read(self: &Arc<Self>, key_digest: impl FnOnce() -> u64, revision: i64) {
        let known = self.known.read();
        if known.is_empty() {
            return;
        }

        let key_digest = key_digest();
        for (id, peer) in known.iter() {
            let is_reachable = peer.active_since.is_some() && !peer.is_apart;
            if is_reachable && peer.read_hints.add(key_digest, revision) {
                tokio::spawn(Arc::clone(self).send_hints(*id, Arc::clone(&peer.read_hints)));
            }
        }
    }

    async fn send_hints(self: Arc<Self>, id: MemberId, outbox: Arc<Outbox>) {
        while let Some(hints) = outbox.take()
            && let Some(mut client) = self.client(id, Purpose::Control)
        {
            // The probes judge whether the peer is reachable, so a failure is not recorded.
            let pause = match timeout(self.patience(), client.share_reads(hints)).await {
                Ok(Ok(_)) => INTERVAL,
                _ => INTERVAL_AFTER_FAILURE,
            };
            sleep(pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reads_of_a_thousand_tenants_need_one_task_and_one_small_message() {
        let outbox = Outbox::default();
        let tasks = (0..2_000).filter(|read| outbox.add(read / 2, 5_000 - *read as i64));
        assert_eq!(tasks.count(), 1);

        let hints = outbox.take().unwrap();
        assert_eq!(hints.revision, 5_000);
        assert!(hints.key_digests.into_iter().eq(0..KEYS_MAX as u64));

        assert!(!outbox.add(1, 5_001), "the task is still sending");
        assert_eq!(outbox.take().unwrap().key_digests, [1]);
        assert_eq!(outbox.take(), None);
        assert!(outbox.add(1, 5_001), "the task has ended");
    }
}
