//! Finds what retention keeps until a person releases it: the other open lineages, and the last
//! base of each key that the archiver lacks.

use std::collections::{BTreeMap, BTreeSet};

use crate::catalogue::Catalogue;
use crate::clock;
use crate::documents::{BaseDocument, Lineage};

impl Catalogue {
    /// One sentence for each thing that the archiver of `own` keeps for a person.
    pub fn held(&self, own: &Lineage) -> Vec<String> {
        let mut held = self.other_open_lineages(own);
        held.extend(self.lacking_keys(own));
        held
    }

    /// One sentence for each open lineage that `own` neither continues nor replaces.
    fn other_open_lineages(&self, own: &Lineage) -> Vec<String> {
        let uri = &self.uri;
        let mut sentences = Vec::new();

        for candidate in self.candidates() {
            // A predecessor stays open until the first base of `own`. A person has confirmed its
            // successor already, so there is nothing to ask.
            let lineage = &candidate.about.lineage;
            if lineage == own || self.predecessors(own).contains(lineage) {
                continue;
            }
            let Some(end) = candidate.end() else {
                continue;
            };

            let name = candidate.name();
            sentences.push(format!(
                "the archive holds another history, of cluster {} up to {}, which this store does \
                 not continue. If the store has lost that data, restore it with --timeline={name}. \
                 To give it up, run `ballast archive release {uri} --timeline={name}`",
                lineage.cluster_id,
                clock::round_up(end.time),
            ));
        }
        sentences
    }

    /// One sentence for each of the [locked bases](Self::locked_bases).
    pub(crate) fn lacking_keys(&self, own: &Lineage) -> Vec<String> {
        let describe = |base: &BaseDocument| {
            format!(
                "the archiver lacks the key {}, which the archive was encrypted to at {}. Add that \
                 key to its key file, and check that you have a copy of each. To give up what only \
                 that key opens, run `ballast archive release {} --key={}`",
                base.keys.join(" or "),
                clock::round_up(base.name.time),
                self.uri,
                base.keys[0],
            )
        };
        self.locked_bases(own).into_iter().map(describe).collect()
    }

    /// The last sound base for each set of keys that the archiver of `own` lacks.
    ///
    /// The key file may have been replaced by mistake, so that people have a copy of the old key
    /// only. Such a base is then the newest that they can open.
    pub(crate) fn locked_bases(&self, own: &Lineage) -> Vec<&BaseDocument> {
        let archiver_keys = self.archiver_keys(own);
        let is_accounted_for =
            |key: &String| archiver_keys.contains(key) || self.records.is_key_released(key);
        let is_locked =
            |base: &BaseDocument| !base.keys.is_empty() && !base.keys.iter().any(is_accounted_for);

        // A released lineage is given up with its keys, and the archiver of `own` deletes nothing
        // of an unrelated one.
        let released: BTreeSet<_> = self.records.released().collect();
        let predecessors = self.predecessors(own);
        let is_concerned = |lineage: &Lineage| {
            !released.contains(lineage) && (lineage == own || predecessors.contains(lineage))
        };

        // The bases come oldest first, so each replaces the earlier ones with the same keys.
        let mut last_by_keys = BTreeMap::new();
        for timeline in self.in_order() {
            if !is_concerned(&timeline.about.lineage) {
                continue;
            }
            for base in timeline.sound_bases().filter(|base| is_locked(base)) {
                last_by_keys.insert(&base.keys, base);
            }
        }
        last_by_keys.into_values().collect()
    }

    /// The fingerprints of the keys that the archiver of `own` has. If it has not recorded them,
    /// they are taken to be those of its newest base.
    fn archiver_keys(&self, own: &Lineage) -> &[String] {
        if let Some((_policy, keys)) = self.records.policy(own) {
            return keys;
        }
        let mut newest_first = self.timelines_of(own).into_iter().rev();
        let newest_base = newest_first.find_map(|timeline| timeline.bases.last());
        newest_base.map_or(&[], |base| &base.keys)
    }
}
