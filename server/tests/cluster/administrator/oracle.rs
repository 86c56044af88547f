//! Judges a cluster from outside.
//!
//! - The members that serve give the same answers, and have every acknowledged write.
//! - A member to which nothing was done serves.
//! - A member that does not serve has said why, and its reason fits what was done to it.

use std::collections::BTreeSet;
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use ballast_testkit::client::Client;
use ballast_testkit::http::get;
use ballast_testkit::wait::{TIMEOUT, now};
use futures::future::join_all;

use super::world::{Machine, World};

const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Parts of the reasons that a member gives.
pub(super) const DATA_GONE: &str = "has already been bootstrapped";
pub(super) const ROLLED_BACK: &str = "has lost log entries that it acknowledged";
pub(super) const REMOVED: &str = "has been permanently removed";
pub(super) const COPY: &str = "is a copy of that member's";
pub(super) const MOVED: &str = "the cluster knows this member as";
pub(super) const MISMATCH: &str = "serves no keys because of a data mismatch";
pub(super) const OUTVOTED: &str = "conflict with committed entry";
pub(super) const NO_MAJORITY: &str = "waits for a majority";

/// What may become of a member.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expect {
    Serves,
    Says(&'static [&'static str]),
    ServesOrSays(&'static [&'static str]),
}

/// What a member does now.
#[derive(Debug)]
pub(super) enum State {
    Serves(Answer),
    /// With its last error, or with what its metrics port says.
    Exited(String),
    Runs(String),
}

/// The result of a linearizable read of all keys.
pub(super) struct Answer {
    member_id: u64,
    pub(super) revision: i64,
    kvs: Vec<KeyValue>,
}

impl std::fmt::Debug for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} keys at revision {}", self.kvs.len(), self.revision)
    }
}

impl Answer {
    pub(super) async fn of(client: &Client) -> Option<Self> {
        let request = pb::RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..Default::default()
        };
        let response = client.kv.clone().range(request).await.ok()?.into_inner();
        let header = response.header?;
        Some(Self {
            member_id: header.member_id,
            revision: header.revision,
            kvs: response.kvs,
        })
    }

    pub(super) fn keys(&self) -> BTreeSet<String> {
        let keys = self.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key));
        keys.map(String::from).collect()
    }

    /// No key is deleted, so an answer also shows the earlier revisions. A retried write may have
    /// changed its key since, so the revision of its creation counts.
    fn agrees_with(&self, other: &Self) -> bool {
        let revision = self.revision.min(other.revision);
        let until_then = |answer: &Self| -> Vec<_> {
            let kvs = answer
                .kvs
                .iter()
                .filter(|kv| kv.create_revision <= revision);
            kvs.map(|kv| (kv.key.clone(), kv.value.clone(), kv.create_revision))
                .collect()
        };
        until_then(self) == until_then(other)
    }
}

impl Expect {
    fn allows(self, state: &State) -> bool {
        match (self, state) {
            (Self::Serves | Self::ServesOrSays(_), State::Serves(_)) => true,
            (
                Self::Says(reasons) | Self::ServesOrSays(reasons),
                State::Exited(said) | State::Runs(said),
            ) => reasons.iter().any(|reason| said.contains(reason)),
            _ => false,
        }
    }
}

async fn state_of(machine: &mut Machine) -> State {
    let server = &mut machine.server;
    if !server.is_started() || server.ended().unwrap().is_some() {
        let log = server.latest_log();
        let is_reason = |line: &&str| line.contains("failed to run") || line.contains(REMOVED);
        let last = log.lines().rfind(is_reason);
        return State::Exited(last.unwrap_or("without a word").to_owned());
    }

    // A member that is not ready lets a read wait, and answers on its metrics port at once.
    let url = format!("{}/readyz", machine.metrics_url);
    let page = tokio::time::timeout(Duration::from_secs(2), get(&url)).await;
    let said = page.ok().and_then(Result::ok).unwrap_or_default().1;
    if !said.contains("is not ready")
        && let Some(answer) = Answer::of(&machine.client()).await
    {
        machine.id = answer.member_id;
        return State::Serves(answer);
    }
    State::Runs(said)
}

/// Why the members that serve are not one store with all of these keys, if they are not.
fn difference(states: &[State], acknowledged: &BTreeSet<String>) -> Option<String> {
    let answers = states.iter().filter_map(|state| match state {
        State::Serves(answer) => Some(answer),
        _ => None,
    });
    let answers: Vec<&Answer> = answers.collect();

    for answer in &answers {
        if let Some(key) = acknowledged.difference(&answer.keys()).next() {
            return Some(format!(
                "a member serves without the acknowledged key {key}"
            ));
        }
        if !answers.iter().all(|other| answer.agrees_with(other)) {
            return Some("two members give different answers".to_owned());
        }
    }
    None
}

impl World {
    /// Waits until all members do what is expected of them, and returns what that is.
    pub(super) async fn judge(&mut self) -> Vec<State> {
        let (began, mut differs_since) = (now(), None);
        loop {
            let (looked_at, acknowledged) = (now(), self.acknowledged.lock().clone());
            let states = join_all(self.machines.iter_mut().map(state_of)).await;

            let difference = difference(&states, &acknowledged);
            if difference.is_some() {
                differs_since.get_or_insert(looked_at);
            }
            if let Some(since) = differs_since {
                self.longest_difference = self.longest_difference.max(looked_at - since);
            }

            let mut pairs = self.machines.iter().zip(&states);
            let unexpected = pairs.position(|(machine, state)| !machine.expect.allows(state));
            let unexpected = unexpected.map(|index| {
                format!(
                    "m{index} does not do this: {:?}",
                    self.machines[index].expect
                )
            });
            let Some(problem) = difference.or(unexpected) else {
                return states;
            };
            assert!(now() - began < TIMEOUT, "{problem}: {states:#?}");
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// Fails if a member has reported a mismatch since its start, although all hold the same data.
    pub(super) fn assert_no_false_alarm(&self) {
        for machine in &self.machines {
            let log = machine.server.latest_log();
            let alarms = ["data mismatch", "files were deleted"];
            let alarm = alarms.into_iter().find(|alarm| log.contains(alarm));
            assert_eq!(alarm, None, "{}", machine.server.config().name);
        }
    }
}
