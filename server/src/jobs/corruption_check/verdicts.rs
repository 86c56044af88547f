//! Carries out what the ledger has decided: stops serving keys, restricts Raft, warns and stores.
//!
//! Promises: only verdicts are stored. A mismatch without a majority is found again after a start.

use std::path::PathBuf;
use std::sync::Arc;

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_api::ballast::v1::{Mismatch, Mismatches};
use ballast_storage::StorageError;
use ballast_text::mismatch::{advice, describe};

use super::ledger::{Ledger, is_apart, peer_in};
use crate::consensus::raft::class::outvotes_history;
use crate::consensus::raft::refusals::Restrictions;
use crate::request::Context;
use crate::request::mismatches;
use crate::runtime::tasks::blocking;

#[derive(Debug)]
pub(super) struct Verdicts {
    pub(super) context: Arc<Context>,
    /// The file that keeps them.
    pub(super) path: PathBuf,
    /// False with `--data-mismatch-action=warn`.
    pub(super) stops_on_mismatch: bool,
}

impl Verdicts {
    /// The verdicts from before the start. Blocking.
    pub(super) fn load(&self) -> Result<Vec<Mismatch>, StorageError> {
        let mut stored = mismatches::load_file(&self.path)?;
        let is_own = |verdict: &Mismatch| verdict.blames(self.context.cluster.member_id);

        // A member whose history is outvoted appends nothing. So another end means another log.
        let last = self.context.raft.last_entry();
        let is_other_log = stored.last_index != 0
            && (stored.last_term, stored.last_index) != (last.term, last.index);
        if is_other_log
            && stored
                .mismatches
                .iter()
                .any(|verdict| self.keeps_out(verdict))
        {
            stored.mismatches.retain(|verdict| !is_own(verdict));
        }
        Ok(stored.mismatches)
    }

    pub(super) async fn store(&self) {
        let (mut known, last) = (
            self.context.mismatches.get(),
            self.context.raft.last_entry(),
        );
        known.mismatches.retain(|mismatch| !mismatch.undecided);
        (known.last_term, known.last_index) = (last.term, last.index);

        let path = self.path.clone();
        if let Ok(Err(error)) = blocking(move || mismatches::save(&path, &known)).await {
            tracing::warn!(%error, "failed to store the data mismatches; a restart finds them again only while the other side runs");
        }
    }

    /// Makes the ledger's mismatches the member's. Returns true if more than figures has changed.
    pub(super) fn publish(&self, ledger: &Ledger) -> bool {
        let known = &self.context.mismatches;
        let mut mismatches = ledger.mismatches();
        for mismatch in &mut mismatches {
            for side in mismatch.wrong.iter_mut().chain(&mut mismatch.other) {
                side.name = self.name_of(MemberId(side.member_id));
            }
        }
        self.restrict(&mismatches);

        let stops =
            |mismatch: &Mismatch| self.binds(mismatch) && ledger.withholds_keys_for(mismatch);
        let now = Mismatches {
            stopped: mismatches.iter().any(stops),
            mismatches,
            ..Mismatches::default()
        };
        let (before, after) = (without_figures(known.get()), without_figures(now.clone()));
        *known.outvoted_processes.lock() = ledger.outvoted_processes();
        if after == before {
            known.refresh(now);
            return false;
        }
        known.set(now.clone());

        for (mismatch, bare) in now.mismatches.iter().zip(&after.mismatches) {
            if !before.mismatches.contains(bare) || (now.stopped && !before.stopped) {
                self.warn(mismatch, now.stopped);
            }
        }
        if now.mismatches.len() < before.mismatches.len() && !now.stopped {
            tracing::info!("a data mismatch has ended");
        }
        true
    }

    /// A member that shares no log with the majority cannot serve, whatever the flag says.
    fn binds(&self, mismatch: &Mismatch) -> bool {
        self.stops_on_mismatch || (is_apart(mismatch) && !mismatch.founded_apart)
    }

    fn is_outvoted_by(&self, mismatch: &Mismatch) -> bool {
        mismatch.is_outvoted()
            && mismatch.blames(self.context.cluster.member_id)
            && self.binds(mismatch)
    }

    fn keeps_out(&self, mismatch: &Mismatch) -> bool {
        mismatch.kind() == Kind::History && self.is_outvoted_by(mismatch)
    }

    fn restrict(&self, mismatches: &[Mismatch]) {
        let Context { raft, cluster, .. } = &*self.context;
        let mut outvoted_histories = cluster.other_ids();
        outvoted_histories.retain(|id| {
            mismatches
                .iter()
                .any(|verdict| outvotes_history(verdict, *id))
        });

        raft.refusals().restrict(Restrictions {
            must_not_lead: mismatches
                .iter()
                .any(|mismatch| self.is_outvoted_by(mismatch)),
            stays_out: mismatches.iter().any(|mismatch| self.keeps_out(mismatch)),
            outvoted_histories,
        });

        let apart = mismatches.iter().filter(|mismatch| is_apart(mismatch));
        let apart = apart.filter_map(|mismatch| peer_in(mismatch, cluster.member_id));
        raft.peers().set_apart(&apart.collect::<Vec<_>>());
    }

    /// A founder that has never run here has no name yet, and is known by its address.
    fn name_of(&self, id: MemberId) -> String {
        match self.context.cluster.member(id) {
            Some(member) if member.name.is_empty() => member.peer_ur_ls.join(","),
            _ => self.context.name_of(id),
        }
    }

    pub(super) fn warn_of_all(&self) {
        let known = self.context.mismatches.get();
        for mismatch in &known.mismatches {
            self.warn(mismatch, known.stopped);
        }
    }

    fn warn(&self, mismatch: &Mismatch, is_stopped: bool) {
        let (what, advice) = (describe(mismatch), advice(mismatch));
        if is_stopped && (mismatch.undecided || mismatch.blames(self.context.cluster.member_id)) {
            tracing::error!(what, advice, "data mismatch; this member serves no keys");
        } else {
            tracing::warn!(what, advice, "data mismatch between members");
        }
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
