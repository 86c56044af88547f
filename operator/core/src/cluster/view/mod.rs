//! The planner's whole input: the validated spec and everything observed, arranged by ordinal.
//!
//! Pure, and nearly free of Kubernetes types, so that a simulation can build views by the million.
//!
//! ```text
//! View::new -> set_volumes, slot_mut -> set_group -> the planner
//! ```

mod accounts;
mod chores;
mod facts;
mod floor;
mod holdup;
mod in_place;
mod loss;
mod mismatch;
mod slot;
mod transport;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use accounts::AccountsRead;
use ballast_api::ClusterId;
use ballast_archive::report::State;
pub use chores::{Chore, Chores};
pub use facts::{
    Authority, Cause, Certificates, Check, CheckState, Clients, Expiry, Leaf, MemberPod, PodMarks,
    PodState, Presence, Requests, Supply, Volume, VolumeMarks,
};
pub use floor::has_run_older_release;
pub use holdup::{Account, Awaited, Holdup, NodeWait};
pub use in_place::{Filled, InPlace, Job, JobState, Retention, Survey};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
pub use slot::{Response, Slot};
pub use transport::Transport;

use super::desired::Desired;
use super::desired::names::{Holder, Ordinal};
use crate::crd::PlacementStatus;
use crate::crd::{LastDefragmentation, RestoreSpec, StoreBackup, StoreClusterStatus};
use crate::store::{AlarmType, Group, MemberReport, MirrorState};

/// A member is healthy while it is at most this many entries behind the leader.
const LAG_ENTRIES_MAX: u64 = 5000;

/// The progress of the defragmentation that this process started.
#[derive(Clone, Debug, PartialEq)]
pub enum Defragmentation {
    Running,
    Ended(LastDefragmentation),
    Failed(String),
}

/// One store at one moment.
#[derive(Clone, Debug)]
pub struct View {
    /// Seconds since the epoch.
    pub now: i64,
    pub desired: Arc<Desired>,
    /// Hash of the `PodInputs` that the spec calls for.
    pub inputs: String,
    /// Hash of the `PodInputs` that all members last ran.
    pub stable_inputs: Option<String>,
    /// Hash of the stable inputs with the spec's placement, while that is another one.
    pub relocated_inputs: Option<String>,
    pub slots: BTreeMap<Ordinal, Slot>,
    /// None without a quorum.
    pub group: Option<Group>,
    /// Why the group could not be read from members that have a leader.
    pub group_error: Option<String>,
    /// The transport of any pod that is created now.
    pub transport: Transport,
    pub peer_service: Presence,
    pub client_service: Presence,
    /// Since when that Service's main port has led where it should. None while it does not.
    pub main_port_current_since: Option<i64>,
    pub budget: Presence,
    /// The store's claims, of data or backups, that Argo CD could prune.
    pub prunable_claims: Vec<String>,
    /// `storage.storageClassName` was changed to a StorageClass that does not exist.
    pub class_is_missing: bool,
    pub placement: Option<PlacementStatus>,
    pub certificates: Certificates,
    pub accounts_read: AccountsRead,
    pub check: Option<Check>,
    pub holdups: Vec<Holdup>,
    pub node_wait: Option<NodeWait>,
    pub backups: Backups,
    pub archiver: Archiver,
    pub mirror: Mirror,
    pub in_place: InPlace,
    pub chores: Chores,
    /// The status that the previous pass wrote.
    pub last_status: StoreClusterStatus,
    /// The cluster and the revision that an earlier pass of this process last saw.
    pub remembered_revision: Option<(ClusterId, i64)>,
    pub defragmentation: Option<Defragmentation>,
}

/// The objects that concern a store's backups and its restore.
#[derive(Clone, Debug, Default)]
pub struct Backups {
    /// The StoreBackups of this store, excluding those of other stores of the same name.
    pub all: Vec<StoreBackup>,
    /// The names of those whose pod is running.
    pub running: Vec<String>,
    pub volume: Option<Box<PersistentVolumeClaim>>,
    /// Backups that stores in the namespace are restoring. Read only when a backup has expired.
    pub in_use: Vec<String>,
    /// The backup from which this new store is restored.
    pub restore_source: Option<Box<StoreBackup>>,
    pub restore_pod: Option<Box<Pod>>,
    pub bucket_pod: Option<Box<Pod>>,
}

/// The pod of a store's archiver, and what the archiver reports.
#[derive(Clone, Debug, Default)]
pub struct Archiver {
    pub pod: Option<Box<Pod>>,
    /// None if the pod does not run.
    pub response: Option<Result<Box<State>, String>>,
}

impl Archiver {
    pub fn state(&self) -> Option<&State> {
        self.response.as_ref()?.as_deref().ok()
    }
}

/// The pod that copies the source of a move, or watches it afterwards, and what the pod reports.
#[derive(Clone, Debug, Default)]
pub struct Mirror {
    pub pod: Option<Box<Pod>>,
    /// None if the pod does not run, and has not switched.
    pub response: Option<Result<Box<MirrorState>, String>>,
}

impl Mirror {
    pub fn state(&self) -> Option<&MirrorState> {
        self.response.as_ref()?.as_deref().ok()
    }
}

impl View {
    /// The view of a store of which nothing exists.
    pub fn new(desired: Arc<Desired>, mut last_status: StoreClusterStatus, now: i64) -> Self {
        // A woken member would get these inputs, and with them the image of that release again.
        if has_run_older_release(&last_status) {
            last_status.stable_inputs = None;
        }

        Self {
            now,
            desired,
            inputs: String::new(),
            stable_inputs: None,
            relocated_inputs: None,
            slots: BTreeMap::new(),
            group: None,
            group_error: None,
            transport: Transport::Plain,
            peer_service: Presence::Absent,
            client_service: Presence::Absent,
            main_port_current_since: None,
            budget: Presence::Absent,
            prunable_claims: Vec::new(),
            class_is_missing: false,
            placement: None,
            certificates: Certificates::default(),
            accounts_read: AccountsRead::NotAsked,
            check: None,
            holdups: Vec::new(),
            node_wait: None,
            backups: Backups::default(),
            archiver: Archiver::default(),
            mirror: Mirror::default(),
            in_place: InPlace::default(),
            chores: Chores::default(),
            last_status,
            remembered_revision: None,
            defragmentation: None,
        }
    }

    pub fn slot_mut(&mut self, ordinal: Ordinal) -> &mut Slot {
        self.slots.entry(ordinal).or_insert_with(|| Slot {
            ordinal,
            ..Slot::default()
        })
    }

    pub fn add_volume(&mut self, volume: Volume) {
        let slot = self.slot_mut(volume.ordinal);
        slot.former.push(volume);
        slot.choose_volume(None);
    }

    /// Completes the view. The group must have been read after the claims: then a claim whose mark
    /// is not in the member list certainly belongs to a removed member.
    pub fn set_group(&mut self, group: Option<Group>) {
        self.group = group.filter(|group| self.is_our_cluster(group.cluster_id));
        if let Some(group) = self.group.take() {
            self.assign_members(&group);
            self.group = Some(group);
        }
        self.transport = self.current_transport();
    }

    fn assign_members(&mut self, group: &Group) {
        for member in &group.members {
            let by_mark = self
                .slots
                .values()
                .find(|slot| slot.marked_id() == Some(member.id));
            let by_url = || {
                let ordinal = self.desired.ordinal_of_url(&member.peer_url)?;
                let holder = self.slots.get(&ordinal).and_then(Slot::marked_id);
                holder
                    .is_none_or(|id| group.member(id).is_none())
                    .then_some(ordinal)
            };
            // A volume from another namespace holds a member whose URL is not ours.
            let by_report = || {
                let mut unmarked = self
                    .slots
                    .values()
                    .filter(|slot| slot.marked_id().is_none());
                unmarked.find(|slot| slot.report().is_some_and(|report| report.id == member.id))
            };
            if let Some(ordinal) = by_mark
                .or_else(by_report)
                .map(|slot| slot.ordinal)
                .or_else(by_url)
            {
                self.slot_mut(ordinal).member = Some(member.clone());
            }
        }

        // The log of another history may be longer, and must not make the majority seem to lag.
        let ours = self
            .slots
            .values()
            .filter_map(Slot::report)
            .filter(|report| report.cluster_id == group.cluster_id)
            .filter(|report| !report.stopped || Some(report.id) == group.leader);
        let newest = ours.map(|report| report.applied).max().unwrap_or(0);
        for slot in self.slots.values_mut() {
            slot.choose_volume(Some(group));
            slot.healthy = slot.usable_pod().is_some()
                && slot
                    .report()
                    .zip(slot.member.as_ref())
                    .is_some_and(|(report, member)| {
                        (report.cluster_id, report.id) == (group.cluster_id, member.id)
                            && report.leader.is_some()
                            && !report.disk_full
                            && report.applied > 0
                            && report.applied + LAG_ENTRIES_MAX >= newest
                    });
        }
    }

    /// The store's cluster ID, from the status or else from the claims. A restore takes the ID of
    /// volumes that an earlier store left only if that store came from the same backup: the
    /// manifest then describes this store's past, and the volumes hold newer data than the backup.
    /// With `ifExists` it takes any. A move takes them only with the `cutover` that made them.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        if let Some(recorded) = &self.last_status.cluster_id {
            return u64::from_str_radix(recorded, 16).ok().map(ClusterId);
        }
        let restore = self.desired.restore.as_ref().filter(|r| !r.is_optional());
        let source = restore.map(RestoreSpec::source_name);
        let is_adopted = |volume: &Volume| {
            volume.presence.is_usable()
                && (self.desired.mirror.is_none() || self.desired.cutover.is_some())
                && (source.as_ref()).is_none_or(|name| *name == volume.marks.restored_from)
        };
        self.volumes()
            .filter(|volume| !volume.inherited || is_adopted(volume))
            .find_map(|volume| volume.marks.cluster_id)
    }

    pub fn is_our_cluster(&self, id: ClusterId) -> bool {
        self.cluster_id().is_none_or(|recorded| recorded == id)
    }

    /// The ID of another cluster whose data the slot's member has reported, now or before it was
    /// stopped for that.
    pub fn other_cluster(&self, slot: &Slot) -> Option<ClusterId> {
        let reported = slot.report().map(|report| report.cluster_id);
        let marked = || slot.volume.as_ref()?.marks.other_cluster;
        (reported.or_else(marked)).filter(|id| !self.is_our_cluster(*id))
    }

    /// Whether the status, a claim or a backup shows that the store ran. From then on no member may
    /// start a new cluster.
    pub fn has_run(&self) -> bool {
        self.last_status.cluster_id.is_some()
            || self.cluster_id().is_some()
            || self.old_volumes().any(|volume| !volume.inherited)
            || self
                .backups
                .all
                .iter()
                .any(crate::crd::StoreBackup::has_written)
    }

    /// The slots to read the group from, best first: voters of this cluster that have a leader.
    pub fn group_sources(&self) -> Vec<Ordinal> {
        let mut voters: Vec<_> = self
            .slots
            .values()
            .filter_map(|slot| Some((slot, slot.report()?)))
            .filter(|(slot, report)| slot.marked_id().is_none_or(|id| id == report.id))
            .filter(|(_, r)| !r.learner && r.leader.is_some() && self.is_our_cluster(r.cluster_id))
            .collect();
        voters.sort_by_key(|(_, report)| {
            let leads = report.leader == Some(report.id);
            (report.stopped, std::cmp::Reverse((report.term, leads)))
        });
        voters.iter().map(|(slot, _)| slot.ordinal).collect()
    }

    pub fn name(&self, slot: &Slot) -> String {
        self.desired.member_name(slot.ordinal)
    }

    pub fn volumes(&self) -> impl Iterator<Item = &Volume> {
        self.slots.values().filter_map(|slot| slot.volume.as_ref())
    }

    /// All of the store's data claims: also those of former members, and those outside the slots.
    pub fn all_volumes(&self) -> impl Iterator<Item = &Volume> {
        let former = self.slots.values().flat_map(|slot| &slot.former);
        self.volumes().chain(former).chain(&self.in_place.outside)
    }

    pub fn pods(&self) -> impl Iterator<Item = &MemberPod> {
        self.slots.values().filter_map(Slot::usable_pod)
    }

    pub fn voters(&self) -> impl DoubleEndedIterator<Item = &Slot> {
        self.slots.values().filter(|slot| slot.is_voter())
    }

    /// The reports of the listed members.
    pub fn reports(&self) -> impl Iterator<Item = &MemberReport> {
        self.slots.values().filter_map(|slot| {
            slot.report()
                .filter(|r| slot.member.as_ref().is_some_and(|m| m.id == r.id))
        })
    }

    /// The report of the member with the largest database.
    pub fn largest(&self) -> Option<&MemberReport> {
        self.reports().max_by_key(|report| report.db_size)
    }

    pub fn is_leader(&self, slot: &Slot) -> bool {
        self.group
            .as_ref()
            .zip(slot.member.as_ref())
            .is_some_and(|(g, m)| g.leader == Some(m.id))
    }

    pub fn leader(&self) -> Option<&Slot> {
        self.voters().find(|slot| self.is_leader(slot))
    }

    /// The holdup of the object of this name, if Kubernetes has yet to do `awaited` for it.
    pub fn holdup(&self, name: &str, awaited: Awaited) -> Option<&Holdup> {
        let mut holdups = self.holdups.iter();
        holdups.find(|holdup| holdup.name == name && holdup.awaited == awaited)
    }

    /// Whether the spec's inputs differ from those that all members last ran.
    pub fn is_updating(&self) -> bool {
        let stable = self.stable_inputs.as_ref();
        stable.is_some_and(|stable| *stable != self.inputs)
    }

    /// Whether the claim was made for the spec's new placement, before the rest of the update.
    pub fn is_relocated(&self, volume: &Volume) -> bool {
        self.relocated_inputs.is_some() && volume.marks.inputs == self.relocated_inputs
    }

    pub fn is_fenced(&self, slot: &Slot) -> bool {
        self.desired.fenced.contains(&slot.ordinal)
    }

    pub fn has_alarm(&self, kind: AlarmType) -> bool {
        self.group
            .as_ref()
            .is_some_and(|group| group.has_alarm(kind))
    }

    /// Whether the store has more than one member, as far as is known.
    pub fn is_replicated(&self) -> bool {
        if let Some(group) = &self.group {
            return group.members.len() > 1;
        }
        self.slots
            .values()
            .any(|slot| slot.ordinal != Ordinal::FIRST && self.is_marked(slot))
            || self
                .last_status
                .members
                .iter()
                .filter(|m| m.id.is_some())
                .count()
                > 1
    }

    /// Whether the slot has a member. Without a quorum the marks on the claims decide.
    pub fn has_member(&self, slot: &Slot) -> bool {
        if self.group.is_some() {
            return slot.member.is_some();
        }
        // The first member's claim is marked only after that member has answered.
        let is_first =
            || slot.ordinal == Ordinal::FIRST && !self.slots.values().any(|s| self.is_marked(s));
        self.has_run() && (self.is_marked(slot) || (slot.marked_id().is_none() && is_first()))
    }

    /// Whether the slot's claim is marked as that of a member of this cluster.
    fn is_marked(&self, slot: &Slot) -> bool {
        slot.volume.as_ref().is_some_and(|Volume { marks, .. }| {
            marks.member_id.is_some() && marks.cluster_id.is_none_or(|id| self.is_our_cluster(id))
        })
    }

    /// The value of `PodMarks::secret`, once the member's Secret is up to date.
    pub fn secret_mark(&self, ordinal: Ordinal) -> Option<String> {
        let trust = &self.certificates.authority.as_ref()?.trust;
        let leaf = self.certificates.leaves.get(&Holder::Member(ordinal))?;
        let certificate = leaf
            .certificate
            .as_ref()
            .filter(|_| leaf.presence == Presence::Current)?;
        Some(format!("{certificate:.8}-{trust:.8}"))
    }

    /// The size of a new claim. Claims may have been expanded beyond the spec, and a quota in
    /// percent follows the smallest. Only a smaller `storage.size` than they were given asks for
    /// less.
    pub fn new_volume_bytes(&self) -> i64 {
        let wanted = self.desired.storage_bytes;
        let size = |volume: &Volume| match volume.marks.size {
            Some(given) if given > wanted => wanted,
            _ => volume.requested.max(wanted),
        };
        let members = self.voters().filter_map(|slot| slot.volume.as_ref());
        let grown = self.last_status.grown_volume_bytes;
        members.map(size).min().or(grown).unwrap_or(wanted)
    }

    /// The name for a new claim of this ordinal.
    pub fn next_volume_name(&self, ordinal: Ordinal) -> String {
        let slot = self.slots.get(&ordinal).into_iter();
        let taken = slot.flat_map(|slot| slot.former.iter().chain(&slot.volume));
        let outside = self.in_place.outside.iter();
        let taken = taken.chain(outside.filter(|volume| volume.ordinal == ordinal));
        let last = taken.map(|volume| volume.serial).max().unwrap_or(0);
        self.desired.volume_name(ordinal, last + 1)
    }
}
