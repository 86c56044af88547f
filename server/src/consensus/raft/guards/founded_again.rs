//! Stops a member that has founded its cluster a second time, while the first one still runs.
//!
//! kubeadm's first member lists only itself, and the others are added later. If its directory is
//! emptied or restored, it has nobody to ask whether it has run before, and founds a cluster with
//! the same ID and the same first entry. It is its own majority, and would serve as a second store.
//!
//! A founder that has never added a member is the only one that can lead its cluster. So a call
//! from another leader proves that there are two, whatever its origin.
//!
//! Not here: a founder that has other members to ask (`empty_log.rs`).
//!
//! etcd: panics with "tocommit is out of range", or serves as a second store if it was removed.

use tonic::Status;

use crate::consensus::raft::entry::position;
use crate::consensus::raft::failure::StopSignal;
use crate::consensus::raft::roster::Roster;

/// Stops this member if no other can lead. Call it for each request from a leader.
pub(crate) async fn check_other_leader(roster: &Roster, stop: &StopSignal) -> Result<(), Status> {
    if !has_always_been_alone(roster).await {
        return Ok(());
    }

    let why = "this member has founded a cluster alone, but a cluster with the same ID runs and lists its peer URL, as when a first \
        member is emptied or restored. Copy this data directory with any --wal-dir if it holds writes to keep. To rejoin, replace the member, and start \
        it with the list of all members and --initial-cluster-state=existing. To go on from this data, stop the other members first";
    stop.set(&why);
    Err(Status::failed_precondition(why))
}

/// Refuses a candidate if no other member can lead. It may be left over from before a restore, and
/// must not get a majority by this member's vote.
pub(crate) async fn check_other_candidate(roster: &Roster) -> Result<(), Status> {
    if has_always_been_alone(roster).await {
        return Err(Status::failed_precondition(
            "the member has founded a new cluster alone",
        ));
    }
    Ok(())
}

/// Whether this member is a sole founder that has never added another. The log decides, because the
/// list of peers lags behind it after a crash.
pub(crate) async fn has_always_been_alone(roster: &Roster) -> bool {
    if !roster.peers().ids().is_empty() {
        return false;
    }

    roster.newest().await.is_some_and(|newest| {
        let index = newest.log_id().as_ref().map(|id| position(id).index);
        index == Some(1) && newest.nodes().map(|(id, _)| *id).eq([roster.own_id().0])
    })
}
