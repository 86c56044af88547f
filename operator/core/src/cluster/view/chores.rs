//! What the routine work on a store depends on, beyond its members' reports.

use super::View;
use crate::crd::PrefixQuotaStatus;
use crate::store::{History, Usage};

/// Routine work that loads a store and its disks, and that only so many stores do at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chore {
    Backup,
    Defragmentation,
    Proof,
}

/// The times and the turns come from the operator's memory, and only ever delay a step.
#[derive(Clone, Debug, Default)]
pub struct Chores {
    /// Read only while the store is nearly full, and only from members that report their history.
    pub usage: Option<Usage>,
    /// Read while the spec has quotas for prefixes. None if no member answered.
    pub prefix_quotas: Option<Vec<PrefixQuotaStatus>>,
    /// Since when NOSPACE has been raised.
    pub no_space_since: Option<i64>,
    /// Since when live data has called for larger volumes.
    pub short_since: Option<i64>,
    /// The jobs that other stores do not leave room for.
    pub deferred: Vec<Chore>,
}

impl View {
    /// What the members that are up to date report about compactions.
    pub fn histories(&self) -> impl Iterator<Item = &History> {
        let healthy = self.voters().filter(|slot| slot.healthy);
        healthy.filter_map(|slot| slot.report()?.history.as_ref())
    }

    /// Whether the status says what filled the store during the NOSPACE alarm that is raised.
    pub fn has_recorded_alarm(&self) -> bool {
        let recorded = self.last_status.usage.as_ref();
        (recorded.zip(self.chores.no_space_since))
            .is_some_and(|(usage, since)| usage.time.0.as_second() >= since)
    }
}
