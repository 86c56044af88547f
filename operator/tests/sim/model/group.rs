//! Models the members: their identity, elections, replication and membership changes.
//!
//! The rules are those of the server's `bootstrap`, and of its handlers for changes of members.

use ballast_api::ballast::v1::Loss;
use ballast_api::supervision::exit;
use ballast_api::{ClusterId, MemberId};
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::view::Transport;
use ballast_operator::store::{Alarm, AlarmType, Change, Member, Scheme};
use rand::prelude::*;

use super::kubelet::{Claim, Defect, Disk, Node, Pod};
use super::mismatch::Sides;
use super::{MIB, World};

pub(crate) const LOG_END: u64 = 200_000;
const HEALTH_INTERVAL_SECS: i64 = 5;
const LEARNERS_MAX: usize = 2;
/// The live data of a new store.
pub(crate) const DATA_BYTES: i64 = 200 * MIB;
/// The room that the log takes on a volume.
const LOG_BYTES: i64 = 128 * MIB;
/// What a defragmentation must leave free.
const RESERVE_BYTES: i64 = 32 * MIB;

#[derive(Clone, Default)]
pub(crate) struct Raft {
    /// The number in the cluster's token.
    pub epoch: u32,
    pub term: u64,
    pub members: Vec<Peer>,
    /// None without a quorum.
    pub leader: Option<MemberId>,
    pub alarms: Vec<Alarm>,
    pub sides: Sides,
    pub revision: i64,
    /// Bytes of live data.
    pub live: i64,
    /// Bytes that a compaction would free.
    pub history: i64,
    /// Clients have been admitted, so there is data to lose.
    pub has_data: bool,
    election_at: Option<i64>,
    members_added: u64,
}

#[derive(Clone)]
pub(crate) struct Peer {
    pub entry: Member,
    pub ordinal: Ordinal,
    pub scheme: Scheme,
    has_run: bool,
}

/// A running member.
#[derive(Clone, Copy)]
pub(crate) struct Process {
    pub id: MemberId,
    pub learner: bool,
    /// Since when it has been in contact with a leader.
    pub active_since: Option<i64>,
    /// It has caught up with a leader since its start. Until then its client port is silent.
    pub answers: bool,
    pub defragments_until: Option<i64>,
    /// A copy of its claim's disk, as of the last tick.
    pub disk: Disk,
    scheme: Scheme,
    partitioned: bool,
}

impl Process {
    /// Whether it is a voter that acknowledges writes.
    pub(crate) fn is_working(&self) -> bool {
        !self.learner && self.active_since.is_some() && !self.is_full()
    }

    /// A member without room for its log still votes and reads.
    pub(crate) fn is_full(&self) -> bool {
        self.disk.defect == Some(Defect::Full)
    }
}

/// A founder derives both IDs from its flags, so founding again yields the same ones.
pub(crate) fn founder(epoch: u32) -> (ClusterId, MemberId) {
    let offset = u64::from(epoch) << 12;
    (ClusterId(offset + 0xc1), MemberId(offset + 1))
}

impl Raft {
    pub(crate) fn cluster_id(&self) -> ClusterId {
        founder(self.epoch).0
    }

    pub(crate) fn member(&self, id: MemberId) -> Option<&Peer> {
        self.members.iter().find(|peer| peer.entry.id == id)
    }

    pub(crate) fn at(&self, ordinal: Ordinal) -> Option<&Peer> {
        self.members.iter().find(|peer| peer.ordinal == ordinal)
    }

    fn leading(&self) -> Option<&Peer> {
        self.member(self.leader?)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &Peer> {
        self.members.iter().filter(|peer| !peer.entry.learner)
    }

    pub(crate) fn is_corrupt(&self, id: MemberId) -> bool {
        self.alarms.contains(&Alarm {
            member: Some(id),
            kind: AlarmType::Corrupt,
        })
    }

    pub(crate) fn bytes_in_use(&self) -> i64 {
        self.live + self.history
    }

    pub(crate) fn raise_no_space(&mut self) {
        for peer in &self.members {
            let alarm = Alarm {
                member: Some(peer.entry.id),
                kind: AlarmType::Nospace,
            };
            if !self.alarms.contains(&alarm) {
                self.alarms.push(alarm);
            }
        }
    }

    fn member_mut(&mut self, id: MemberId) -> &mut Peer {
        self.members
            .iter_mut()
            .find(|peer| peer.entry.id == id)
            .unwrap()
    }
}

pub(crate) fn accepts(transport: Transport, scheme: Scheme) -> bool {
    matches!(
        (transport, scheme),
        (Transport::Both, _) | (Transport::Tls, Scheme::Https) | (Transport::Plain, Scheme::Http)
    )
}

fn can_dial(from: &Pod, to: &Pod, scheme: Scheme, now: i64) -> bool {
    accepts(to.facts.transport, scheme)
        && (scheme == Scheme::Http || from.files.handshake(&to.files, now))
}

fn are_connected(a: &Pod, b: &Pod, now: i64) -> bool {
    let (Some(p), Some(q)) = (&a.process, &b.process) else {
        return false;
    };
    p.id == q.id
        || (!p.partitioned
            && !q.partitioned
            && can_dial(a, b, q.scheme, now)
            && can_dial(b, a, p.scheme, now))
}

impl World {
    pub(crate) fn process(&self, peer: &Peer) -> Option<&Process> {
        let process = self.pods.get(&peer.ordinal)?.process.as_ref();
        process.filter(|process| process.id == peer.entry.id)
    }

    /// Starts a member on the claim with this index, or returns its exit status.
    pub(super) fn start_member(
        &mut self,
        ordinal: Ordinal,
        pod: &Pod,
        index: usize,
    ) -> Result<Process, u8> {
        let (_, scheme) = *pod
            .initial_cluster
            .iter()
            .find(|(n, _)| *n == ordinal)
            .unwrap();
        let id = match self.claims[index].disk.id {
            Some(id) => id,
            None if pod.founds => {
                self.found(index, scheme);
                founder(0).1
            }
            None => self
                .join(ordinal, scheme, pod)
                .inspect(|id| self.check_joining(index, *id))?,
        };
        self.claims[index].disk.id = Some(id);
        self.raft.member(id).ok_or(exit::REMOVED)?;
        Ok(Process {
            id,
            learner: false,
            active_since: None,
            answers: false,
            defragments_until: None,
            disk: Disk::default(),
            scheme: Scheme::Http,
            partitioned: false,
        })
    }

    /// Puts a new cluster of one member on the claim, as a first start or a restore does.
    pub(super) fn found(&mut self, index: usize, scheme: Scheme) {
        self.check_founding();
        self.begin_epoch(0, index, scheme);
    }

    pub(super) fn begin_epoch(&mut self, epoch: u32, index: usize, scheme: Scheme) {
        let (_, id) = founder(epoch);
        self.raft = Raft {
            epoch,
            live: DATA_BYTES,
            ..Raft::default()
        };
        self.restore_accounts();
        let Claim { facts, disk, .. } = &mut self.claims[index];
        (disk.id, disk.applied) = (Some(id), LOG_END);
        let url = self.desired.peer_url(facts.ordinal, scheme);
        self.list(id, url, false);
    }

    /// The bytes available on the volume of a running member.
    pub(crate) fn disk_free(&self, pod: &Pod) -> i64 {
        let Claim { facts, disk, .. } = &self.claims[self.claim_index(&pod.facts.claim).unwrap()];
        let used = self.raft.bytes_in_use() + disk.free + LOG_BYTES;
        match disk.defect {
            Some(Defect::Full) => 0,
            _ => (facts.capacity.unwrap() - used).max(0),
        }
    }

    /// Whether the disk has room for the copy that a defragmentation writes.
    pub(crate) fn can_defragment(&self, pod: &Pod) -> bool {
        let in_use = self.raft.bytes_in_use();
        let copy = in_use + (in_use / 4).min(pod.process.unwrap().disk.free);
        self.disk_free(pod) >= copy + RESERVE_BYTES
    }

    fn join(&self, ordinal: Ordinal, scheme: Scheme, pod: &Pod) -> Result<MemberId, u8> {
        if pod.initial_cluster.len() == 1 {
            return Err(exit::DATA_LOST);
        }
        let answered = pod.initial_cluster.iter().any(|(n, scheme)| {
            self.pods.get(n).is_some_and(|other| {
                other
                    .process
                    .is_some_and(|p| p.disk.applied > 0 && !p.partitioned)
                    && can_dial(pod, other, *scheme, self.clock.now)
            })
        });
        match self
            .raft
            .at(ordinal)
            .filter(|peer| answered && peer.scheme == scheme)
        {
            Some(peer) if peer.has_run => Err(exit::DATA_LOST),
            Some(peer) => Ok(peer.entry.id),
            None => Err(1),
        }
    }

    fn list(&mut self, id: MemberId, peer_url: String, learner: bool) {
        let ordinal = self.desired.ordinal_of_url(&peer_url).unwrap();
        let entry = Member {
            id,
            peer_url,
            learner,
        };
        self.raft.members.push(Peer {
            ordinal,
            scheme: entry.scheme(),
            entry,
            has_run: false,
        });
    }

    pub(super) fn run_group(&mut self, secs: i64) {
        self.run_members(secs);
        self.elect();
        let now = self.clock.now;
        let leader = self.raft.leading().map(|peer| &self.pods[&peer.ordinal]);
        let follows = |pod| leader.is_some_and(|leader| are_connected(leader, pod, now));
        let following: Vec<bool> = self.pods.values().map(follows).collect();
        for (pod, follows) in self.pods.values_mut().zip(following) {
            self.raft.has_data |= follows && pod.facts.marks.serving;
            if let Some(process) = &mut pod.process {
                process.active_since = follows.then_some(process.active_since.unwrap_or(now));
                process.answers |= follows && process.disk.applied == LOG_END;
                // Clients write all the time, and any member that is asked checks its own quota.
                if follows && pod.facts.marks.serving && self.raft.live >= pod.inputs.quota {
                    self.raft.raise_no_space();
                }
                if follows && process.disk.applied < LOG_END && process.disk.defect.is_none() {
                    self.clock.reached(now + 2);
                }
            }
        }
    }

    fn run_members(&mut self, secs: i64) {
        for Claim {
            facts, disk, node, ..
        } in &mut self.claims
        {
            let Some(pod) = self.pods.get_mut(&facts.ordinal) else {
                continue;
            };
            let Some(process) = pod.process.as_mut().filter(|p| disk.id == Some(p.id)) else {
                continue;
            };
            let Some(peer) = self
                .raft
                .members
                .iter_mut()
                .find(|m| m.entry.id == process.id)
            else {
                pod.process = None;
                continue;
            };
            if process.active_since.is_some() {
                let per_second = match disk.defect {
                    Some(Defect::Stalled) if process.learner => 0,
                    Some(Defect::Slow) if process.learner => 100,
                    Some(Defect::Full) => 0,
                    _ => LOG_END / 2,
                };
                disk.applied = LOG_END.min(disk.applied + per_second * secs as u64);
            }
            if process
                .defragments_until
                .take_if(|end| self.clock.reached(*end))
                .is_some()
            {
                disk.free = 0;
            }
            peer.has_run |= disk.applied > 0;
            (process.learner, process.scheme) = (peer.entry.learner, peer.scheme);
            (process.disk, process.partitioned) = (*disk, matches!(node, Node::Partitioned));
            if self.raft.sides.is_isolated(process.id) {
                (process.partitioned, process.answers) = (true, true);
            }
        }
    }

    fn can_lead(&self, peer: &Peer) -> bool {
        let Some(own) = self.process(peer).and(self.pods.get(&peer.ordinal)) else {
            return false;
        };
        let votes = self.pods.values().filter(|pod| {
            matches!(pod.process, Some(Process { learner: false, .. }))
                && are_connected(own, pod, self.clock.now)
        });
        votes.count() * 2 > self.raft.voters().count()
            && !self.raft.sides.is_outvoted(peer.entry.id)
    }

    fn elect(&mut self) {
        if self.raft.leading().is_some_and(|peer| self.can_lead(peer)) {
            return;
        }
        let candidates = self.raft.voters().filter(|peer| self.can_lead(peer));
        let candidates: Vec<MemberId> = candidates.map(|peer| peer.entry.id).collect();
        let time = self.raft.election_at.take().unwrap_or_else(|| self.soon());
        self.raft.leader = None;
        match candidates.choose(&mut self.rng) {
            Some(id) if self.clock.reached(time) => {
                (self.raft.leader, self.raft.term) = (Some(*id), self.raft.term + 1);
                self.log(format_args!("  member {id} is elected"));
            }
            Some(_) => self.raft.election_at = Some(time),
            None => {}
        }
    }

    /// Has the leader validate and make a change.
    pub(crate) fn change(&mut self, change: Change) -> Result<(), &'static str> {
        self.validate(&change)?;
        match change {
            Change::AddLearner { peer_url } => {
                self.raft.members_added += 1;
                self.list(
                    MemberId(founder(self.raft.epoch).1.0 + self.raft.members_added),
                    peer_url,
                    true,
                );
            }
            Change::Promote(id) => self.raft.member_mut(id).entry.learner = false,
            Change::Remove(id) => self.raft.members.retain(|peer| peer.entry.id != id),
            Change::SetPeerUrl { id, peer_url } => {
                let peer = self.raft.member_mut(id);
                peer.entry.peer_url = peer_url;
                peer.scheme = peer.entry.scheme();
            }
            Change::MoveLeader(id) => self.raft.leader = Some(id),
            Change::Disarm(alarm) => self.raft.alarms.retain(|raised| *raised != alarm),
            Change::ReportLoss { seen_revision, .. } => self.raft.sides.losses.push(Loss {
                seen_revision,
                stops: self.raft.revision < seen_revision,
                ..Loss::default()
            }),
            Change::AcceptLoss => self.raft.sides.losses.clear(),
            Change::Compact(_) => {
                for claim in &mut self.claims {
                    claim.disk.free += self.raft.history;
                }
                self.raft.history = 0;
            }
        }
        Ok(())
    }

    /// The check for started voters is left out: a promoted learner has always started.
    fn validate(&self, change: &Change) -> Result<(), &'static str> {
        let process = |id: &MemberId| self.process(self.raft.member(*id)?);
        let voters = self.raft.voters().count();
        let is_healthy = |p: &&Process| {
            Some(p.id) == self.raft.leader
                || p.active_since
                    .is_some_and(|t| self.clock.now - t > HEALTH_INTERVAL_SECS)
        };
        let healthy = self
            .raft
            .voters()
            .filter_map(|peer| self.process(peer))
            .filter(is_healthy)
            .count();
        let works = |id| process(id).is_some_and(Process::is_working);
        let (working, _) = self.census();
        Err(match change {
            Change::MoveLeader(id) if !works(id) => "bad leader transferee",
            Change::MoveLeader(_) => return Ok(()),
            _ if working * 2 <= voters => "no majority has room for the entry",
            Change::AddLearner { .. } if voters > 1 && healthy <= voters.div_ceil(2) => {
                "unhealthy cluster"
            }
            Change::AddLearner { .. } if self.raft.members.len() - voters >= LEARNERS_MAX => {
                "too many learners"
            }
            Change::Promote(id)
                if process(id).is_none_or(|p| p.disk.applied < LOG_END / 10 * 9) =>
            {
                "learner not ready"
            }
            Change::Remove(id) if works(id) && healthy - 1 < 1 + (voters - 1) / 2 => {
                "unhealthy cluster"
            }
            _ => return Ok(()),
        })
    }
}
