//! Keeps ordinary clients out until the store has the role that `--await-role` names.
//!
//! New data has no accounts, and restored data has old ones. A supervisor sets them right as root,
//! and then adds that role. Each member sees it only after the changes that came before it.
//!
//! Promises: an open gate stays open while the member runs, and costs a request one atomic load.

use std::sync::atomic::{AtomicBool, Ordering};

use tonic::Status;

use crate::state::auth::{AuthStore, ROOT};
use crate::transport::caller::{Caller, Scope};

#[derive(Debug)]
pub(crate) struct Gate {
    role: String,
    is_open: AtomicBool,
}

impl Gate {
    /// Without a role, the gate is open from the start.
    pub(crate) fn new(role: &str) -> Self {
        Self {
            role: role.to_owned(),
            is_open: AtomicBool::new(role.is_empty()),
        }
    }

    pub(crate) fn is_open(&self, auth: &AuthStore) -> bool {
        if self.is_open.load(Ordering::Acquire) {
            return true;
        }

        let has_role = auth.accounts().has_role(&self.role);
        if has_role && !self.is_open.swap(true, Ordering::AcqRel) {
            tracing::info!(
                role = self.role,
                "the awaited role exists; admitting clients"
            );
        }
        has_role
    }

    /// The code is Unavailable, so that clients try again as they do while a store starts.
    pub(crate) fn refusal(&self, auth: &AuthStore, caller: &Caller) -> Option<Status> {
        let is_admitted = self.is_open(auth)
            || caller.scope != Scope::Full
            || caller.common_name.as_deref() == Some(ROOT);
        (!is_admitted).then(|| {
            Status::unavailable(
                "ballast: the store serves only root until its accounts are confirmed \
                 (--await-role)",
            )
        })
    }
}
