//! Charges a connection for the requests that wait in HTTP/2's buffers, on streams that are paused.
//!
//! A stream whose client takes no responses reads no requests either, and the client may then fill
//! the stream's window. h2 does not tell how much it holds, so the charge is an upper bound.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::net::account::{Account, Charge};

/// The unread requests of one connection. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Unread(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    paused_streams: usize,
    /// All that the client has ever sent. So one that only watches is charged next to nothing.
    received_bytes: usize,
    charge: Charge,
}

/// Counts a stream as paused until it is dropped.
#[derive(Debug)]
pub(super) struct Pause(Unread);

impl Unread {
    pub(super) fn new(account: &Account) -> Self {
        Self(Arc::new(Mutex::new(State {
            paused_streams: 0,
            received_bytes: 0,
            charge: account.charge(0),
        })))
    }

    pub(super) fn receive(&self, bytes: usize) {
        self.change(|state| state.received_bytes += bytes);
    }

    pub(super) fn pause_stream(&self) -> Pause {
        self.change(|state| state.paused_streams += 1);
        Pause(self.clone())
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.0.lock();
        change(&mut state);

        let windows = state.paused_streams * state.charge.account().stream_window_bytes();
        let bytes = windows.min(state.received_bytes);
        state.charge.set(bytes);
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.0.change(|state| state.paused_streams -= 1);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::net::account::MemoryAccounts;

    #[test]
    fn paused_streams_are_charged_their_windows_if_the_client_has_sent_that_much() {
        let accounts = MemoryAccounts::new(1 << 30, Duration::MAX);
        let account = accounts.open();
        let (unread, window) = (Unread::new(&account), account.stream_window_bytes());

        let pauses = [unread.pause_stream(), unread.pause_stream()];
        unread.receive(100);
        assert_eq!(accounts.bytes(), 100);
        unread.receive(10 * window);
        assert_eq!(accounts.bytes(), 2 * window);
        drop(pauses);
        assert_eq!(accounts.bytes(), 0);
    }
}
