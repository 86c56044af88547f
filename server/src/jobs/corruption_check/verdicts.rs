//! Puts each verdict in force, warns of it and stores it.
//!
//! Promises: only decided mismatches are stored. A tie is found again after a start.

use std::path::Path;

use ballast_api::MemberId;
use ballast_api::ballast::v1::{Mismatch, Mismatches};
use ballast_text::mismatch::{advice, describe};

use crate::request::{Context, mismatches};
use crate::runtime::tasks::blocking;
use crate::verdict::ledger::Ledger;

pub(super) async fn store(context: &Context, path: &Path) {
    let raft = &context.raft;
    let (mut known, last) = (raft.verdict().published(), raft.log.last());
    known.mismatches.retain(|mismatch| !mismatch.undecided);
    (known.last_term, known.last_index) = (last.term, last.index);

    let path = path.to_owned();
    if let Ok(Err(error)) = blocking(move || mismatches::save(&path, &known)).await {
        tracing::warn!(%error, "failed to store the data mismatches; a restart finds them again only while the other side runs");
    }
}

/// Makes the ledger's verdict the member's. Returns true if more than figures has changed.
pub(super) fn publish(context: &Context, ledger: &mut Ledger) -> bool {
    let raft = &context.raft;
    let verdict = ledger.decide(|id| name_of(context, id));
    let now = verdict.published();
    let before = without_figures(raft.verdict().published());
    let after = without_figures(now.clone());

    // Later figures alone must not wake every open stream.
    let has_changed = after != before;
    raft.peers().set_apart(&verdict.peers_apart());
    raft.verdicts().send_if_modified(|in_force| {
        *in_force = verdict;
        has_changed
    });

    for (mismatch, bare) in now.mismatches.iter().zip(&after.mismatches) {
        if !before.mismatches.contains(bare) || (now.stopped && !before.stopped) {
            warn(context, mismatch, now.stopped);
        }
    }
    if now.mismatches.len() < before.mismatches.len() && !now.stopped {
        tracing::info!("a data mismatch has ended");
    }
    has_changed
}

/// A founder that has never run here has no name yet, and is known by its address.
fn name_of(context: &Context, id: MemberId) -> String {
    match context.cluster.member(id) {
        Some(member) if member.name.is_empty() => member.peer_ur_ls.join(","),
        _ => context.name_of(id),
    }
}

pub(super) fn warn_of_all(context: &Context) {
    let known = context.raft.verdict().published();
    for mismatch in &known.mismatches {
        warn(context, mismatch, known.stopped);
    }
}

fn warn(context: &Context, mismatch: &Mismatch, is_stopped: bool) {
    let (what, advice) = (describe(mismatch), advice(mismatch));
    if is_stopped && mismatch.doubts(context.cluster.member_id) {
        tracing::error!(what, advice, "data mismatch; this member serves no keys");
    } else {
        tracing::warn!(what, advice, "data mismatch between members");
    }
}

fn without_figures(mut known: Mismatches) -> Mismatches {
    for mismatch in &mut known.mismatches {
        for side in mismatch.wrong.iter_mut().chain(&mut mismatch.other) {
            (side.latest_revision, side.latest_keys, side.unapplied) = (0, 0, 0);
        }
    }
    known
}
