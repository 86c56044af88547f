//! Tells which of an archive's lineages is the store's, from what people have recorded.
//!
//! A *lineage* is the timelines of one store, for as long as that store keeps its data. Messages
//! and the user docs call it a history. It is *open* until a person closes it, by confirming a
//! successor or by releasing it.
//!
//! Promises: no clock and no revision decides between two lineages. If several are open, the user
//! chooses. A cluster ID confirms one succession, and is then spent.

use std::collections::BTreeSet;

use crate::Error;
use crate::catalogue::Catalogue;
use crate::documents::Lineage;
use crate::records::Record;
use crate::timeline::Timeline;

/// A person's confirmation that one lineage replaces another.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Succession {
    successor: Lineage,
    replaced: Lineage,
}

impl Catalogue {
    /// The timelines of a lineage, oldest first.
    ///
    /// They are parts of one Raft log, so the positions of their ends order them even if a clock
    /// was wrong. Two timelines of an idle store can end at the same position. The later one has
    /// then recorded that it follows the other, and so has more ancestors.
    pub fn timelines_of(&self, lineage: &Lineage) -> Vec<&Timeline> {
        let mut timelines: Vec<_> = self
            .timelines
            .iter()
            .filter(|timeline| timeline.about.lineage == *lineage)
            .collect();

        timelines.sort_by_cached_key(|timeline| {
            let end = timeline.end();
            let position = end.map(|end| (end.position.revision, end.position.index));
            (position, self.ancestors(timeline).count(), timeline.name())
        });
        timelines
    }

    /// The timeline that `timeline` has recorded as the one before it, then the one before that,
    /// and so on.
    fn ancestors<'a>(&'a self, timeline: &Timeline) -> impl Iterator<Item = &'a Timeline> {
        let previous = |later: &Timeline| {
            let (name, _end) = later.about.previous?;
            self.timeline(name)
        };
        // The limit ends the walk even if the documents name each other in a circle.
        std::iter::successors(previous(timeline), move |later| previous(later))
            .take(self.timelines.len())
    }

    /// All timelines, with closed lineages before open ones, and each lineage before its successor.
    pub fn in_order(&self) -> Vec<&Timeline> {
        let closed = self.closed();
        let mut lineages = Vec::from_iter(self.lineages_with(|_| true));

        // A successor inherits the predecessors of what it replaces, so it has more of them.
        lineages.sort_by_cached_key(|lineage| {
            let is_open = !closed.contains(lineage);
            (is_open, self.predecessors(lineage).len())
        });

        lineages
            .iter()
            .flat_map(|lineage| self.timelines_of(lineage))
            .collect()
    }

    /// The lineages that have a timeline for which `counts` is true.
    fn lineages_with(&self, counts: impl Fn(&Timeline) -> bool) -> BTreeSet<Lineage> {
        self.timelines
            .iter()
            .filter(|timeline| counts(timeline))
            .map(|timeline| timeline.about.lineage.clone())
            .collect()
    }

    /// The last timeline of each open lineage, or of each closed one if none is open.
    ///
    /// Only timelines that hold something, and for which `counts` is true, are considered.
    pub fn heads(&self, counts: impl Fn(&Timeline) -> bool) -> Vec<&Timeline> {
        let is_eligible = |timeline: &Timeline| timeline.end().is_some() && counts(timeline);
        let all = self.lineages_with(is_eligible);
        let open = &all - &self.closed();
        let lineages = if open.is_empty() { &all } else { &open };

        let head_of = |lineage| {
            let mut timelines = self.timelines_of(lineage).into_iter();
            timelines.rfind(|timeline| is_eligible(timeline))
        };
        let mut heads: Vec<_> = lineages.iter().filter_map(head_of).collect();
        heads.sort_by_key(|head| head.name());
        heads
    }

    /// The timelines that `latest` could mean.
    pub fn candidates(&self) -> Vec<&Timeline> {
        // A damaged base must be reported, not passed over for an older timeline.
        self.heads(|timeline| !timeline.bases.is_empty() || !timeline.damage.is_empty())
    }

    /// The timeline that `latest` means.
    pub fn latest(&self) -> Result<&Timeline, Error> {
        match self.candidates()[..] {
            [] => {
                let why = vec![format!("{} has no complete base snapshot", self.uri)];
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

    /// The timeline that a restore test examines. A confirmed successor whose bases are all damaged
    /// leaves its predecessors open, so that they are kept. The test must report that damage.
    pub fn to_prove(&self) -> Result<&Timeline, Error> {
        let candidates = self.candidates();
        let replaces_the_others = |timeline: &&Timeline| {
            let own = &timeline.about.lineage;
            let replaced = self.predecessors(own);
            let mut lineages = candidates.iter().map(|other| &other.about.lineage);
            lineages.all(|other| other == own || replaced.contains(other))
        };
        let successor = candidates.iter().copied().find(replaces_the_others);
        successor.map_or_else(|| self.latest(), Ok)
    }

    /// The lineages that a person has released or replaced.
    ///
    /// A confirmation takes effect only with the successor's first base. Until then nothing can be
    /// restored from the successor.
    pub fn closed(&self) -> BTreeSet<Lineage> {
        self.giving_way_to(&self.lineages_with(|timeline| !timeline.bases.is_empty()))
    }

    /// The lineages that are released, or replaced by one of `successors`.
    ///
    /// Releasing a successor does not open its predecessors again, so those are included too.
    pub(crate) fn giving_way_to(&self, successors: &BTreeSet<Lineage>) -> BTreeSet<Lineage> {
        let released: BTreeSet<_> = self.records.released().cloned().collect();
        let replaced = self.replaced_by(successors | &released);
        &replaced | &released
    }

    /// The lineages that `successor` has replaced, directly or through others.
    pub fn predecessors(&self, successor: &Lineage) -> BTreeSet<Lineage> {
        self.replaced_by([successor.clone()].into())
    }

    /// The lineages that any of `successors` has replaced, directly or through others.
    fn replaced_by(&self, successors: BTreeSet<Lineage>) -> BTreeSet<Lineage> {
        let successions = self.successions();
        let mut found = BTreeSet::new();
        let mut unvisited = Vec::from_iter(successors);

        while let Some(lineage) = unvisited.pop() {
            for succession in &successions {
                if succession.successor == lineage && found.insert(succession.replaced.clone()) {
                    unvisited.push(succession.replaced.clone());
                }
            }
        }
        found
    }

    /// All successions that people have confirmed, in records or in the older way.
    fn successions(&self) -> BTreeSet<Succession> {
        let recorded = self.records.all.iter().filter_map(|record| match record {
            Record::Confirmed {
                successor,
                replaced,
            } => Some(Succession {
                successor: successor.clone(),
                replaced: replaced.clone(),
            }),
            _ => None,
        });
        recorded.chain(self.implied_successions()).collect()
    }

    /// The successions that release cc67d14 wrote into `timeline.json`, before there were records.
    ///
    /// That release wrote only the cluster IDs of `--replaces`, without generations. An ID is taken
    /// to mean its first generation, and each generation that is among the timeline's ancestors.
    fn implied_successions(&self) -> BTreeSet<Succession> {
        let mut implied = BTreeSet::new();
        for timeline in &self.timelines {
            for cluster in &timeline.about.replaces {
                let generations = self
                    .ancestors(timeline)
                    .map(|ancestor| ancestor.about.lineage.clone())
                    .filter(|lineage| lineage.cluster_id == *cluster)
                    .chain([Lineage::first(cluster)]);
                implied.extend(generations.map(|replaced| Succession {
                    successor: timeline.about.lineage.clone(),
                    replaced,
                }));
            }
        }
        implied
    }

    /// Whether `--replaces` with this ID has confirmed a succession already.
    pub fn is_spent(&self, cluster: &str) -> bool {
        // A cluster succeeds itself when a person accepts a loss, which takes no such flag.
        self.successions().iter().any(|succession| {
            succession.replaced.cluster_id == cluster && succession.successor.cluster_id != cluster
        })
    }

    /// The records that the archive still lacks if `successor` is given `clusters` as `--replaces`.
    pub fn confirmations(&self, successor: &Lineage, clusters: &[String]) -> Vec<Record> {
        // What a `timeline.json` implies gets a record too, because that file expires.
        let mut successions = self.implied_successions();

        for cluster in clusters {
            // A store that has lost its data starts again with the same ID and the same flags. So
            // neither the successor's own ID nor an ID that was used before confirms anything.
            if *cluster == successor.cluster_id || self.is_spent(cluster) {
                continue;
            }

            let mut generations =
                self.lineages_with(|timeline| timeline.about.lineage.cluster_id == *cluster);
            generations.insert(Lineage::first(cluster));
            successions.extend(generations.into_iter().map(|replaced| Succession {
                successor: successor.clone(),
                replaced,
            }));
        }

        successions
            .into_iter()
            .map(|succession| Record::Confirmed {
                successor: succession.successor,
                replaced: succession.replaced,
            })
            .filter(|record| !self.records.all.contains(record))
            .collect()
    }

    /// The candidates for `latest` that a store replaces if it is restored from `source`.
    ///
    /// Those are `source` itself, the lineages that its cluster has begun since, as after a loss of
    /// its data, and its successors.
    pub fn replaced_by_restore(&self, source: &Lineage) -> BTreeSet<Lineage> {
        let is_replaced = |lineage: &Lineage| {
            let is_same_or_later_generation =
                lineage.cluster_id == source.cluster_id && lineage.generation >= source.generation;
            is_same_or_later_generation || self.predecessors(lineage).contains(source)
        };

        self.candidates()
            .into_iter()
            .map(|candidate| &candidate.about.lineage)
            .filter(|lineage| is_replaced(lineage))
            .cloned()
            .collect()
    }

    /// The last lineage of `cluster` that has one of the timelines with these names.
    pub fn last_lineage_among(&self, cluster: &str, names: &[String]) -> Option<Lineage> {
        let mut named = self.lineages_with(|timeline| {
            timeline.about.lineage.cluster_id == cluster
                && names.contains(&timeline.name().to_string())
        });
        named.pop_last()
    }

    /// The lineage for a store of `cluster` that continues none of the open lineages.
    ///
    /// A generation is used up once it holds something or is closed. One that has only been begun
    /// or confirmed is taken again, so that its confirmation applies to the store.
    pub fn new_lineage(&self, cluster: &str) -> Lineage {
        let used_up = &self.lineages_with(|timeline| timeline.end().is_some()) | &self.closed();
        let next_generation = used_up
            .iter()
            .filter(|lineage| lineage.cluster_id == cluster)
            .map(|lineage| lineage.generation + 1)
            .max();

        Lineage {
            generation: next_generation.unwrap_or(0),
            ..Lineage::first(cluster)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{catalogue, confirm, lineage, name, of, timeline};

    fn latest(archive: &Catalogue) -> Option<Lineage> {
        archive
            .latest()
            .ok()
            .map(|timeline| timeline.about.lineage.clone())
    }

    #[test]
    fn neither_times_nor_revisions_choose_between_lineages() {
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
    fn a_restore_test_examines_a_confirmed_successor_that_has_lost_its_base() {
        let mut damaged = of("b0", timeline(200, 300, &[]));
        damaged.damage.push(("base".into(), "is missing".into()));
        let mut archive = catalogue([timeline(0, 100, &[10]), damaged]);
        assert!(archive.to_prove().is_err(), "nobody has confirmed either");

        confirm(&mut archive, "b0", "a");
        assert_eq!(archive.to_prove().unwrap().about.lineage, lineage("b0"));
        assert!(archive.closed().is_empty(), "the only base must be kept");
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
