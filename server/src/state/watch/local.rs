//! Watches keys for code inside the server, with the same guarantees as a client's watch.
//!
//! Not here: permissions. A service that watches for a client checks them itself.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use ballast_storage::mvcc::Event;

use super::{CreateWatch, Delivery, Hub, KeyRange, StreamHandle, WatcherId};
use crate::transport::net::account::Account;

/// Why a [`LocalWatch`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchEnd {
    /// Events were compacted before they could be delivered.
    Compacted,
    /// The member is stopping.
    Stopped,
}

/// A watch stream without a client. Dropping it cancels its watchers.
pub(crate) struct LocalWatch {
    stream: StreamHandle,
    watchers: Vec<WatcherId>,
    ready: VecDeque<Result<Event, WatchEnd>>,
}

impl LocalWatch {
    /// Watches `ranges` for events after `revision`. Events are ordered within each range.
    pub(crate) fn after(hub: &Arc<Hub>, revision: i64, ranges: &[KeyRange]) -> Self {
        let stream = StreamHandle::open(hub, Account::default());
        let watchers = ranges.iter().zip(0..).map(|(range, slot)| {
            let create = CreateWatch {
                range: range.clone(),
                start_revision: revision + 1,
                no_put: false,
                no_delete: false,
                prev_kv: false,
            };
            stream.create(slot, create).0
        });
        Self {
            watchers: watchers.collect(),
            stream,
            ready: VecDeque::new(),
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Event, WatchEnd> {
        loop {
            if let Some(next) = self.ready.pop_front() {
                return next;
            }
            for delivery in self.take().await? {
                let (Delivery::Live(events) | Delivery::History { events, .. }) = delivery else {
                    self.ready.push_back(Err(WatchEnd::Compacted));
                    continue;
                };
                self.ready.extend(events.entries.iter().map(|entry| {
                    Ok(events.commits[entry.commit as usize].events[entry.event as usize].clone())
                }));
                self.stream.sent(&events);
            }
        }
    }

    async fn take(&self) -> Result<Vec<Delivery>, WatchEnd> {
        let mailbox = &self.stream.mailbox;
        poll_fn(|cx| {
            let mut taken = Vec::new();
            match mailbox.poll_take(cx, &mut taken) {
                Poll::Ready(()) => Poll::Ready(Ok(taken)),
                Poll::Pending if mailbox.is_closed() => Poll::Ready(Err(WatchEnd::Stopped)),
                Poll::Pending => Poll::Pending,
            }
        })
        .await
    }
}

impl Drop for LocalWatch {
    fn drop(&mut self) {
        self.stream.close(self.watchers.iter().copied());
    }
}
