//! Tells which of an archive's histories is the store's, from what people have recorded.
//!
//! A *history* is the timelines of one lineage. It is *open* until a person closes it, by
//! confirming a successor or by releasing it.
//!
//! Promises: no clock and no revision decides between two histories. With several open ones, the
//! user chooses. A cluster ID confirms one succession, and is then spent.

use std::collections::BTreeSet;

use crate::Error;
use crate::catalogue::Catalogue;
use crate::documents::Lineage;
use crate::records::Record;
use crate::timeline::Timeline;

/// A successor, and a history that it replaces.
type Succession = (Lineage, Lineage);

impl Catalogue {
    /// The timelines of a history, oldest first. They are stretches of one log, so their ends order
    /// them. Of two that end alike, one has recorded that it follows the other.
    pub fn history(&self, lineage: &Lineage) -> Vec<&Timeline> {
        let own = self.timelines.iter();
        let mut own: Vec<_> = own.filter(|it| it.about.lineage == *lineage).collect();
        own.sort_by_cached_key(|it| {
            let end = it
                .end()
                .map(|end| (end.position.revision, end.position.index));
            (end, self.ancestors(it).count(), it.name())
        });
        own
    }

    /// The timeline that `timeline` has recorded as the one before it, and so on.
    fn ancestors<'a>(&'a self, timeline: &Timeline) -> impl Iterator<Item = &'a Timeline> {
        let previous = |it: &Timeline| self.timeline(it.about.previous?.0);
        std::iter::successors(previous(timeline), move |it| previous(it)).take(self.timelines.len())
    }

    /// All timelines: closed histories before open ones, and each before its successor.
    pub fn in_order(&self) -> Vec<&Timeline> {
        let (closed, mut lineages) = (self.closed(), Vec::from_iter(self.lineages(|_| true)));
        lineages.sort_by_cached_key(|it| (!closed.contains(it), self.predecessors(it).len()));
        lineages.iter().flat_map(|it| self.history(it)).collect()
    }

    fn lineages(&self, counts: impl Fn(&Timeline) -> bool) -> BTreeSet<Lineage> {
        let counted = self.timelines.iter().filter(|it| counts(it));
        counted.map(|it| it.about.lineage.clone()).collect()
    }

    /// The last timeline that `counts` of each open history, or else of each closed one.
    pub fn heads(&self, counts: impl Fn(&Timeline) -> bool) -> Vec<&Timeline> {
        let counts = |it: &Timeline| it.end().is_some() && counts(it);
        let (all, closed) = (self.lineages(counts), self.closed());
        let open = &all - &closed;
        let head = |lineage| self.history(lineage).into_iter().rfind(|it| counts(it));
        let lineages = if open.is_empty() { &all } else { &open };
        let mut heads: Vec<_> = lineages.iter().filter_map(head).collect();
        heads.sort_by_key(|it| it.name());
        heads
    }

    /// The timelines that `latest` could mean.
    pub fn candidates(&self) -> Vec<&Timeline> {
        // A damaged base must be reported, not passed over for an older timeline.
        self.heads(|it| !it.bases.is_empty() || !it.damage.is_empty())
    }

    /// The timeline that `latest` means.
    pub fn latest(&self) -> Result<&Timeline, Error> {
        match self.candidates()[..] {
            [] => {
                let why = vec![format!("{} has no complete base", self.uri)];
                Err(Error::Refused([why, self.problems()].concat().join("; ")))
            }
            [only] => Ok(only),
            ref several => Err(self.choice(
                "it holds several histories, and nobody has confirmed which is the store's: one \
                 may have started empty, or be a drill",
                several,
            )),
        }
    }

    /// The histories that are released, or replaced by one that has had a base.
    pub fn closed(&self) -> BTreeSet<Lineage> {
        self.giving_way_to(&self.lineages(|it| !it.bases.is_empty()))
    }

    /// The histories that are released, or replaced by one of `successors`.
    pub(crate) fn giving_way_to(&self, successors: &BTreeSet<Lineage>) -> BTreeSet<Lineage> {
        let released: BTreeSet<_> = self.records.released().cloned().collect();
        &self.replaced_by(successors | &released) | &released
    }

    /// The histories that `successor` has replaced, directly or through others.
    pub fn predecessors(&self, successor: &Lineage) -> BTreeSet<Lineage> {
        self.replaced_by([successor.clone()].into())
    }

    fn replaced_by(&self, successors: BTreeSet<Lineage>) -> BTreeSet<Lineage> {
        let (successions, mut found) = (self.successions(), BTreeSet::new());
        let mut unvisited = Vec::from_iter(successors);
        while let Some(next) = unvisited.pop() {
            for (_, replaced) in successions.iter().filter(|it| it.0 == next) {
                if found.insert(replaced.clone()) {
                    unvisited.push(replaced.clone());
                }
            }
        }
        found
    }

    fn successions(&self) -> BTreeSet<Succession> {
        let recorded = self.records.all.iter().filter_map(|record| match record {
            Record::Confirmed {
                successor,
                replaced,
            } => Some((successor.clone(), replaced.clone())),
            _ => None,
        });
        recorded.chain(self.implied_successions()).collect()
    }

    /// Release cc67d14 wrote `--replaces` into `timeline.json`, without generations.
    fn implied_successions(&self) -> BTreeSet<Succession> {
        let mut implied = BTreeSet::new();
        for timeline in &self.timelines {
            for cluster in &timeline.about.replaces {
                let earlier = self.ancestors(timeline).map(|it| it.about.lineage.clone());
                let earlier = earlier.filter(|it| it.cluster_id == *cluster);
                let replaced = earlier.chain([Lineage::first(cluster)]);
                implied.extend(replaced.map(|it| (timeline.about.lineage.clone(), it)));
            }
        }
        implied
    }

    /// Whether `--replaces` with this ID has confirmed a succession already.
    pub fn is_spent(&self, cluster: &str) -> bool {
        let successions = self.successions();
        successions.iter().any(|it| it.1.cluster_id == cluster)
    }

    /// The records that are missing if `successor` was given `clusters` as `--replaces`.
    ///
    /// Its own ID confirms nothing, since a store that has lost its data starts with that again.
    /// What a `timeline.json` implies is recorded too, because that file expires.
    pub fn confirmations(&self, successor: &Lineage, clusters: &[String]) -> Vec<Record> {
        let mut successions = self.implied_successions();
        for cluster in clusters {
            if *cluster != successor.cluster_id && !self.is_spent(cluster) {
                let mut replaced = self.lineages(|it| it.about.lineage.cluster_id == *cluster);
                replaced.insert(Lineage::first(cluster));
                successions.extend(replaced.into_iter().map(|it| (successor.clone(), it)));
            }
        }
        let record = |(successor, replaced)| Record::Confirmed {
            successor,
            replaced,
        };
        let records = successions.into_iter().map(record);
        records
            .filter(|it| !self.records.all.contains(it))
            .collect()
    }

    /// What a store replaces that is restored from `source`: that history, its successors, and what
    /// its cluster has held since, as after a loss of its data.
    pub fn replaced_by_restore(&self, source: &Lineage) -> BTreeSet<Lineage> {
        let open = self.candidates().into_iter().map(|it| &it.about.lineage);
        let heirs = open.filter(|it| {
            (it.cluster_id == source.cluster_id && it.generation >= source.generation)
                || self.predecessors(it).contains(source)
        });
        heirs.cloned().collect()
    }

    /// The lineage of a store that continues none of the open histories. One that has been begun or
    /// confirmed, but holds nothing yet, is taken again.
    pub fn new_lineage(&self, cluster: &str) -> Lineage {
        let used = &self.lineages(|it| it.end().is_some()) | &self.closed();
        let own = used.iter().filter(|it| it.cluster_id == cluster);
        Lineage {
            generation: own.map(|it| it.generation + 1).max().unwrap_or(0),
            ..Lineage::first(cluster)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{catalogue, confirm, lineage, name, of, timeline};

    fn latest(archive: &Catalogue) -> Option<Lineage> {
        archive.latest().ok().map(|it| it.about.lineage.clone())
    }

    #[test]
    fn neither_times_nor_revisions_choose_between_histories() {
        for (from, to) in [(0, 50), (50, 150), (200, 300)] {
            for other in ["a1", "b0"] {
                let mut archive = catalogue([
                    timeline(5, 100, &[10]),
                    of(other, timeline(from, to, &[from + 1])),
                ]);
                let refusal = archive.latest().unwrap_err().to_string();
                for first in [5, from] {
                    assert!(refusal.contains(&format!("--timeline={}", name(first))));
                }
                archive.records.all.push(Record::Released(lineage(other)));
                assert_eq!(latest(&archive), Some(lineage("a0")));
            }
        }
    }

    #[test]
    fn a_confirmation_counts_from_the_successors_first_base_and_only_once() {
        let mut archive = catalogue([timeline(0, 100, &[10]), of("b0", timeline(200, 300, &[]))]);
        confirm(&mut archive, "b0", "a");
        assert_eq!(latest(&archive), Some(lineage("a0")));
        archive.timelines[1] = of("b0", timeline(200, 300, &[201]));
        assert_eq!(latest(&archive), Some(lineage("b0")));
        assert_eq!(
            archive.replaced_by_restore(&lineage("a0")),
            [lineage("b0")].into()
        );

        // The disk is lost, and the member's flags give the first cluster ID again.
        assert_eq!(archive.new_lineage("a"), lineage("a1"));
        archive.timelines.push(of("a1", timeline(400, 500, &[401])));
        for successor in ["a1", "b0", "c0"] {
            assert_eq!(
                archive.confirmations(&lineage(successor), &["a".into()]),
                []
            );
        }
        assert_eq!(latest(&archive), None);
    }

    #[test]
    fn what_an_earlier_release_confirmed_outlasts_its_timeline() {
        let mut restored = of("b0", timeline(200, 300, &[201]));
        restored.about.replaces = vec!["a".to_owned()];
        let later = of("b0", timeline(400, 500, &[401]));
        let mut archive = catalogue([timeline(0, 100, &[10]), later, restored]);
        assert_eq!(latest(&archive), Some(lineage("b0")));
        confirm(&mut archive, "b0", "a");
        archive.timelines.pop();
        assert_eq!(latest(&archive), Some(lineage("b0")));
    }

    #[test]
    fn a_timeline_from_the_future_stays_behind_the_later_ones() {
        let mut future = timeline(0, 100, &[10]);
        future.segments.last_mut().unwrap().time = name(9000).time;
        let mut at_rest = timeline(100, 100, &[100]);
        at_rest.about.previous = Some((future.name(), name(9000).time));
        for later in [at_rest, timeline(200, 300, &[201])] {
            let wanted = later.name();
            let archive = catalogue([later, future.clone()]);
            assert_eq!(archive.latest().unwrap().name(), wanted);
            assert!(archive.summary(name(0).time).restorable_to <= Some(name(300).time));
        }
    }
}
