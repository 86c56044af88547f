//! Looks up the peers' host names, and remembers the last answer for each.
//!
//! One lost machine can take both the leader and the name server. The next leader must then open
//! its connections without a look-up.
//!
//! Promises: each call asks again, so a changed address is found. A name has one look-up at a time,
//! which goes on when its callers give up, so a slow answer serves the next call.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// From the start of a look-up until the last answer is used in its place.
const FRESH_ANSWER_WAIT: Duration = Duration::from_millis(100);

/// A look-up's result.
pub type LookUp = BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

/// The answers by `host:port`. Only peer URLs add to it.
#[derive(Debug, Default)]
pub struct AddressBook(Mutex<HashMap<String, watch::Sender<Name>>>);

#[derive(Debug, Default)]
struct Name {
    /// The last answer that had an address.
    addresses: Vec<SocketAddr>,
    /// When the running look-up began.
    asked_at: Option<Instant>,
    /// Why the last look-up failed.
    failure: Option<String>,
    /// How long the last look-up took.
    took: Duration,
}

/// How the look-ups of a name are going.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LookUpState {
    /// The time of the last look-up, or of the running one if that is longer.
    pub(crate) took: Duration,
    pub(crate) has_failed: bool,
}

impl AddressBook {
    /// The addresses of `host:port`. Waits up to `patience` if the name has never had any.
    pub(crate) async fn find(
        &self,
        address: &str,
        patience: Duration,
        look_up: impl FnOnce() -> LookUp,
    ) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let (name, now) = (self.ask(address, look_up), Instant::now());
        let deadline = name.borrow().deadline(now, patience);
        let mut changes = name.subscribe();
        let ended = changes.wait_for(|name| name.asked_at.is_none());
        // A timeout leaves the last answer in place.
        drop(timeout_at(deadline, ended).await);
        name.borrow().answer()
    }

    /// Starts a look-up, unless `address` needs none or one is running.
    pub(crate) fn refresh(&self, address: &str, look_up: impl FnOnce() -> LookUp) {
        if address.parse::<SocketAddr>().is_err() {
            self.ask(address, look_up);
        }
    }

    /// The last answer that had an address, without a look-up.
    pub(crate) fn last_found(&self, address: &str) -> Vec<SocketAddr> {
        let name = self.0.lock().get(address).cloned();
        name.map_or_default(|name| name.borrow().addresses.clone())
    }

    /// None if the name was never asked for.
    pub(crate) fn state(&self, address: &str) -> Option<LookUpState> {
        let name = self.0.lock().get(address)?.clone();
        let name = name.borrow();
        let running = name.asked_at.map_or_default(|at| at.elapsed());
        Some(LookUpState {
            took: name.took.max(running),
            has_failed: name.failure.is_some(),
        })
    }

    fn ask(&self, address: &str, look_up: impl FnOnce() -> LookUp) -> watch::Sender<Name> {
        let name = self.0.lock().entry(address.to_owned()).or_default().clone();
        if name.send_if_modified(|name| name.begin(Instant::now())) {
            tokio::spawn(record(name.clone(), address.to_owned(), look_up()));
        }
        name
    }
}

async fn record(name: watch::Sender<Name>, address: String, look_up: LookUp) {
    let answer = look_up.await;
    name.send_modify(|name| name.end(&address, answer));
}

impl Name {
    /// Returns false if a look-up is running already.
    fn begin(&mut self, now: Instant) -> bool {
        let is_idle = self.asked_at.is_none();
        self.asked_at.get_or_insert(now);
        is_idle
    }

    fn deadline(&self, now: Instant, patience: Duration) -> Instant {
        if self.addresses.is_empty() {
            now + patience
        } else {
            self.asked_at.unwrap_or(now) + FRESH_ANSWER_WAIT
        }
    }

    fn end(&mut self, address: &str, answer: io::Result<Vec<SocketAddr>>) {
        self.took = self.asked_at.take().map_or(self.took, |at| at.elapsed());
        let error = match answer {
            Ok(addresses) if !addresses.is_empty() => {
                (self.addresses, self.failure) = (addresses, None);
                return;
            }
            Ok(_) => "the name has no address".to_owned(),
            Err(error) => error.to_string(),
        };
        if self.failure.is_none() && !self.addresses.is_empty() {
            tracing::warn!(
                name = address,
                addresses = ?self.addresses,
                error,
                "failed to look up a peer's name; using its last addresses"
            );
        }
        self.failure = Some(error);
    }

    fn answer(&self) -> io::Result<Vec<SocketAddr>> {
        match &self.failure {
            _ if !self.addresses.is_empty() => Ok(self.addresses.clone()),
            Some(failure) => Err(io::Error::other(failure.clone())),
            None => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the name server has not answered yet",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::sleep;

    use super::*;

    const NAME: &str = "peer.test:2380";
    const PATIENCE: Duration = Duration::from_secs(1);

    fn at(host: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, host], 2380))]
    }

    fn after(millis: u64, answer: io::Result<Vec<SocketAddr>>) -> impl FnOnce() -> LookUp {
        move || (sleep(Duration::from_millis(millis)).map(|()| answer)).boxed()
    }

    fn never_asked() -> LookUp {
        panic!("a look-up was started")
    }

    #[tokio::test(start_paused = true)]
    async fn a_fresh_answer_wins_and_the_last_one_replaces_a_failed_or_missing_one() {
        let book = AddressBook::default();
        let find = async |look_up| book.find(NAME, PATIENCE, look_up).await.unwrap();
        assert_eq!(find(after(500, Ok(at(1)))).await, at(1));
        assert_eq!(find(after(20, Ok(at(2)))).await, at(2));
        assert_eq!(find(after(0, Err(io::Error::other("no")))).await, at(2));
        assert_eq!(find(after(0, Ok(Vec::new()))).await, at(2));

        let began = Instant::now();
        assert_eq!(find(after(10_000, Ok(at(3)))).await, at(2));
        assert_eq!(book.find(NAME, PATIENCE, never_asked).await.unwrap(), at(2));
        assert_eq!(began.elapsed(), FRESH_ANSWER_WAIT, "only the first waits");
        sleep(Duration::from_secs(10)).await;
        assert_eq!(find(after(10_000, Ok(at(4)))).await, at(3));
    }

    #[tokio::test(start_paused = true)]
    async fn the_error_for_an_unknown_name_gives_the_cause_and_a_slow_answer_still_counts() {
        let book = AddressBook::default();
        let slow = book.find(NAME, PATIENCE, after(1200, Ok(at(1)))).await;
        let expected = "the name server has not answered yet";
        assert_eq!(slow.unwrap_err().to_string(), expected);
        assert_eq!(book.find(NAME, PATIENCE, never_asked).await.unwrap(), at(1));

        let refusal = after(0, Err(io::Error::other("no such host")));
        let unknown = book.find("other.test:2380", PATIENCE, refusal).await;
        assert_eq!(unknown.unwrap_err().to_string(), "no such host");
        let literal = book.find("127.0.0.7:2380", PATIENCE, never_asked).await;
        assert_eq!(literal.unwrap(), at(7));
    }

    #[tokio::test(start_paused = true)]
    async fn a_look_up_counts_as_slow_while_it_runs_and_until_a_quick_one_has_ended() {
        let book = AddressBook::default();
        let state_after = async |millis| {
            sleep(Duration::from_millis(millis)).await;
            let state = book.state(NAME).unwrap();
            (state.took.as_millis(), state.has_failed)
        };
        book.refresh("127.0.0.7:2380", never_asked);
        assert_eq!(book.state("127.0.0.7:2380"), None);
        book.refresh(NAME, after(5000, Err(io::Error::other("no"))));
        assert_eq!(state_after(2000).await, (2000, false));
        assert_eq!(state_after(4000).await, (5000, true));
        book.refresh(NAME, after(20, Ok(at(1))));
        assert_eq!(state_after(10).await, (5000, true));
        assert_eq!(state_after(20).await, (20, false));
    }
}
