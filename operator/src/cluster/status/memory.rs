//! Reports members that lack memory. No procedure acts on that: the owner sets the memory limit.

use ballast_api::supervision::MEMORY_MIB_MIN;

use crate::cluster::desired::pod_settings;
use crate::cluster::view::{PodState, View};
use crate::cluster::wait::Reason;
use crate::crd::conditions::{ConditionState, Status, reason};
use crate::quantity::human;

const NEARLY_FULL_PERCENT: i64 = 80;
/// The kubelet, too, takes a container for stable only when it has run for so long.
const STABLE_SECS: i64 = 600;

/// The problem of a member that runs again after a kill for its memory, and may soon be killed
/// again. A changed spec may be the remedy, so it ends the problem.
pub(super) fn recent_kill(view: &View) -> Option<ConditionState> {
    let slot = view.slots.values().find(|slot| {
        slot.usable_pod().is_some_and(|pod| {
            pod.oom_killed_at
                .is_some_and(|time| view.now - time < STABLE_SECS)
                && pod.inputs == view.inputs
                && !matches!(pod.state, PodState::Failing { .. })
        })
    })?;

    let message = format!(
        "{} was killed for its memory (OOMKilled) within the last ten minutes: raise \
         spec.resources.limits.memory with `kubectl edit stc {}`",
        view.name(slot),
        view.desired.name
    );
    Some(ConditionState::new(
        Status::True,
        Reason::PodFailing.name(),
        message,
    ))
}

/// The condition `LowMemory`, if it is true.
pub(super) fn condition(view: &View) -> Option<ConditionState> {
    keys_near_limit(view).or_else(|| limit_too_low(view))
}

fn limit_too_low(view: &View) -> Option<ConditionState> {
    let resources = view.desired.pod.resources.as_ref()?;
    let bytes = pod_settings::limit(resources, "memory")? / 1000;
    // Kubernetes takes a limit of 0 for none.
    if bytes == 0 || bytes >= i64::from(MEMORY_MIB_MIN) << 20 {
        return None;
    }

    let message = format!(
        "clients can get a member with {} of memory killed; raise spec.resources.limits.memory to \
         at least {MEMORY_MIB_MIN}Mi with `kubectl edit stc {}`",
        human(bytes),
        view.desired.name
    );
    Some(ConditionState::new(
        Status::True,
        reason::MEMORY_LIMIT_TOO_LOW,
        message,
    ))
}

/// Names the fullest member. The message omits its use, each change of which would rewrite the
/// status.
fn keys_near_limit(view: &View) -> Option<ConditionState> {
    let members = view.slots.values().filter_map(|slot| {
        let (bytes, limit) = slot.report()?.index_memory?;
        Some((bytes.saturating_mul(100).checked_div(limit)?, limit, slot))
    });
    let (percent, limit, slot) = members.max_by_key(|(percent, ..)| *percent)?;
    let (reason, fill) = match percent {
        100.. => (reason::KEYS_REFUSED, "refuses new keys: they fill"),
        NEARLY_FULL_PERCENT.. => (
            reason::KEYS_NEAR_LIMIT,
            "will soon refuse keys: they nearly fill",
        ),
        _ => return None,
    };
    let message = format!(
        "{} {fill} the {} of memory that it has for them; raise spec.resources.limits.memory with \
         `kubectl edit stc {}`, or delete keys and compact",
        view.name(slot),
        human(limit),
        view.desired.name
    );
    Some(ConditionState::new(Status::True, reason, message))
}
