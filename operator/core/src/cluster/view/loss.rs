//! Finds writes that the store once had and now lacks, as when all its volumes were set back.
//!
//! Only linearizable reads of one cluster are compared. So a member that lags is no evidence, and
//! nor is a restore or a move, which gives another cluster.

use ballast_api::ballast::v1::Loss;

use super::{Slot, View};
use crate::clock;
use crate::cluster::desired::names::Ordinal;
use crate::crd::LostWrites;

impl View {
    /// The revision that a linearizable read has just reached.
    pub fn current_revision(&self) -> Option<i64> {
        self.group.as_ref()?.revision
    }

    /// The revision that the store had in an earlier pass.
    pub fn seen_revision(&self) -> Option<i64> {
        let remembered = (self.remembered_revision)
            .filter(|(cluster_id, _)| Some(*cluster_id) == self.cluster_id())
            .map(|(_, revision)| revision);
        remembered.max(self.last_status.seen_revision)
    }

    /// The losses that the members know of. Only the leader counts, because it is the first to hear
    /// that a loss is accepted.
    pub fn reported_losses(&self) -> &[Loss] {
        let report = self.leader().and_then(Slot::report);
        report.map_or(&[], |report| &report.losses)
    }

    /// Whether lost writes have stopped every member that would otherwise serve clients.
    pub fn awaits_choice(&self) -> bool {
        let mut serving = self.voters().filter(|slot| slot.is_serving()).peekable();
        serving.peek().is_some() && serving.all(Slot::awaits_choice)
    }

    /// The members' own addresses, while the status records lost writes. The client Service leads
    /// to no member that those have stopped, and the archiver must still say where the writes are.
    pub fn endpoints_after_loss(&self) -> Option<Vec<String>> {
        self.last_status.lost_writes.as_ref()?;

        let is_wrong = |ordinal: &Ordinal| {
            let slot = self.slots.get(ordinal);
            slot.is_some_and(|slot| self.is_wrong(slot))
        };
        let urls: Vec<String> = Ordinal::below(self.desired.replicas)
            .filter(|ordinal| !is_wrong(ordinal))
            .map(|ordinal| self.desired.client_url(ordinal, self.client_scheme()))
            .collect();
        (!urls.is_empty()).then_some(urls)
    }

    /// All evidence of lost writes. The status keeps it, because new writes soon hide the gap.
    pub fn lost_writes(&self) -> Option<LostWrites> {
        let recorded = self.last_status.lost_writes.as_ref();
        let reported = self.reported_losses();
        let current = self.current_revision();
        let unreached =
            (self.seen_revision()).filter(|seen| current.is_some_and(|now| now < *seen));

        let seen_revision = (reported.iter().map(|loss| loss.seen_revision))
            .chain(recorded.map(|loss| loss.seen_revision))
            .chain(unreached)
            .max()?;
        let archived = (reported.iter().filter(|loss| !loss.timeline.is_empty()))
            .max_by_key(|loss| loss.seen_revision)
            .map(|loss| loss.timeline.clone());

        // What the operator has seen itself is reported even if the members know of a loss already.
        // That one may be older, or may come from an archive whose writes they cannot place.
        let covers = |loss: &Loss| {
            loss.seen_revision >= seen_revision && (loss.stops || loss.timeline.is_empty())
        };
        let has_news = unreached.is_some() || recorded.is_some_and(|loss| !loss.reported);

        Some(LostWrites {
            time: recorded.map_or_else(|| clock::at(self.now), |loss| loss.time.clone()),
            seen_revision,
            timeline: archived.or_else(|| recorded?.timeline.clone()),
            reported: !has_news || reported.iter().any(covers),
        })
    }
}
