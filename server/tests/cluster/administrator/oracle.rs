//! Judges a cluster from outside.
//!
//! - The members that serve give the same answers, and have every acknowledged write.
//! - An untouched majority keeps serving: none of its members exits or withholds keys, even for a
//!   moment. The one exception is a majority that began empty (`restores.rs`).
//! - A member that does not serve has said why, and its reason fits what was done to it.
//! - Following the printed advice ends in one healthy store. `advice.rs` gives up only the writes
//!   whose loss the advice has announced.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use ballast_api::supervision;
use ballast_testkit::client::Client;
use ballast_testkit::wait::{now, wait_for};
use futures::future::join_all;

use super::lab::get;
use super::world::{Machine, World};

const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// Parts of the reasons that a member gives.
pub(super) const DATA_GONE: &str = "has already been bootstrapped";
pub(super) const ROLLED_BACK: &str = "has lost log entries that it acknowledged";
pub(super) const REMOVED: &str = "has been permanently removed";
pub(super) const COPY: &str = "is a copy of that member's";
pub(super) const MOVED: &str = "the cluster knows this member as";
pub(super) const MISMATCH: &str = "serves no keys because of a data mismatch";
pub(super) const BEHIND_LOG: &str = "the end of the database is missing";
pub(super) const AHEAD_OF_LOG: &str = "the end of the log is missing";
pub(super) const OTHER_CLUSTER: &str = "ID mismatch";
pub(super) const NO_LEADER: &str = "waits for a leader";
/// What a member logs when it begins to withhold keys.
pub(super) const STOPPED: &str = "data mismatch; this member serves no keys";

/// What may become of a member.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expect {
    Serves,
    /// The member may serve until it finds out.
    Says(&'static [&'static str]),
    NeverServes(&'static [&'static str]),
    /// The member may also wait, while too few others are left for a majority.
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

impl State {
    /// Why the member does not serve.
    pub(super) fn reason(&self) -> Option<&str> {
        match self {
            Self::Serves(_) => None,
            Self::Exited(said) | Self::Runs(said) => Some(said),
        }
    }

    pub(super) fn serves(&self) -> bool {
        self.reason().is_none()
    }

    pub(super) fn says(&self, reason: &str) -> bool {
        self.reason().is_some_and(|said| said.contains(reason))
    }
}

/// Whether too few members are left to elect a leader.
pub(super) fn is_majority_out(states: &[State]) -> bool {
    let is_out = |state: &&State| matches!(state, State::Exited(_)) || state.says(MISMATCH);
    states.iter().filter(is_out).count() > states.len() / 2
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
    fn allows(self, state: &State, all: &[State]) -> bool {
        let says_one = |reasons: &[&str]| reasons.iter().any(|reason| state.says(reason));
        match self {
            Self::Serves => state.serves(),
            Self::Says(reasons) | Self::NeverServes(reasons) => says_one(reasons),
            Self::ServesOrSays(reasons) => {
                let must_wait = matches!(state, State::Runs(_)) && is_majority_out(all);
                state.serves() || says_one(reasons) || must_wait
            }
        }
    }
}

impl Machine {
    pub(super) fn must_keep_serving(&mut self) {
        self.expect = Expect::Serves;
        self.own_data = None;
        self.untouched_since
            .get_or_insert_with(|| self.server.latest_log().len());
    }

    /// Fails on what no waiting can put right.
    fn assert_no_breach(&self, state: &State, all: &[State]) {
        let name = &self.server.config().name;
        if let Some(since) = self.untouched_since {
            let log = self.server.latest_log();
            let stop = log[since..].lines().find(|line| line.contains(STOPPED));
            let stop = stop.or(state.reason().filter(|_| state.says(MISMATCH)));
            assert_eq!(stop, None, "{name} is untouched, and has stopped serving");
        }

        let is_final = matches!(
            (self.expect, state),
            (_, State::Exited(_)) | (Expect::NeverServes(_), State::Serves(_))
        );
        assert!(
            !is_final || self.expect.allows(state, all),
            "{name} does not do this: {:?}: {all:#?}",
            self.expect
        );
    }
}

pub(super) async fn state_of(machine: &mut Machine) -> State {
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
        let (began, mut troubled_since) = (now(), None);
        loop {
            let (looked_at, acknowledged) = (now(), self.acknowledged.lock().keys.clone());
            let states = join_all(self.machines.iter_mut().map(state_of)).await;
            for (machine, state) in self.machines.iter().zip(&states) {
                machine.assert_no_breach(state, &states);
            }

            if let Some(since) = troubled_since {
                self.longest_trouble = self.longest_trouble.max(looked_at - since);
            }
            let trouble = difference(&states, &acknowledged).or_else(|| self.outage(&states));
            troubled_since = trouble
                .as_ref()
                .map(|_| troubled_since.unwrap_or(looked_at));

            let Some(problem) = trouble.or_else(|| self.unexpected(&states)) else {
                for (machine, state) in self.machines.iter_mut().zip(&states) {
                    if state.serves() {
                        machine.must_keep_serving();
                    }
                }
                return states;
            };
            assert!(now() - began < self.pace.patience, "{problem}: {states:#?}");
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// An untouched majority may pause, but only for an election.
    fn outage(&self, states: &[State]) -> Option<String> {
        let is_untouched = |index: &usize| self.machines[*index].untouched_since.is_some();
        let untouched: Vec<usize> = (0..states.len()).filter(is_untouched).collect();
        let silent = untouched.iter().find(|index| !states[**index].serves())?;
        (untouched.len() >= self.majority())
            .then(|| format!("m{silent} is untouched, and does not serve"))
    }

    fn unexpected(&self, states: &[State]) -> Option<String> {
        // A leader with lease reads rightly answers until its lease ends, but takes no write.
        let exited = states
            .iter()
            .filter(|state| matches!(state, State::Exited(_)));
        if exited.count() >= self.majority() && states.iter().any(State::serves) {
            return Some("a member serves, although a majority has exited".to_owned());
        }

        // A member names its remedy only when most of its peers have refused it.
        let is_unsure = |state: &State| {
            state.says("waits for a leader to call")
                && state.says(OTHER_CLUSTER)
                && !state.says(MOVED)
        };
        if states.iter().any(is_unsure) {
            return Some("a member of another cluster has no remedy".to_owned());
        }

        // Such a member advises a choice that would throw the serving store away.
        let is_undecided = |state: &State| state.says("neither has a majority");
        let serving = states.iter().filter(|state| state.serves()).count();
        if serving >= self.majority() && states.iter().any(is_undecided) {
            return Some("a member sees no majority, although one serves".to_owned());
        }

        let mut pairs = self.machines.iter().zip(states);
        let index = pairs.position(|(machine, state)| !machine.expect.allows(state, states))?;
        Some(format!(
            "m{index} does not do this: {:?}",
            self.machines[index].expect
        ))
    }

    /// Waits until all machines, and no others, are members of one store that reports no problem.
    pub(super) async fn assert_one_healthy_store(&self) {
        let listed: BTreeSet<u64> = self
            .members()
            .await
            .iter()
            .map(|member| member.id)
            .collect();
        assert_eq!(
            listed,
            self.machines.iter().map(|machine| machine.id).collect()
        );

        let is_healthy = || async {
            let mut stores = BTreeSet::new();
            for (index, machine) in self.machines.iter().enumerate() {
                let status = machine
                    .client()
                    .maintenance
                    .status(pb::StatusRequest {})
                    .await?;
                let (metadata, status, _) = status.into_parts();
                let mismatches = supervision::mismatches(&metadata).mismatches;
                ensure!(mismatches.is_empty(), "m{index} reports {mismatches:?}");
                ensure!(
                    status.errors.is_empty(),
                    "m{index} reports {:?}",
                    status.errors
                );
                stores.insert((status.header.unwrap().cluster_id, status.leader));
            }
            ensure!(
                stores.len() == 1,
                "the clusters and their leaders are {stores:x?}"
            );
            Ok(Some(()))
        };
        wait_for("one healthy store", self.pace.patience, is_healthy)
            .await
            .unwrap();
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
