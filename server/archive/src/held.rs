//! Finds what retention keeps until a person releases it: the other open histories, and the last
//! base of each key that the archiver lacks.

use std::collections::{BTreeMap, BTreeSet};

use crate::catalogue::Catalogue;
use crate::clock;
use crate::documents::{BaseDocument, Lineage};

impl Catalogue {
    /// One sentence for each thing that the archiver of `own` keeps for a person.
    pub fn held(&self, own: &Lineage) -> Vec<String> {
        let (uri, mut held) = (&self.uri, Vec::new());
        for other in self.candidates() {
            let (name, lineage) = (other.name(), &other.about.lineage);
            let Some(end) = other.end().filter(|_| lineage != own) else {
                continue;
            };
            // Until its first base, a successor has replaced nothing.
            if self.predecessors(own).contains(lineage) {
                continue;
            }
            held.push(format!(
                "the archive holds another history, of cluster {} up to {}, which this store does \
                 not continue. If the store has lost that data, restore it with --timeline={name}. \
                 To give it up, run `ballast archive release {uri} --timeline={name}`",
                lineage.cluster_id,
                clock::round_up(end.time),
            ));
        }
        held.extend(self.lacking_keys(own));
        held
    }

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
    pub(crate) fn locked_bases(&self, own: &Lineage) -> Vec<&BaseDocument> {
        let history = self.history(own);
        let newest = history.iter().rev().find_map(|it| it.bases.last());
        let recorded = self.records.policy(own).map(|it| it.1);
        let today = recorded.or(newest.map(|it| &it.keys[..])).unwrap_or(&[]);
        let released: BTreeSet<_> = self.records.released().collect();
        let (predecessors, mut last) = (self.predecessors(own), BTreeMap::new());
        for timeline in self.in_order() {
            let lineage = &timeline.about.lineage;
            if released.contains(lineage) || (lineage != own && !predecessors.contains(lineage)) {
                continue;
            }
            for base in timeline.sound_bases() {
                let is_settled =
                    |key: &String| today.contains(key) || self.records.is_key_released(key);
                if !base.keys.is_empty() && !base.keys.iter().any(is_settled) {
                    last.insert(&base.keys, base);
                }
            }
        }
        last.into_values().collect()
    }
}
