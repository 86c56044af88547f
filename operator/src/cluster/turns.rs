//! Lets only so many backups, proofs and defragmentations run at a time, across all stores.
//!
//! Every such job takes a place while it runs, but only those that a schedule or a rule asks for
//! wait for one, in order of arrival. So a repair, a restore and the end of NOSPACE never wait.
//!
//! Promises: a job that hangs, or an object that is gone, loses its place after ten minutes. After
//! a restart of the operator, each running job takes its place again with its object's first pass.

use std::sync::{Mutex, MutexGuard, PoisonError};

use kube::ResourceExt;

use super::plan::{self, Attempt, Decision, DefragCause, IDLE_SECS, Step};
use super::view::{Chore, View};

const PLACE_SECS: i64 = 600;
/// A job that has not asked again for this long no longer waits.
const ASKING_SECS: i64 = 3 * IDLE_SECS;
/// The pause before the next in line asks again. It grows with the distance to a place.
const RETRY_SECS: i64 = 2;

/// A job, with the namespace and the name of its object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ticket(Chore, String, String);

impl Ticket {
    pub fn new(job: Chore, namespace: &str, name: &str) -> Self {
        Self(job, namespace.to_owned(), name.to_owned())
    }
}

/// The places and the line for them. The default has no limit.
#[derive(Default)]
pub struct Turns {
    limit: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// With the time at which each began.
    running: Vec<(Ticket, i64)>,
    /// With the time at which each last asked.
    waiting: Vec<(Ticket, i64)>,
}

impl Turns {
    /// A limit of 0 is none.
    pub fn new(limit: usize) -> Self {
        let state = Mutex::default();
        Self { limit, state }
    }

    fn state(&self, now: i64) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let is_within = |secs: i64| move |it: &(Ticket, i64)| (now - it.1).abs() < secs;
        state.running.retain(is_within(PLACE_SECS));
        state.waiting.retain(is_within(ASKING_SECS));
        state
    }

    /// Records whether the job runs, and since when.
    pub fn observe(&self, ticket: &Ticket, since: Option<i64>, now: i64) {
        let running = &mut self.state(now).running;
        match since {
            None => running.retain(|(it, _)| it != ticket),
            Some(_) if running.iter().any(|(it, _)| it == ticket) => {}
            Some(since) => running.push((ticket.clone(), since)),
        }
    }

    /// Takes a place, or else joins the line and returns the seconds after which to ask again.
    pub fn take(&self, ticket: &Ticket, now: i64) -> Result<(), i64> {
        let State { running, waiting } = &mut *self.state(now);
        running.retain(|(it, _)| it != ticket);
        let own = waiting.iter().position(|(it, _)| it == ticket);
        let ahead = own.unwrap_or(waiting.len());
        if own.is_some() {
            waiting.remove(ahead);
        }
        if self.limit == 0 || running.len() + ahead < self.limit {
            running.push((ticket.clone(), now));
            return Ok(());
        }
        waiting.insert(ahead, (ticket.clone(), now));
        Err((RETRY_SECS * (1 + ahead / self.limit) as i64).min(IDLE_SECS))
    }

    pub fn leave_line(&self, ticket: &Ticket, now: i64) {
        self.state(now).waiting.retain(|(it, _)| it != ticket);
    }

    /// Frees the place of an object that is deleted.
    pub fn forget(&self, ticket: &Ticket, now: i64) {
        self.observe(ticket, None, now);
        self.leave_line(ticket, now);
    }

    /// How many jobs have a place, and how many wait for one.
    pub fn counts(&self, now: i64) -> (usize, usize) {
        let state = self.state(now);
        (state.running.len(), state.waiting.len())
    }

    /// Plans a store's next step. A routine job that gets no place becomes a wait.
    pub fn plan(&self, view: &mut View, attempts: &[Attempt]) -> Decision {
        let (desired, now) = (view.desired.clone(), view.now);
        let ticket = |job| Ticket::new(job, &desired.namespace, &desired.name);
        for job in [Chore::Backup, Chore::Defragmentation] {
            self.observe(&ticket(job), running_since(view, job), now);
        }
        let (mut decision, mut retry_secs) = (plan::plan(view, attempts), IDLE_SECS);
        for job in [Chore::Backup, Chore::Defragmentation] {
            if decision.pending.iter().all(|it| routine(it) != Some(job)) {
                self.leave_line(&ticket(job), now);
            }
        }
        while let Some(job) = routine(&decision.step)
            && let Err(secs) = self.take(&ticket(job), now)
        {
            view.chores.deferred.push(job);
            (decision, retry_secs) = (plan::plan(view, attempts), retry_secs.min(secs));
        }
        decision.requeue_secs = decision.requeue_secs.min(retry_secs);
        decision
    }
}

fn routine(step: &Step) -> Option<Chore> {
    match step {
        Step::CreateBackup { .. } => Some(Chore::Backup),
        Step::Defragment(_, DefragCause::Rule) => Some(Chore::Defragmentation),
        _ => None,
    }
}

fn running_since(view: &View, job: Chore) -> Option<i64> {
    let time = if job == Chore::Backup {
        plan::active_backup(view)?.creation_timestamp()
    } else {
        let attempt = &view.last_status.last_defragmentation_attempt_time;
        plan::is_defragmenting(view).then(|| attempt.clone())?
    };
    Some(time.map_or(view.now, |time| time.0.as_second()))
}
