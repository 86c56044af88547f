//! Times each applied command and logs the slow ones, because `apply` may not read a clock.

use std::time::Duration;

use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_storage::MvccError;
use ballast_storage::wal::Unobserved;

use crate::command::{Command, describe};
use crate::runtime::clock;
use crate::state::apply::{Applied, ApplyError};
use crate::telemetry::metrics::{slow_apply, timed};

/// Called around each command that is applied: the place to time it, since `apply` reads no clock.
pub trait ApplyObserver: Send + Sync + std::fmt::Debug {
    fn around(
        &self,
        _request: &InternalRaftRequest,
        apply: &mut dyn FnMut() -> Applied,
    ) -> Applied {
        apply()
    }
}

impl ApplyObserver for Unobserved {}

/// Records the duration and success of each apply, and logs the slow ones.
#[derive(Debug)]
pub(crate) struct ApplyMetrics {
    /// `--warning-apply-duration`.
    slow_after: Duration,
}

impl ApplyMetrics {
    pub(crate) fn new(slow_after: Duration) -> Self {
        Self { slow_after }
    }
}

impl ApplyObserver for ApplyMetrics {
    fn around(&self, request: &InternalRaftRequest, apply: &mut dyn FnMut() -> Applied) -> Applied {
        let started = clock::now();
        let applied = apply();
        let now = clock::now();
        let took = now - started;
        // As in etcd, a request for a compacted revision does not count as a failure.
        let success = matches!(
            applied.result,
            Ok(_) | Err(ApplyError::Mvcc(MvccError::Compacted { .. }))
        );
        timed::applied(Command::of(request).op(), success, took);
        if took > self.slow_after {
            let content = describe::proposal(request);
            let response = applied
                .result
                .as_ref()
                .map_or_else(ToString::to_string, |answer| answer.kind().to_owned());
            slow_apply(now, took, self.slow_after, "", &content, &response);
        }
        applied
    }
}
