//! Keeps a copy of a running store with the same revisions, and cuts over to it.
//!
//!     inward/    from etcd or Ballast, into a data directory of Ballast
//!     back/      from Ballast, into a data directory of etcd
//!     cutover    for both: rehearse --> block the source's writes --> compare --> await its stop
//!
//! Promises: every command can be killed and run again. Only a cut-over changes the source. A
//! cut-over succeeds only if the copy has the last write that the source acknowledged.
//!
//! `docs/internals/moves.md` describes the design.

mod addresses;
pub(crate) mod back;
mod cutover;
mod decided;
pub(crate) mod inward;
mod journal;
pub(super) mod links;
mod log_folder;
mod monitor;
mod options;
mod plan;
mod report;
mod successor;
pub(super) mod survey;
pub(crate) mod watch;
pub(super) mod write_block;

use std::time::Duration;

use anyhow::Result;
use ballast_api::error::Error as EtcdError;

use super::read_header;
use crate::client::{ClientError, Connection, Endpoints};
pub(crate) use decided::is_overtaken;
pub(crate) use journal::{Seal, switched_back, switched_inward};
pub(crate) use monitor::Monitor;
pub(crate) use options::{Options, Stop};
pub(crate) use plan::Plan;
pub(crate) use report::Report;
pub(crate) use successor::{NewServer, Successor};

/// The pause before a mirror tries its source again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// In a request, this stands for whichever revision is the source's newest.
const CURRENT_REVISION: i64 = 0;

/// Has `follow` work on one connection after another, and returns the first error that a new
/// connection would not cure. `show` gets the errors before that one.
async fn keep_following(
    endpoints: &Endpoints,
    mut follow: impl AsyncFnMut(&Connection) -> Result<!>,
    show: impl Fn(&anyhow::Error),
) -> anyhow::Error {
    let mut failures = 0;
    loop {
        // Each attempt begins with another endpoint, because a member that accepts connections may
        // still be of no use.
        let attempt = async { follow(&connect_to_voter(endpoints, failures).await?).await };
        let Err(error) = attempt.await;
        if !is_transient(&error) {
            return error;
        }

        tracing::warn!(%error, "failed to follow the mirror's source; reconnecting");
        show(&error);
        failures += 1;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Whether a new connection may cure the error. One name can lead to a learner now, and to a voter
/// the next time.
fn is_transient(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|error: &ClientError| {
        error.is_transient() || error.is(EtcdError::NotSupportedForLearner)
    })
}

/// Connects to the first endpoint that accepts and is no learner, from the one at `first`. A
/// learner refuses nearly every request of a mirror.
async fn connect_to_voter(endpoints: &Endpoints, first: usize) -> Result<Connection, ClientError> {
    for next in first..first + endpoints.urls.len() {
        let member = endpoints.connect_from(next).await?;
        // Any other failure is left to the caller's first request, which can judge it.
        let status = member.status().await;
        if !status.is_ok_and(|status| status.is_learner) {
            return Ok(member);
        }
    }
    let why = "a voter: each endpoint that answers is a learner";
    Err(ClientError::Unreachable(why.to_owned()))
}
