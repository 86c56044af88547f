//! Decides whether a caller may do what it asks.

use std::future::{Ready, ready};

use ballast_api::error::Error;
use tonic::Status;

use super::Context;
use crate::caller::{Caller, Scope};

/// What a request does with a range of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

impl Context {
    /// Admits an administrator, which without users is every caller. A limited certificate passes,
    /// because it reaches only the methods of its scope.
    pub fn require_admin(&self, _caller: &Caller) -> Ready<Result<(), Status>> {
        ready(Ok(()))
    }

    /// Admits a caller with `access` to every key of a range, given as in a `RangeRequest`.
    pub fn require_range(
        &self,
        caller: &Caller,
        _access: Access,
        _key: &[u8],
        _range_end: &[u8],
    ) -> Ready<Result<(), Status>> {
        ready(match caller.scope {
            Scope::Full => Ok(()),
            Scope::Maintenance | Scope::Backup => Err(Error::PermissionDenied.into()),
        })
    }
}
