//! Computes the quota and compaction settings that a member actually runs with. Pure.
//!
//! A value in the spec that would harm the store is not applied. The member keeps its current
//! value, and a finding reports the difference.

use super::build::pod::STORE_CONTAINER;
use super::build::volume::{capacity_bytes, requested_bytes};
use super::observe::Observed;
use super::plan::Wait;
use super::validate::Desired;
use crate::crd::{CompactionMode, CompactionSpec};
use crate::pod_state;
use crate::quantity::{self, human};

/// Smallest quota the store can start with.
const QUOTA_MIN_BYTES: i64 = 1 << 20;
/// Share of the volume for a database whose quota does not fit. The rest is for the log and for
/// defragmentation.
const QUOTA_SHARE_PERCENT: i64 = 60;

/// Returns `desired` with a quota and compaction settings that are safe to apply now.
pub fn resolve(mut desired: Desired, observed: &Observed) -> Desired {
    quota(&mut desired, observed);
    compaction(&mut desired, observed);
    desired
}

/// A full disk stops the store, so the quota stays below the volume's current capacity.
fn quota(desired: &mut Desired, observed: &Observed) {
    let claim = observed.volume.as_ref();
    let requested = claim
        .and_then(requested_bytes)
        .unwrap_or(desired.storage_bytes);
    let volume = claim
        .and_then(capacity_bytes)
        .map_or(requested, |bytes| bytes.min(requested));
    let fits = |quota: &i64| (QUOTA_MIN_BYTES..volume).contains(quota);
    let wanted = desired.quota_bytes;
    if fits(&wanted) {
        return;
    }
    let share = (volume / 100 * QUOTA_SHARE_PERCENT).max(QUOTA_MIN_BYTES);
    let kept = running_flag(observed, "--quota-backend-bytes")
        .and_then(|bytes| bytes.parse().ok())
        .or(observed.last_status.sizes.as_ref().map(|sizes| sizes.quota))
        .filter(fits)
        .unwrap_or(share);
    let grown = requested.max(desired.storage_bytes);
    if desired.quota_is_default && wanted >= grown {
        desired.quota_bytes = kept.max(share);
        return;
    }
    desired.quota_bytes = kept;
    let message = |why: &str| format!("quota {} {why}; using {}", human(wanted), human(kept));
    desired.findings.push(if wanted < QUOTA_MIN_BYTES {
        Wait::InvalidSpec(message("must be at least 1 MiB"))
    } else if wanted >= grown {
        Wait::InvalidSpec(message(&format!(
            "must be smaller than the volume of {}",
            human(grown)
        )))
    } else {
        Wait::VolumeResizing(message("does not fit until the volume is resized"))
    });
}

fn compaction(desired: &mut Desired, observed: &Observed) {
    let Some(wanted) = desired.compaction.take_if(|wanted| !is_valid(wanted)) else {
        return;
    };
    desired.findings.push(Wait::InvalidSpec(format!(
        "compaction.retention {:?} is invalid in mode {:?} and is ignored",
        wanted.retention, wanted.mode
    )));
    let mode = [CompactionMode::Periodic, CompactionMode::Revision]
        .into_iter()
        .find(|mode| running_flag(observed, "--auto-compaction-mode") == Some(mode.as_flag()));
    let retention = running_flag(observed, "--auto-compaction-retention").map(str::to_owned);
    desired.compaction = mode
        .zip(retention)
        .map(|(mode, retention)| CompactionSpec { mode, retention })
        .filter(is_valid);
}

fn is_valid(compaction: &CompactionSpec) -> bool {
    let retention = &compaction.retention;
    retention.parse::<u64>().is_ok()
        || (compaction.mode == CompactionMode::Periodic && quantity::seconds(retention).is_some())
}

fn running_flag<'a>(observed: &'a Observed, flag: &str) -> Option<&'a str> {
    pod_state::argument(observed.pod.as_ref()?, STORE_CONTAINER, flag)
}
