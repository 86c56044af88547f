//! Completes the retention that a person has given with what the archive has recorded.
//!
//! Promises: leaving out a value never shortens retention. The defaults apply only to an archive
//! that has recorded no policy at all.
//!
//! Not here: what a policy lets expire (`retention.rs`).

use std::collections::BTreeSet;
use std::time::Duration;

use crate::catalogue::Catalogue;
use crate::documents::Lineage;
use crate::retention::Policy;

/// What a new archive keeps if nobody says otherwise.
const DEFAULT: Policy = Policy {
    keep: Duration::from_hours(7 * 24),
    daily: 0,
    weekly: 0,
    needs_proof: true,
};

/// A [`Policy`] as a person has given it, in which any length may be left out.
#[derive(Clone, Copy, Debug)]
pub struct GivenPolicy {
    pub keep: Option<Duration>,
    pub daily: Option<usize>,
    pub weekly: Option<usize>,
    /// This is never taken from the archive, because to leave it out is the safe choice.
    pub needs_proof: bool,
}

impl From<Policy> for GivenPolicy {
    fn from(policy: Policy) -> Self {
        Self {
            keep: Some(policy.keep),
            daily: Some(policy.daily),
            weekly: Some(policy.weekly),
            needs_proof: policy.needs_proof,
        }
    }
}

/// Nothing may expire, because nobody knows how long the archive was told to keep it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a record that may say how long to keep backups cannot be read; give all of --keep, \
     --keep-daily and --keep-weekly"
)]
pub struct UnknownPolicy;

impl GivenPolicy {
    /// The policy for the lineage `own`, with the recorded values in place of the omitted ones.
    pub fn complete(self, catalogue: &Catalogue, own: &Lineage) -> Result<Policy, UnknownPolicy> {
        let is_whole = self.keep.is_some() && self.daily.is_some() && self.weekly.is_some();
        if !is_whole && catalogue.records.may_hide_policy(own) {
            return Err(UnknownPolicy);
        }

        let recorded = catalogue.recorded_policy(own).unwrap_or(DEFAULT);
        Ok(Policy {
            keep: self.keep.unwrap_or(recorded.keep),
            daily: self.daily.unwrap_or(recorded.daily),
            weekly: self.weekly.unwrap_or(recorded.weekly),
            needs_proof: self.needs_proof,
        })
    }
}

impl Catalogue {
    /// The policy that is recorded for `own`, or that `own` inherits as a new lineage.
    pub fn recorded_policy(&self, own: &Lineage) -> Option<Policy> {
        if let Some((policy, _keys)) = self.records.policy(own) {
            return Some(policy);
        }

        // A person may yet confirm that the new lineage replaces any of the others, which its
        // archiver then prunes. So it takes the longest of each value. A policy no longer counts
        // once a successor has recorded its own.
        let recorded: BTreeSet<&Lineage> = self.records.lineages_with_policy().collect();
        let superseded: BTreeSet<Lineage> = recorded
            .iter()
            .flat_map(|lineage| self.predecessors(lineage))
            .collect();
        recorded
            .into_iter()
            .filter(|lineage| !superseded.contains(lineage))
            .filter_map(|lineage| Some(self.records.policy(lineage)?.0))
            .reduce(|one, other| Policy {
                keep: one.keep.max(other.keep),
                daily: one.daily.max(other.daily),
                weekly: one.weekly.max(other.weekly),
                needs_proof: one.needs_proof || other.needs_proof,
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::Record;
    use crate::testing::catalogue;

    const OMITTED: GivenPolicy = GivenPolicy {
        keep: None,
        daily: None,
        weekly: None,
        needs_proof: true,
    };

    fn policy(hours: u64, daily: usize) -> Policy {
        Policy {
            keep: Duration::from_hours(hours),
            daily,
            ..DEFAULT
        }
    }

    fn record(archive: &mut Catalogue, cluster: &str, policy: Policy) {
        archive.records.all.push(Record::Policy {
            history: Lineage::first(cluster),
            policy,
            keys: Vec::new(),
        });
    }

    #[test]
    fn a_new_lineage_inherits_the_longest_values_that_no_successor_has_superseded() {
        let (mut archive, new) = (catalogue([]), Lineage::first("new"));
        assert_eq!(OMITTED.complete(&archive, &new), Ok(DEFAULT));

        record(&mut archive, "first", policy(900, 1));
        record(&mut archive, "drill", policy(1, 5));
        assert_eq!(OMITTED.complete(&archive, &new), Ok(policy(900, 5)));

        record(&mut archive, "second", policy(300, 0));
        archive.records.all.push(Record::Confirmed {
            successor: Lineage::first("second"),
            replaced: Lineage::first("first"),
        });
        assert_eq!(OMITTED.complete(&archive, &new), Ok(policy(300, 5)));

        record(&mut archive, "new", policy(2, 0));
        assert_eq!(OMITTED.complete(&archive, &new), Ok(policy(2, 0)));
    }
}
