//! Stops a member that was started on a copy of the data directory of another, which still runs.
//!
//! The copy has the original's ID at another address. No leader calls it, but it can call the
//! others, and they would give one vote to both. So each member asks at its own peer URLs who
//! answers there, until it has got an answer.
//!
//! Promises: the original never stops, because it is the one that answers.
//!
//! etcd: has no such guard.

use std::time::Duration;

use crate::consensus::peer::probe;
use crate::consensus::raft::failure::StopSignal;
use crate::consensus::raft::roster::Roster;

/// The pause between attempts doubles. Behind some NATs a member never reaches itself.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);

pub(crate) async fn watch_for_original(roster: Roster, stop: StopSignal) {
    let mut pause = PAUSE_MIN;
    loop {
        tokio::time::sleep(pause).await;
        if stop_if_copy(&roster, &stop).await.is_some() {
            return;
        }
        pause = (2 * pause).min(PAUSE_MAX);
    }
}

/// None while it is not known who has this member's URLs.
async fn stop_if_copy(roster: &Roster, stop: &StopSignal) -> Option<()> {
    // Stores of one member often share the default URL, and so the ID, without being copies.
    if roster.other_voters().is_empty() {
        return None;
    }

    let (own_id, peers, group) = (roster.own_id(), roster.peers(), roster.in_effect());
    let urls = &group.get_node(&own_id.0)?.urls;
    let mut client = peers.client_at(own_id, urls);
    probe::ping(&mut client, peers.patience()).await.ok()?;

    if !peers.has_heard_itself() {
        stop.set(&format!(
            "another process runs as member {own_id} at {}, so this data directory is a copy of that member's. A member cannot be copied: \
             empty this directory and any --wal-dir, and add the member with `etcdctl member add`",
            urls.join(",")
        ));
    }
    Some(())
}
