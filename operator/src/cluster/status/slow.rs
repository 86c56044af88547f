//! Computes the Slow condition. No procedure acts on it: a slow member is left alone.

use crate::cluster::view::View;
use crate::crd::conditions::{ConditionState, Status};
use crate::store::slow;

/// The message has no figures, because each change of them would rewrite the status.
pub(super) fn condition(view: &View) -> Option<ConditionState> {
    let named = |slot| (view.name(slot), slot.report());
    let members: Vec<_> = view.slots.values().map(named).collect();
    let reports = members
        .iter()
        .filter_map(|(name, report)| Some((name.as_str(), (*report)?)));
    let findings = slow::findings(reports);
    let texts: Vec<&str> = findings.iter().map(|it| it.text.as_str()).collect();
    let message = format!(
        "{}; see the figures with `kubectl ballast status {}`",
        texts.join("; "),
        view.desired.name
    );
    Some(ConditionState::new(
        Status::True,
        slow::reason(findings.first()?),
        message,
    ))
}
