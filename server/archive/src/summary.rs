//! Sums up what an archive can restore, for `ballast archive list` and the archiver's state.

use std::collections::BTreeSet;

use jiff::Timestamp;

use crate::catalogue::Catalogue;
use crate::documents::Lineage;
use crate::report::{Gap, Outcome, Proof, Standing, Summary, TimelineSummary};
use crate::timeline::{Stretch, Timeline};

impl Catalogue {
    /// Leaves only a lineage and those that it has replaced.
    pub fn retain_ancestry(&mut self, own: &Lineage) {
        let earlier = self.predecessors(own);
        let is_kept = |lineage: &Lineage| lineage == own || earlier.contains(lineage);
        self.timelines
            .retain(|timeline| is_kept(&timeline.about.lineage));
    }

    /// The last proof with an outcome that `counts`.
    pub fn last_proof(&self, counts: impl Fn(Outcome) -> bool) -> Option<&Proof> {
        let proofs = self
            .in_order()
            .into_iter()
            .flat_map(|timeline| &timeline.proofs);
        proofs
            .map(|(_, document)| &document.proof)
            .rfind(|proof| counts(proof.outcome))
    }

    /// What failed a proof does not count as restorable here.
    pub fn summary(&self, now: Timestamp) -> Summary {
        let mut summary = Summary {
            uri: self.uri.clone(),
            store: self.store.clone().unwrap_or_default(),
            last_proof: self.last_proof(|_| true).cloned(),
            problems: self.problems(),
            ..Summary::default()
        };
        let (mut stretches, mut keys, closed) = (Vec::new(), BTreeSet::new(), self.closed());
        for timeline in &self.timelines {
            let (about, own) = (&timeline.about, timeline.without_failed().stretches());
            let is_released = self
                .records
                .released()
                .any(|released| *released == about.lineage);
            summary.timelines.push(TimelineSummary {
                name: timeline.name().to_string(),
                cluster_id: about.lineage.cluster_id.clone(),
                reason: about.reason.clone(),
                bases: timeline.bases.len(),
                intervals: own.iter().map(Stretch::interval).collect(),
                note: timeline.bases.last().and_then(|base| base.note.clone()),
                follows: about.previous.map(|(name, _)| name.to_string()),
                standing: match closed.contains(&about.lineage) {
                    true if is_released => Standing::Released,
                    true => Standing::Replaced,
                    false => Standing::Open,
                },
            });
            stretches.extend(self.without_future(timeline, own));
            keys.extend(timeline.bases.iter().flat_map(|base| base.keys.clone()));
            summary.bytes += timeline.bytes;
            let silence = timeline.advancing_for(now).as_secs_f64().ceil() as u64;
            // A timeline that was dated ahead would seem to advance until that date.
            if self.end_of_lineage(timeline) >= timeline.end().map(|end| end.time) {
                summary.advancing_for_seconds = summary.advancing_for_seconds.max(silence);
            }
        }
        match self.latest() {
            Ok(latest) => {
                summary.latest = Some(latest.name().to_string());
                let reached = latest.stretches().pop().map(|last| last.end);
                let hole = reached.and_then(|reached| latest.hole_after(reached));
                let lacking = self.lacking_keys(&latest.about.lineage);
                summary.problems.extend(hole.into_iter().chain(lacking));
            }
            Err(error) => summary.problems.push(error.to_string()),
        }
        stretches.sort_by_key(|stretch| stretch.start.time);
        let intervals = || stretches.iter().map(Stretch::interval);
        summary.restorable_from = intervals().map(|interval| interval.from).min();
        summary.restorable_to = intervals().map(|interval| interval.to).max();
        summary.gaps = gaps(&stretches);
        summary.keys = keys.into_iter().collect();
        summary
    }

    fn end_of_lineage(&self, timeline: &Timeline) -> Option<Timestamp> {
        Some(
            self.timelines_of(&timeline.about.lineage)
                .last()?
                .end()?
                .time,
        )
    }

    /// Ends a timeline's stretches where its lineage ends. Later times came from a wrong clock.
    fn without_future(&self, timeline: &Timeline, mut stretches: Vec<Stretch>) -> Vec<Stretch> {
        let until = self.end_of_lineage(timeline).unwrap_or_default();
        stretches.retain(|stretch| stretch.start.time <= until);
        for stretch in &mut stretches {
            stretch.end.time = stretch.end.time.min(until);
        }
        stretches
    }
}

/// The times between stretches. Daily and weekly bases come first, and are meant to stand alone.
fn gaps(stretches: &[Stretch]) -> Vec<Gap> {
    let (mut gaps, mut covered) = (Vec::new(), None::<Timestamp>);
    for stretch in stretches
        .iter()
        .skip_while(|stretch| stretch.start == stretch.end)
    {
        let interval = stretch.interval();
        if let Some(from) = covered.filter(|covered| *covered < interval.from) {
            let to = interval.from;
            gaps.push(Gap { from, to });
        }
        covered = covered.max(Some(interval.to));
    }
    gaps
}
