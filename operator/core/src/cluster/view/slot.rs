//! A slot: the volume, the pod and the member that share one ordinal.

use ballast_api::MemberId;
use ballast_api::supervision::{ExitReason, exit};
use ballast_text::loss;
use ballast_text::release::is_below_floor;

use super::{MemberPod, PodState, Presence, Volume};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::lost_node::LostNode;
use crate::store::{Group, Member, MemberReport, Progress};

/// The result of asking a member for its status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "the usual response is a report")]
pub enum Response {
    /// There is no running pod with an address.
    #[default]
    NotAsked,
    Failed(String),
    Report(MemberReport),
}

/// One place in the group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Slot {
    pub ordinal: Ordinal,
    /// The claim of the current member, or the empty one that a new member will get.
    pub volume: Option<Volume>,
    /// The claims of former members.
    pub former: Vec<Volume>,
    pub pod: Option<MemberPod>,
    /// The entry in the member list. Known only with a quorum.
    pub member: Option<Member>,
    pub response: Response,
    /// Read only from a learner that is catching up.
    pub progress: Option<Progress>,
    /// The member answers, follows the leader, has nearly all of its log and room for more, and is
    /// not being stopped.
    pub healthy: bool,
}

impl Slot {
    pub fn report(&self) -> Option<&MemberReport> {
        match &self.response {
            Response::Report(report) => Some(report),
            Response::NotAsked | Response::Failed(_) => None,
        }
    }

    /// The pod, if it belongs to this store. A terminating pod counts, because it may still run.
    pub fn own_pod(&self) -> Option<&MemberPod> {
        (self.pod.as_ref()).filter(|pod| pod.presence != Presence::Foreign)
    }

    /// The pod, if it belongs to this store and is not terminating.
    pub fn usable_pod(&self) -> Option<&MemberPod> {
        self.pod.as_ref().filter(|pod| pod.presence.is_usable())
    }

    /// The claim, if it belongs to this store and is not terminating.
    pub fn usable_volume(&self) -> Option<&Volume> {
        self.volume
            .as_ref()
            .filter(|volume| volume.presence.is_usable())
    }

    /// Whether the claim was deleted, and lasts only as long as the pod.
    pub fn volume_is_terminating(&self) -> bool {
        self.volume
            .as_ref()
            .is_some_and(|volume| volume.presence == Presence::Terminating)
    }

    pub fn replace_requested(&self) -> bool {
        self.volume
            .as_ref()
            .is_some_and(|volume| volume.replace_requested)
    }

    pub fn is_voter(&self) -> bool {
        self.member.as_ref().is_some_and(|member| !member.learner)
    }

    pub fn is_learner(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.learner)
    }

    /// The node of the member's pod, if it has stopped reporting.
    pub fn lost_node(&self) -> Option<&LostNode> {
        self.pod.as_ref()?.lost_node.as_ref()
    }

    /// A member that awaits a choice fails its probe, but counts as ready. Nothing is wrong with
    /// it, and its store must still be backed up, archived, repaired and restored.
    pub fn pod_is_ready(&self) -> bool {
        self.usable_pod().is_some_and(|pod| {
            pod.state == PodState::Ready || (self.healthy && self.awaits_choice())
        })
    }

    /// Whether the member serves no keys until a person has chosen what to do about lost writes.
    pub fn awaits_choice(&self) -> bool {
        self.report().is_some_and(|report| {
            let mut losses = report.losses.iter();
            !report.stopped && losses.any(|lost| loss::stops(lost, report.revision))
        })
    }

    /// When the member started, if it is running. It may be waiting for a leader in silence.
    pub fn started_at(&self) -> Option<i64> {
        self.usable_pod()?.started_at
    }

    /// Whether the member is a learner that runs and has not caught up.
    pub fn is_catching_up(&self) -> bool {
        self.is_learner() && !self.healthy && self.started_at().is_some()
    }

    /// The status with which the member's container keeps exiting.
    pub fn exit_status(&self) -> Option<u8> {
        match self.pod.as_ref()?.state {
            PodState::Failing { exit_status, .. } => exit_status,
            _ => None,
        }
    }

    /// Whether the member keeps exiting because it lacks entries that it acknowledged. The rest of
    /// its data is intact.
    pub fn is_rolled_back(&self) -> bool {
        let reason = self.pod.as_ref().and_then(|pod| pod.exit_reason);
        self.exit_status().is_some() && reason == Some(ExitReason::SetBack)
    }

    /// The claim, unless a recovery is known to find no data on it.
    pub fn volume_with_data(&self) -> Option<&Volume> {
        let is_unfit = matches!(self.exit_status(), Some(exit::DAMAGED | exit::DATA_LOST))
            && !self.is_rolled_back();
        self.usable_volume()
            .filter(|volume| !volume.lost && !is_unfit)
    }

    pub fn disk_is_full(&self) -> bool {
        self.exit_status() == Some(exit::DISK_FULL)
            || self.report().is_some_and(|report| report.disk_full)
    }

    /// Whether the member refuses clients because its data is wrong. If it has the majority's
    /// origin and history, it still votes and may be healthy.
    pub fn refuses_clients(&self) -> bool {
        self.report().is_some_and(|report| report.stopped)
    }

    /// Whether this is a healthy voter to which the client Service routes.
    pub fn is_serving(&self) -> bool {
        // The Service of a store that is not managed may select pods without the label.
        let is_selected = self.pod.as_ref().is_some_and(|pod| pod.marks.serving)
            || (self.report()).is_some_and(|report| is_below_floor(&report.release));

        self.healthy
            && self.is_voter()
            && self.pod_is_ready()
            && !self.refuses_clients()
            && is_selected
    }

    /// The member's ID, from the member list or else from the claim.
    pub fn member_id(&self) -> Option<MemberId> {
        let listed = self.member.as_ref().map(|member| member.id);
        listed.or(self.marked_id())
    }

    /// The member ID that is recorded on the claim.
    pub fn marked_id(&self) -> Option<MemberId> {
        self.volume.as_ref()?.marks.member_id
    }

    /// Picks the current claim. One that is marked with a removed member's ID is never used again.
    pub(super) fn choose_volume(&mut self, group: Option<&Group>) {
        self.former.extend(self.volume.take());
        self.former.sort_by_key(|volume| volume.serial);
        let id = self.member.as_ref().map(|member| member.id);
        let is_free = |volume: &Volume| {
            volume.marks.member_id.is_none()
                && (id.is_some() || volume.presence != Presence::Terminating)
        };
        let last = |wanted: &dyn Fn(&Volume) -> bool| {
            self.former.iter().rposition(|v| !v.retired && wanted(v))
        };
        let current = match group {
            Some(_) => {
                last(&|v| id.is_some() && v.marks.member_id == id).or_else(|| last(&is_free))
            }
            None => last(&|v| v.marks.member_id.is_some()).or_else(|| last(&|_| true)),
        };
        self.volume = current.map(|index| self.former.remove(index));
    }
}
