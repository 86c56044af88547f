//! Computes the conditions on what outlasts a StoreCluster: Retained and EarlierArchive.

use crate::cluster::desired::deletion::DeletionPolicy;
use crate::cluster::plan::{Decision, Step, may_want_earlier_data};
use crate::cluster::view::View;
use crate::crd::StoreClusterStatus;
use crate::crd::conditions::{ConditionState, Status, reason};
use crate::crd::labels::CONFIRM_DELETE_REQUEST;

/// What a deletion would do. `DeletionPolicy::after` reads the reason back.
pub(super) fn retained(view: &View, decision: &Decision) -> ConditionState {
    let store = &view.desired.name;
    let (reason, message) = match view.desired.deletion {
        DeletionPolicy::Delete => {
            let message = "deleting this StoreCluster deletes its volumes and its certificates, as \
                           storage.whenDeleted asks";
            return ConditionState::new(Status::False, reason::DELETE, message);
        }
        DeletionPolicy::Retain => (
            reason::RETAIN,
            "the volumes and the certificates outlast this StoreCluster".to_owned(),
        ),
        DeletionPolicy::Unconfirmed => (
            reason::DELETE_UNCONFIRMED,
            format!(
                "the volumes and the certificates outlast this StoreCluster, because the Delete \
                 in storage.whenDeleted may be only the default of an earlier release: to confirm \
                 it, run `kubectl annotate stc {store} {CONFIRM_DELETE_REQUEST}=true`"
            ),
        ),
    };

    if decision.pending.contains(&Step::KeepData) {
        let message = "the volumes or the certificates still belong to this StoreCluster";
        return ConditionState::new(Status::Unknown, reason, message);
    }
    ConditionState::new(Status::True, reason, message)
}

/// Names the archive of an earlier StoreCluster of this name, if this one began without its data.
pub(super) fn earlier_archive(status: &StoreClusterStatus, view: &View) -> Option<ConditionState> {
    let earlier = status.archive_search.as_ref()?.found.as_ref()?;

    // A store that was applied again on its volumes has its predecessor's cluster ID.
    let has_its_data = status.cluster_id.as_ref() == Some(&earlier.cluster_id);
    if has_its_data || status.restore.is_some() || !may_want_earlier_data(view) {
        return None;
    }

    let (store, uri) = (&view.desired.name, &earlier.uri);
    let message = format!(
        "this store began empty, but an earlier StoreCluster of its name has left the archive \
         {uri}: to get that data back, run \
         `kubectl ballast restore {store} --in-place --from={uri} --at latest`; \
         `kubectl ballast backups {store}` lists any older archives"
    );
    Some(ConditionState::new(
        Status::True,
        reason::EARLIER_ARCHIVE,
        message,
    ))
}
