//! Plans the little that the operator does for a store below the floor, which it does not manage.
//!
//! ```text
//! hibernate -> the last pod is gone -> the spec names a newer release -> (pods.rs: wake it)
//! ```
//!
//! Promises: no pod is created or changed, and none is deleted unless the spec asks for
//! hibernation. So no member of a newer release starts while the pod of an older one exists.

use super::{ReasonExt, Step, archive, diagnose, pods, volumes};
use crate::cluster::version::FLOOR;
use crate::cluster::view::View;
use crate::cluster::wait::Reason;

/// All steps and waits of a store that is not managed. None for any other store.
pub(super) fn plan(view: &View) -> Option<Vec<Step>> {
    let problem = Reason::OlderRelease.wait(explain(view)?);

    let mut steps = volumes::protection(view);
    if view.desired.replicas == 0 {
        steps.extend(pods::hibernate(view));
        steps.extend(archive::plan(view));
        steps.extend(diagnose::store(view));
    }
    steps.push(problem);
    Some(steps)
}

/// Why the store is not managed, and the way up.
fn explain(view: &View) -> Option<String> {
    let store = &view.desired.name;
    let current = env!("CARGO_PKG_VERSION");

    if let Some(release) = view.older_release() {
        return Some(format!(
            "a member runs release {release}, and the operator manages only {FLOOR} or later, so \
             it neither repairs nor backs up this store, nor renews its certificates: read \
             \"Upgrade from an older release\" in the manual, stop all members with \
             `kubectl scale stc {store} --replicas=0`, and then set spec.version to {current} and \
             spec.replicas back with `kubectl edit stc {store}`"
        ));
    }

    let release = view.refused_release()?;
    Some(format!(
        "the spec asks for release {release}, and the operator manages only {FLOOR} or later, so \
         it starts no member: set spec.version to {current} with `kubectl edit stc {store}`; if \
         the store has data, first read \"Upgrade from an older release\" in the manual"
    ))
}
