//! What the planner knows of restores in place, and which claims belong to the store's epoch.
//!
//! Each restore in place begins an epoch. Only the claims of the highest epoch are in the slots, so
//! the one patch that gives a staged claim its epoch takes all old members out of the store.

use ballast_api::{ClusterId, MemberId};

use super::{Presence, View, Volume};
use crate::cluster::desired::names::Ordinal;
use crate::crd::{RestoredData, StoreBackup, StoreRestore};

/// So many earlier cluster IDs are kept for the archiver. The archive itself remembers the rest.
const REPLACED_IDS_MAX: usize = 10;

/// The objects that concern a store's restores in place.
#[derive(Clone, Debug, Default)]
pub struct InPlace {
    pub epoch: u32,
    /// The unfinished StoreRestores of this store.
    pub restores: Vec<StoreRestore>,
    /// The StoreBackups that they name.
    pub sources: Vec<StoreBackup>,
    /// The claims outside the slots: staged ones, and those of earlier epochs.
    pub outside: Vec<Volume>,
    pub jobs: Vec<Job>,
}

/// How long the claims that a restore has replaced are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub until: i64,
    /// The restored store's first revision. A backup below it is one of the old store.
    pub revision: i64,
}

/// A pod that fills the staged claim, or reads a stopped member's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    pub name: String,
    /// `Differs` if it has ended without a result, or has not finished with an earlier spec.
    pub presence: Presence,
    /// When the grace period of a terminating pod ends.
    pub deadline: Option<i64>,
    /// The UID of its StoreRestore.
    pub restore: String,
    pub claim: String,
    /// The member's claim that a fill reads.
    pub source_claim: Option<String>,
    pub state: JobState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobState {
    /// With the reason why it does not advance, if there is one.
    Pending(Option<String>),
    Running,
    Failed(String),
    /// A kubelet has ended the fill, for lack of disk or memory.
    Evicted {
        pod_uid: String,
        message: String,
    },
    Surveyed(Survey),
    Filled(Box<Filled>),
}

/// What `ballast check` found on a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    pub cluster_id: Option<ClusterId>,
    /// Of the last entry in the log. The database may be behind it.
    pub term: u64,
    pub index: u64,
    pub revision: i64,
    pub problem: Option<String>,
}

/// A staged claim that was restored and then checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filled {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
    /// The cluster whose data it holds. A backup does not say.
    pub source_cluster: Option<String>,
    pub data: RestoredData,
}

impl Volume {
    /// Whether a restore is filling the claim, and has not switched to it.
    pub fn is_staged(&self) -> bool {
        self.staged_for.is_some() && self.marks.epoch == 0
    }
}

impl View {
    /// Sorts all of the store's claims into the slots, or outside them.
    pub fn set_volumes(&mut self, all: Vec<Volume>) {
        let reached = |v: &Volume| v.marks.epoch + u32::from(v.replaced.is_some());
        let recorded = self.last_status.epoch.unwrap_or(0);
        let epoch = all.iter().map(reached).fold(recorded, u32::max);
        let mut newest = all.iter().filter(|volume| volume.marks.epoch == epoch);
        let id = newest.find_map(|volume| volume.marks.cluster_id);
        if epoch > recorded {
            self.forget_replaced_cluster(epoch, id);
        }
        self.in_place.epoch = epoch;
        // A claim that release 7e08721 has made has no epoch.
        let id = id.or_else(|| self.cluster_id());
        let has_our_data = |v: &Volume| id.is_some() && v.marks.cluster_id == id;
        for volume in all {
            let is_current = volume.marks.epoch == epoch || has_our_data(&volume);
            if is_current && !volume.is_staged() && volume.replaced.is_none() {
                self.add_volume(volume);
            } else {
                self.in_place.outside.push(volume);
            }
        }
    }

    /// The status may be older than the switch, and then describes members that are gone.
    fn forget_replaced_cluster(&mut self, epoch: u32, id: Option<ClusterId>) {
        let status = &mut self.last_status;
        status.epoch = Some(epoch);
        status.members.clear();
        status.alarms.clear();
        status.compacted_revision = None;
        status.seen_revision = None;
        status.lost_writes = None;
        if let Some((recorded, id)) = status.cluster_id.as_mut().zip(id) {
            let old = std::mem::replace(recorded, id.to_string());
            if old != *recorded {
                status.replaced_cluster_ids.insert(0, old);
                status.replaced_cluster_ids.truncate(REPLACED_IDS_MAX);
            }
        }
    }

    /// The claims of earlier epochs.
    pub fn old_volumes(&self) -> impl Iterator<Item = &Volume> {
        let outside = self.in_place.outside.iter();
        outside.filter(|volume| !volume.is_staged() && volume.presence != Presence::Foreign)
    }

    /// The members that need a Secret. Those that a restore replaces keep theirs for their
    /// successors.
    pub fn member_holders(&self) -> impl Iterator<Item = Ordinal> + use<> {
        let occupied = (self.slots.values())
            .filter(|slot| slot.volume.is_some() || slot.pod.is_some())
            .map(|slot| slot.ordinal);
        let is_restoring = !self.in_place.restores.is_empty() && self.in_place.epoch > 0;
        let coming = Ordinal::below(self.desired.replicas).filter(|_| is_restoring);
        let mut all: Vec<_> = occupied.chain(coming).collect();
        all.sort_unstable();
        all.dedup();
        all.into_iter()
    }

    /// The highest revision that the store is known to have reached.
    pub fn known_revision(&self) -> Option<i64> {
        let reports = self.slots.values().filter_map(super::Slot::report);
        let reports = reports.filter(|report| self.is_our_cluster(report.cluster_id));
        let statuses = self.in_place.restores.iter().flat_map(|it| &it.status);
        (reports.map(|report| report.revision))
            .chain(self.archiver.state().map(|state| state.revision))
            .chain(self.last_status.last_backup.iter().map(|it| it.revision))
            .chain(self.seen_revision())
            .chain(self.lost_writes().map(|loss| loss.seen_revision))
            .chain(self.highest_revision_of_sides())
            .chain(statuses.filter_map(|status| status.known_revision))
            .max()
    }
}
