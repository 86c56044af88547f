//! The model of Kubernetes' traffic: which request is due when, for a profile and a size.
//!
//! Everything is periodic. A population is a number of like things, such as nodes or places for a
//! pod, each with a random phase; in each period each of them takes the population's steps.
//!
//! Promises: the same seed gives the same schedule. Times are microseconds on the model's clock.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

pub(super) const SECOND: u64 = 1_000_000;
/// When the measurement begins. Everything has a past by then, whatever the run's length.
pub(super) const START: u64 = 24 * 3_600 * SECOND;

const PODS_PER_NODE: u64 = 30;
const POD_LIFE: u64 = 3_600 * SECOND;
const EVENT_LIFE: u64 = 3_660 * SECOND;
/// The Leases that an idle control plane renews every ten seconds, and its reads in that time.
pub(super) const PLANE_LEASES: u64 = 11;
pub(super) const PLANE_READS: u64 = 14;
/// The keys of an idle control plane that never change.
pub(super) const PLANE_CONSTANTS: u64 = 189;
const LISTS_PER_SECOND: u64 = 10;
/// etcd's own scenario updates each of 10,000 pods this often, for 600 puts a second.
const UPDATE_PERIOD: u64 = 10_000 * SECOND / 600;
/// The version of a pod that runs and is ready.
pub(super) const READY: usize = 4;

/// A kind of traffic. Its size counts nodes, unless the variant says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Profile {
    /// No client at all.
    Rest,
    /// The nodes' Leases and statuses.
    Heartbeat,
    /// Also pods that come and go, and their Events.
    Busy,
    /// `Busy` with pods of 100 KB.
    Large,
    /// `Busy` with random bytes as values.
    Random,
    /// Idle control planes, which the size counts.
    Tenants,
    /// Updates of long-lived pods, which the size counts.
    Updates,
}

/// Changes the live data and keeps the rates, by changing how long things live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lives {
    /// Divides the lives of pods and Events.
    pub(super) divide: u64,
    /// Multiplies the lives of pods.
    pub(super) stretch: u64,
}

/// One request of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    RenewNode,
    NodeStatus,
    /// Writes this version of a pod.
    Pod(usize),
    DeletePod,
    ReadPod,
    /// Creates this one of a pod's Events.
    Event(usize),
    UpdatePod,
    RenewPlane,
    ReadPlane,
    List,
}

impl Action {
    /// Whether the action changes an object whose revision the generator keeps.
    pub(super) fn changes_object(self) -> bool {
        self.is_write() && !matches!(self, Self::Event(_))
    }

    pub(super) fn is_write(self) -> bool {
        !matches!(self, Self::ReadPod | Self::ReadPlane | Self::List)
    }
}

/// A pod's life, in milliseconds after its creation or, if negative, before its successor's. The
/// requests are as many as a real pod with a readiness probe causes.
const POD_STEPS: [(i64, Action); 25] = [
    (0, Action::Pod(0)),
    (900, Action::ReadPod),
    (1_000, Action::Pod(1)),
    (1_100, Action::Event(0)),
    (1_900, Action::ReadPod),
    (2_000, Action::Pod(2)),
    (3_000, Action::Event(1)),
    (3_200, Action::Event(2)),
    (3_400, Action::Event(3)),
    (3_900, Action::ReadPod),
    (4_000, Action::Pod(3)),
    (5_900, Action::ReadPod),
    (6_000, Action::Pod(READY)),
    (-6_100, Action::ReadPod),
    (-6_000, Action::Pod(5)),
    (-5_900, Action::Event(4)),
    (-4_100, Action::ReadPod),
    (-4_000, Action::Pod(6)),
    (-3_100, Action::ReadPod),
    (-3_000, Action::Pod(7)),
    (-2_700, Action::ReadPod),
    (-2_400, Action::ReadPod),
    (-2_100, Action::ReadPod),
    (-2_000, Action::Pod(8)),
    (-1_000, Action::DeletePod),
];

/// A request and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Due {
    pub(super) at: u64,
    pub(super) action: Action,
    /// Which one of its population this is about.
    pub(super) index: u64,
    /// The same, but unique over all populations.
    pub(super) slot: usize,
    /// The number of the period, and the time at which it began.
    pub(super) cycle: u64,
    pub(super) began: u64,
}

#[derive(Debug)]
struct Population {
    period: u64,
    /// Sorted.
    phases: Vec<u64>,
    /// Sorted offsets into the period.
    steps: Vec<(u64, Action)>,
    first_slot: usize,
}

impl Population {
    /// The `turn`th time since the model's beginning that anyone takes this step.
    fn due(&self, step: usize, turn: u64) -> Due {
        let count = self.phases.len() as u64;
        let (cycle, index) = (turn / count, turn % count);
        let began = cycle * self.period + self.phases[index as usize];
        let (offset, action) = self.steps[step];
        Due {
            at: began + offset,
            action,
            index,
            slot: self.first_slot + index as usize,
            cycle,
            began,
        }
    }

    /// The first turn of a step at or after `time`.
    fn first_turn(&self, step: usize, time: u64) -> u64 {
        let time = time - self.steps[step].0;
        let index = self
            .phases
            .partition_point(|&phase| phase < time % self.period);
        time / self.period * self.phases.len() as u64 + index as u64
    }

    /// The last write of an object before `time`.
    fn last_write(&self, index: usize, time: u64) -> Option<Due> {
        let since = time - 1 - self.phases[index];
        let is_done = |&(offset, action): &(u64, Action)| {
            action.changes_object() && offset <= since % self.period
        };
        let turn = since / self.period * self.phases.len() as u64 + index as u64;
        Some(self.due(self.steps.iter().rposition(is_done)?, turn))
    }
}

/// The traffic of one profile at one size.
#[derive(Debug)]
pub(super) struct Model {
    pub(super) profile: Profile,
    pub(super) nodes: u64,
    /// The number of places for a pod.
    pub(super) pods: u64,
    /// The number of control planes, and of API servers in each.
    pub(super) planes: u64,
    pub(super) api_servers: u64,
    pub(super) event_life: u64,
    pub(super) seed: u64,
    populations: Vec<Population>,
}

impl Model {
    pub(super) fn new(profile: Profile, size: u64, lives: Lives, seed: u64) -> Self {
        let Lives { divide, stretch } = lives;
        let (nodes, pods, planes, api_servers) = match profile {
            Profile::Rest => (0, 0, 0, 0),
            Profile::Heartbeat => (size, 0, 1, 3),
            Profile::Busy | Profile::Large | Profile::Random => (
                size,
                (size * PODS_PER_NODE * stretch).div_ceil(divide),
                1,
                3,
            ),
            Profile::Tenants => (0, 0, size, 1),
            Profile::Updates => (0, size, 1, 3),
        };
        let mut model = Self {
            profile,
            nodes,
            pods,
            planes,
            api_servers,
            event_life: EVENT_LIFE / divide,
            seed,
            populations: Vec::new(),
        };
        model.add(nodes, 10 * SECOND, &[(0, Action::RenewNode)]);
        model.add(nodes, 300 * SECOND, &[(0, Action::NodeStatus)]);
        model.add(
            planes * PLANE_LEASES,
            10 * SECOND,
            &[(0, Action::RenewPlane)],
        );
        model.add(planes * PLANE_READS, 10 * SECOND, &[(0, Action::ReadPlane)]);
        if profile == Profile::Updates {
            model.add(pods, UPDATE_PERIOD, &[(0, Action::UpdatePod)]);
        } else {
            model.add(pods, POD_LIFE * stretch / divide, &POD_STEPS);
        }
        if nodes > 0 {
            model.add(10 * LISTS_PER_SECOND, 10 * SECOND, &[(0, Action::List)]);
        }
        model
    }

    fn add(&mut self, count: u64, period: u64, steps: &[(i64, Action)]) {
        if count == 0 {
            return;
        }
        let first_slot = self.slots();
        let base = mix(self.seed).wrapping_add(first_slot as u64);
        let phase = |index| mix(base.wrapping_add(index)) % period;
        let mut phases: Vec<u64> = (0..count).map(phase).collect();
        phases.sort_unstable();
        let offset = |ms: i64| (ms * 1_000).rem_euclid(period as i64) as u64;
        self.populations.push(Population {
            period,
            phases,
            steps: steps
                .iter()
                .map(|&(ms, action)| (offset(ms), action))
                .collect(),
            first_slot,
        });
    }

    pub(super) fn slots(&self) -> usize {
        self.populations.iter().map(|all| all.phases.len()).sum()
    }

    pub(super) fn requests_per_second(&self) -> f64 {
        let rate =
            |all: &Population| (all.phases.len() * all.steps.len()) as f64 / all.period as f64;
        self.populations.iter().map(rate).sum::<f64>() * SECOND as f64
    }

    /// The last write of each object that exists just before `time`, without the Events.
    pub(super) fn objects_at(&self, time: u64) -> impl Iterator<Item = Due> {
        let writes = self.populations.iter().flat_map(move |all| {
            (0..all.phases.len()).filter_map(move |index| all.last_write(index, time))
        });
        writes.filter(|due| due.action != Action::DeletePod)
    }

    /// The wanted requests that are due from `from` until just before `to`, in that order.
    pub(super) fn schedule(
        &self,
        from: u64,
        to: u64,
        wanted: fn(Action) -> bool,
    ) -> impl Iterator<Item = Due> {
        let mut next = BinaryHeap::new();
        for (number, all) in self.populations.iter().enumerate() {
            for step in (0..all.steps.len()).filter(|&step| wanted(all.steps[step].1)) {
                let turn = all.first_turn(step, from);
                next.push(Reverse((all.due(step, turn).at, number, step, turn)));
            }
        }
        std::iter::from_fn(move || {
            let mut first = next.peek_mut()?;
            let Reverse((at, number, step, turn)) = *first;
            let all = &self.populations[number];
            *first = Reverse((all.due(step, turn + 1).at, number, step, turn + 1));
            (at < to).then(|| all.due(step, turn))
        })
    }
}

/// Turns a number into one that looks random (SplitMix64).
pub(super) fn mix(number: u64) -> u64 {
    let mut bits = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const fn lives(divide: u64, stretch: u64) -> Lives {
        Lives { divide, stretch }
    }

    /// The wanted requests per second, over five minutes.
    fn rate(model: &Model, wanted: fn(Action) -> bool) -> f64 {
        model.schedule(START, START + 300 * SECOND, wanted).count() as f64 / 300.0
    }

    #[track_caller]
    fn assert_near(value: f64, expected: f64) {
        assert!(
            (value / expected - 1.0).abs() < 0.05,
            "{value} is not {expected}"
        );
    }

    #[test]
    fn each_profile_writes_at_its_documented_rate() {
        for (profile, size, writes) in [
            (Profile::Heartbeat, 1_000, 103.0),
            (Profile::Busy, 1_000, 230.0),
            (Profile::Tenants, 100, 110.0),
            (Profile::Updates, 10_000, 600.0),
        ] {
            assert_near(
                rate(&Model::new(profile, size, lives(1, 1), 1), Action::is_write),
                writes,
            );
        }
        assert_eq!(Model::new(Profile::Rest, 1, lives(1, 1), 1).slots(), 0);
    }

    #[test]
    fn the_lives_change_the_live_data_and_keep_the_rates() {
        for (lives, live_pods) in [
            (lives(1, 1), 30_000.0),
            (lives(10, 1), 3_000.0),
            (lives(1, 10), 300_000.0),
        ] {
            let model = Model::new(Profile::Busy, 1_000, lives, 1);
            assert_near(rate(&model, Action::is_write), 230.0);
            assert_near(rate(&model, |action| action == Action::ReadPod), 83.0);
            assert_near(rate(&model, |action| action == Action::List), 10.0);
            assert_near(rate(&model, |_| true), model.requests_per_second());
            let pods = model
                .objects_at(START)
                .filter(|due| matches!(due.action, Action::Pod(_)));
            assert_near(pods.count() as f64, live_pods);
        }
    }

    #[test]
    fn the_seed_decides_the_schedule_and_it_can_be_cut_anywhere() {
        let requests = |seed, from, to| -> Vec<Due> {
            let model = Model::new(Profile::Busy, 50, lives(1, 1), seed);
            model.schedule(from, to, |_| true).collect()
        };
        let end = START + 60 * SECOND;
        let whole = requests(1, START, end);
        assert!(whole.is_sorted_by_key(|due| due.at));
        let cut = whole[100].at;
        assert_eq!(
            [requests(1, START, cut), requests(1, cut, end)].concat(),
            whole
        );
        assert_ne!(requests(2, START, end), whole);
    }

    #[test]
    fn the_schedule_leads_from_one_state_to_a_later_one() {
        let model = Model::new(Profile::Busy, 100, lives(100, 1), 1);
        let state = |time| -> BTreeMap<usize, Due> {
            model.objects_at(time).map(|due| (due.slot, due)).collect()
        };
        let (mut objects, end) = (state(START), START + 100 * SECOND);
        for due in model.schedule(START, end, Action::changes_object) {
            let before = match due.action {
                Action::DeletePod => objects.remove(&due.slot),
                _ => objects.insert(due.slot, due),
            };
            assert_eq!(before.is_none(), due.action == Action::Pod(0), "{due:?}");
        }
        assert_eq!(objects, state(end));
    }
}
