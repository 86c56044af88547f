//! Suites of the operator: on a real Kubernetes, and its model beside real members.

#[path = "../../../operator/tests/operator/support/printed.rs"]
mod printed;
mod real_members;
mod scenarios;
mod soak;

/// The operator's simulation, whose modules name each other from the root of their crate.
#[path = "../../../operator/tests/sim"]
#[allow(dead_code, reason = "only a part of the simulation is used here")]
#[expect(clippy::unwrap_used, reason = "the simulation fails by panicking")]
mod sim {
    pub(crate) mod adversary;
    pub(crate) mod apply;
    pub(crate) mod invariants;
    pub(crate) mod model;
    pub(crate) mod observe;
    pub(crate) mod operator;
    mod in_place {
        mod invariants;
    }
}
use sim::{invariants, model, observe, operator};
