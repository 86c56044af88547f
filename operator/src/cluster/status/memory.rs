//! Computes the LowMemory condition. No procedure acts on it: the owner sets the memory limit.

use crate::cluster::view::View;
use crate::crd::conditions::{ConditionState, Status, reason};
use crate::quantity::human;

const NEARLY_FULL_PERCENT: i64 = 80;

/// Names the fullest member. The message omits its use, each change of which would rewrite the
/// status.
pub(super) fn condition(view: &View) -> Option<ConditionState> {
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
