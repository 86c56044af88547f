//! Holds the watch of one resource: checks its events, and resumes it when its member restarts.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb::WatchResponse;
use ballast_e2e::load::requests::PROGRESS_INTERVAL;
use ballast_e2e::wait;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_local;

use super::ledger::Ledger;
use crate::deployed::{Endpoints, Watcher};

/// Only progress shows that a quiet watcher is current, so a resumed one requests it after this
/// time. The pauses then grow to kube-apiserver's, or the requests would burden a slow store.
const RESUMED_PROGRESS_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Watch {
    endpoints: Rc<Endpoints>,
    prefix: String,
    ledger: Rc<RefCell<Ledger>>,
    wants_progress: Notify,
    /// The revision up to which the watcher has every event.
    reached: watch::Sender<i64>,
}

impl Watch {
    pub(super) async fn start(
        endpoints: Rc<Endpoints>,
        prefix: String,
        ledger: Rc<RefCell<Ledger>>,
    ) -> Result<Rc<Self>> {
        let watcher = Watcher::open(&endpoints.pick(), &prefix, 0).await?;
        let watch = Rc::new(Self {
            endpoints,
            prefix,
            ledger,
            wants_progress: Notify::new(),
            reached: watch::Sender::new(watcher.created_at),
        });

        let followed = Rc::clone(&watch);
        spawn_local(async move {
            if let Err(error) = followed.follow(watcher).await {
                let fault = format!("the watch of {}: {error:#}", followed.prefix);
                followed.ledger.borrow_mut().fault(fault);
            }
        });
        Ok(watch)
    }

    /// Checks the watcher's events for as long as the run lasts.
    async fn follow(self: &Rc<Self>, mut watcher: Watcher) -> Result<()> {
        loop {
            tokio::select! {
                () = self.wants_progress.notified() => watcher.request_progress(),
                received = watcher.receive() => match received {
                    Ok(response) => self.note(&response)?,
                    Err(error) if !self.ledger.borrow().expects_restarts => return Err(error),
                    Err(_) => watcher = Box::pin(self.resume()).await?,
                },
            }
        }
    }

    fn note(&self, response: &WatchResponse) -> Result<()> {
        let mut reached = *self.reached.borrow();
        if response.events.is_empty() {
            let header = response.header.as_ref().context("no response header")?;
            reached = reached.max(header.revision);
        }
        let now = wait::now();
        for event in &response.events {
            self.ledger.borrow_mut().seen(event, &mut reached, now)?;
        }
        self.reached.send_replace(reached);
        Ok(())
    }

    /// Continues on another member, after the last revision that the watcher was told.
    async fn resume(self: &Rc<Self>) -> Result<Watcher> {
        let (broken_at, next) = (wait::now(), *self.reached.borrow() + 1);
        self.ledger.borrow_mut().in_flight += 1;
        let open = async |client| Watcher::open(&client, &self.prefix, next).await;
        let watcher = self.endpoints.retry(open).await?;

        spawn_local(Rc::clone(self).time_resumption(broken_at, watcher.created_at));
        Ok(watcher)
    }

    async fn time_resumption(self: Rc<Self>, broken_at: Instant, current: i64) {
        self.poll_until(current, RESUMED_PROGRESS_INTERVAL).await;
        let mut ledger = self.ledger.borrow_mut();
        ledger.in_flight -= 1;
        ledger.latencies.resumptions.push(broken_at.elapsed());
    }

    /// Requests progress until the watch has reached `revision`, as a consistent list does.
    pub(super) async fn catch_up(&self, revision: i64) {
        self.poll_until(revision, PROGRESS_INTERVAL).await;
    }

    async fn poll_until(&self, revision: i64, mut interval: Duration) {
        let mut reached = self.reached.subscribe();
        while *reached.borrow() < revision {
            self.wants_progress.notify_one();
            let arrived = reached.wait_for(|&reached| reached >= revision);
            drop(tokio::time::timeout(interval, arrived).await);
            interval = PROGRESS_INTERVAL.min(interval * 3 / 2);
        }
    }
}
