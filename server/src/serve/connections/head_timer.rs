//! Times the head of an HTTP/1 request from its first byte, so that an idle connection stays open.
//!
//! hyper's own timer runs from the end of the previous response. It would close a connection just
//! as a client that polls at that interval sends its next request.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};

use crate::transport::net::account::Account;
use crate::transport::net::receive_timer::ReceiveTimer;

/// Also applies where `--request-receive-timeout` does not, as on a peer port.
const HEAD_TIME_MAX: Duration = Duration::from_secs(30);

/// The timer of one HTTP/1 connection. hyper uses it for nothing but heads.
#[derive(Clone, Debug)]
pub(super) struct HeadTimer {
    account: Account,
    state: Arc<State>,
}

#[derive(Debug, Default)]
struct State {
    has_timed_a_head: AtomicBool,
    /// A request was served, and no byte has arrived since.
    is_idle: AtomicBool,
}

impl HeadTimer {
    pub(super) fn new(account: &Account) -> Self {
        Self {
            account: account.clone(),
            state: Arc::default(),
        }
    }

    pub(super) fn note_input(&self) {
        self.state.is_idle.store(false, Ordering::Relaxed);
    }

    fn await_head(&self) -> Pin<Box<dyn Sleep>> {
        let is_reused = self.state.has_timed_a_head.swap(true, Ordering::Relaxed);
        self.state.is_idle.store(is_reused, Ordering::Relaxed);
        Box::pin(HeadTimeout {
            state: Arc::clone(&self.state),
            timer: self.account.receive_timer().at_most(HEAD_TIME_MAX),
        })
    }
}

impl Timer for HeadTimer {
    fn sleep(&self, _: Duration) -> Pin<Box<dyn Sleep>> {
        self.await_head()
    }

    fn sleep_until(&self, _: Instant) -> Pin<Box<dyn Sleep>> {
        self.await_head()
    }
}

struct HeadTimeout {
    state: Arc<State>,
    timer: ReceiveTimer,
}

impl Sleep for HeadTimeout {}

impl Future for HeadTimeout {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // No waker is needed: hyper polls again after each read that leaves the head incomplete.
        if self.state.is_idle.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        self.timer.poll_expired(cx).map(drop)
    }
}
