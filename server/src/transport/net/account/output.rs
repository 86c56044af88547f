//! Follows a connection's unsent bytes: how many its socket holds, and since when they have waited.
//!
//! A client can hold output up in two places. If it does not read its socket, the bytes wait in the
//! kernel, and cgroup v2 charges the member for them. If it only leaves an HTTP/2 window closed,
//! the socket is empty, and the chunks that were offered to hyper wait.
//!
//! Promises: a write only adds to an upper estimate of the socket. The kernel is asked before
//! anything is decided. A connection without unsent bytes does not wait, however long it is idle.

use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use ballast_allocator::socket::{delivery, held_bytes};
use parking_lot::Mutex;

use super::{Account, Charge, OUTPUT_UNIT_BYTES, State};
use crate::runtime::clock;

/// Offered bytes have moved once a frame's worth is written. Otherwise the answers to a client's
/// lease renewals would hide its frozen watch.
const PROGRESS_BYTES: usize = 16 * 1024;
/// With this much in the socket, the offered chunks probably wait for the socket, not for a window.
const FULL_SOCKET_BYTES: usize = 64 * 1024;
/// A last packet that is not yet acknowledged holds a page or two.
const LAST_PACKET_BYTES: usize = 2 * OUTPUT_UNIT_BYTES;
/// How often a socket is measured after its connection has been served.
const DRAIN_INTERVAL_MIN: Duration = Duration::from_millis(5);
const DRAIN_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Such a socket is given up when its bytes have not moved for this long.
const DRAIN_STALL_MAX: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(super) struct Output {
    /// The bytes that hyper has been given and has not written.
    offered: AtomicUsize,
    /// Whether `Waits::offers_since` holds. Progress clears this without taking the lock.
    are_offers_timed: AtomicBool,
    /// The offered bytes that were written since that time.
    progress: AtomicUsize,
    waits: Mutex<Waits>,
}

#[derive(Debug, Default)]
struct Waits {
    /// The socket's owner clears this before it closes the descriptor.
    socket: Option<RawFd>,
    acknowledged_bytes: u64,
    is_halted: bool,
    socket_since: Option<Instant>,
    offers_since: Option<Instant>,
    /// This connection's part of `Reviews::closing_bytes`.
    closing_bytes: usize,
}

/// The result of a measurement.
pub(super) struct Measured {
    pub(super) socket_bytes: usize,
    /// Whether the socket's bytes are not even on their way, because the client takes none.
    pub(super) is_halted: bool,
    /// How long the unsent bytes have not moved. `None` if none wait for the client.
    pub(super) waited: Option<Duration>,
}

/// The charge for a chunk that is ready for the client to take.
#[derive(Debug)]
pub(crate) struct Offer {
    charge: Charge,
    unwritten: usize,
}

impl Output {
    pub(super) fn has_untimed_offers(&self) -> bool {
        self.offered.load(Relaxed) > 0 && !self.are_offers_timed.load(Relaxed)
    }
}

impl Waits {
    /// Returns what the socket holds, and notes since when.
    fn measure_socket(&mut self, estimate: usize, now: Instant) -> usize {
        let (Some(socket), Some(bytes @ 1..)) = (self.socket, self.socket.and_then(held_bytes))
        else {
            self.socket_since = None;
            return 0;
        };

        // TCP knows when it could last send, so even a first measurement tells a stall's length.
        let (has_moved, age) = match delivery(socket) {
            Some(tcp) => {
                self.is_halted = tcp.is_halted;
                let before =
                    std::mem::replace(&mut self.acknowledged_bytes, tcp.acknowledged_bytes);
                (tcp.acknowledged_bytes != before, tcp.since_last_sent)
            }
            None => (bytes < estimate, Duration::ZERO),
        };
        if has_moved || self.socket_since.is_none() {
            self.socket_since = now.checked_sub(age);
        }
        bytes
    }
}

impl State {
    /// Replaces the estimate of the socket by the kernel's figure.
    pub(super) fn measure(&self, now: Instant) -> Measured {
        let mut waits = self.output.waits.lock();
        let estimate = self.socket.bytes();
        let mut socket_bytes = 0;
        if estimate < OUTPUT_UNIT_BYTES {
            waits.socket_since = None;
        } else {
            // What another thread writes meanwhile stays in the estimate.
            socket_bytes = waits.measure_socket(estimate, now);
            self.socket.subtract(estimate, &self.all.sockets);
            self.socket.add(socket_bytes, &self.all.sockets);
        }

        // A full socket takes more only in large steps, and so is the better witness of progress.
        let wait_for_window = socket_bytes < FULL_SOCKET_BYTES
            && self.output.are_offers_timed.load(Relaxed)
            && self.output.offered.load(Relaxed) > 0;
        let offers_since = waits.offers_since.filter(|_| wait_for_window);
        let since = waits.socket_since.into_iter().chain(offers_since).min();
        Measured {
            socket_bytes,
            is_halted: socket_bytes > 0 && waits.is_halted,
            waited: since.map(|since| now.saturating_duration_since(since)),
        }
    }

    /// Counts these bytes as about to be freed, until the socket is closed.
    pub(super) fn note_closing(&self, bytes: usize) {
        let mut waits = self.output.waits.lock();
        if waits.socket.is_some() {
            waits.closing_bytes += bytes;
            self.all.reviews.closing_bytes.fetch_add(bytes, Relaxed);
        }
    }
}

impl Account {
    /// Measures the descriptor that `replace` returns from now on. `replace` may close the old one.
    pub(crate) fn attach_socket(&self, replace: impl FnOnce() -> Option<RawFd>) {
        let waits = self.0.as_ref().map(|state| state.output.waits.lock());
        let socket = replace();
        if let Some(mut waits) = waits {
            waits.socket = socket;
        }
    }

    /// Must be called before the socket is closed.
    pub(crate) fn detach_socket(&self) {
        let Some(state) = &self.0 else { return };
        let mut waits = state.output.waits.lock();
        let closing_bytes = std::mem::take(&mut *waits).closing_bytes;
        state
            .all
            .reviews
            .closing_bytes
            .fetch_sub(closing_bytes, Relaxed);
        state
            .socket
            .subtract(state.socket.bytes(), &state.all.sockets);
    }

    /// Records that the socket has taken at most these bytes.
    pub(crate) fn note_written(&self, bytes: usize) {
        if let Some(state) = &self.0 {
            state
                .all
                .note_growth(state.socket.add(bytes, &state.all.sockets));
        }
    }

    /// Records that the connection has written all it could. Only from now on is a chunk's wait the
    /// fault of the client, and not of a busy member.
    pub(crate) fn note_polled(&self) {
        if let Some(state) = &self.0
            && state.output.has_untimed_offers()
        {
            state.output.waits.lock().offers_since = Some(clock::now());
            state.output.progress.store(0, Relaxed);
            state.output.are_offers_timed.store(true, Relaxed);
        }
    }

    /// Charges a chunk of `bytes`, and its bookkeeping.
    pub(crate) fn offer(&self, bytes: usize, overhead_bytes: usize) -> Offer {
        if let Some(state) = &self.0
            && state.output.offered.fetch_add(bytes, Relaxed) == 0
        {
            state.output.are_offers_timed.store(false, Relaxed);
        }
        Offer {
            charge: self.charge_response(bytes + overhead_bytes),
            unwritten: bytes,
        }
    }

    /// Whether a part of a response still waits for the client's window, or in the socket.
    pub(crate) fn has_unsent_bytes(&self) -> bool {
        self.0.as_ref().is_some_and(|state| {
            state.output.offered.load(Relaxed) > 0
                || state.measure(clock::now()).socket_bytes > LAST_PACKET_BYTES
        })
    }

    /// Waits until the socket is nearly empty. Returns false if the client has stopped reading it.
    pub(crate) async fn drain(&self) -> bool {
        let Some(state) = &self.0 else { return true };
        let mut interval = DRAIN_INTERVAL_MIN;
        loop {
            let measured = state.measure(clock::now());
            if measured.socket_bytes <= LAST_PACKET_BYTES {
                return true;
            }
            if measured.waited >= Some(DRAIN_STALL_MAX) {
                return false;
            }

            tokio::time::sleep(interval).await;
            interval = (2 * interval).min(DRAIN_INTERVAL_MAX);
        }
    }
}

impl Offer {
    /// Records that these bytes of the chunk wait no longer.
    pub(crate) fn advance(&mut self, bytes: usize) {
        self.unwritten -= bytes;
        let Some(state) = &self.charge.account.0 else {
            return;
        };

        let output = &state.output;
        let offered = output.offered.fetch_sub(bytes, Relaxed);
        if output.are_offers_timed.load(Relaxed)
            && output.progress.fetch_add(bytes, Relaxed) + bytes >= offered.min(PROGRESS_BYTES)
        {
            output.are_offers_timed.store(false, Relaxed);
        }
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        if self.unwritten > 0 {
            self.advance(self.unwritten);
        }
    }
}
