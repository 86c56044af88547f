//! Gives up the leadership when heartbeats reach the followers, and entries or proposals do not.
//!
//! A wrong MTU lets small packets pass and drops the others. The leader then keeps its quorum, and
//! commits nothing.
//!
//! Promises: a link that moves bytes is not stalled, however slow it is. The leader stays unless
//! the others form a quorum without it.
//!
//! etcd: sends heartbeats on the connection of the entries, so such a leader is voted out.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;

use crate::consensus::peer::Stall;
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::roster::{Roster, is_quorum_without_this_member};
use crate::consensus::raft::transfer::Transfers;

/// For how many checks in a row the links must be stalled. After a pause of this process, all look
/// stalled until they have been read.
const CHECKS: u32 = 3;

/// Whether this member leads, and stalled links leave it without a quorum.
pub(crate) fn has_stalled_links(roster: &Roster, leadership: &Leadership) -> bool {
    let is_stalled = |id| roster.peers().stall(id).is_some();
    let is_sound = |id| id == roster.own_id() || (roster.is_active(id) && !is_stalled(id));
    leadership.is_leader()
        && roster.other_voters().into_iter().any(is_stalled)
        && !roster.is_quorum(is_sound)
}

pub(crate) async fn watch(
    roster: Roster,
    leadership: Arc<Leadership>,
    transfers: Transfers,
    election_timeout: Duration,
) {
    let mut changes = leadership.changes();
    let mut stalled = 0;
    while changes.wait_for(|_| leadership.is_leader()).await.is_ok() {
        // Adding a voter changes no status, so the only voter looks again now and then.
        let divisor = match stalled {
            0 if leadership.leads_alone() => 1,
            0 => 4,
            _ => 10,
        };
        tokio::time::sleep(election_timeout / divisor).await;
        stalled = if has_stalled_links(&roster, &leadership) {
            stalled + 1
        } else {
            0
        };
        if stalled >= CHECKS {
            resign(&roster, &leadership, &transfers).await;
        }
    }
}

async fn resign(roster: &Roster, leadership: &Leadership, transfers: &Transfers) {
    let others = roster.other_voters();
    let is_active = |id: &MemberId| roster.is_active(*id);
    let active: Vec<MemberId> = others.iter().copied().filter(is_active).collect();
    let term = transfers.term_to_resign();
    let Some(term) = term.filter(|_| is_quorum_without_this_member(active.len(), &others)) else {
        return;
    };

    tracing::warn!(
        "giving up leadership because its links pass heartbeats but no data; check the MTU of this member's network"
    );
    let gets_entries = |id: &MemberId| roster.peers().stall(*id) != Some(Stall::Entries);
    let successors = active.into_iter().filter(gets_entries);
    match successors.max_by_key(|id| roster.progress_of(*id)) {
        Some(successor) => drop(transfers.resign_to(term, successor).await),
        // A transfer needs the whole log. Without heartbeats, the others elect a leader.
        None => leadership.resign(term),
    }
}
