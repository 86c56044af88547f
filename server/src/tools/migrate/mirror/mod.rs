//! Keeps a copy of a running store with the same revisions, and cuts over to it.
//!
//!     inward/    from etcd or Ballast, into a data directory of Ballast
//!     back/      from Ballast, into a data directory of etcd
//!     cutover    for both: check --> block the source's writes --> compare --> wait for its stop
//!
//! Promises: every command can be killed and run again. Only a cut-over changes the source. A
//! cut-over succeeds only if the copy has the last write that the source acknowledged.
//!
//! `docs/internals/moves.md` describes the design.

pub(crate) mod back;
mod cutover;
pub(crate) mod inward;
mod journal;
mod monitor;
mod plan;
mod report;
pub(super) mod survey;
pub(crate) mod watch;
pub(super) mod write_block;

use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use pb::kv_client::KvClient;

use crate::consensus::client::{ClientError, Connection};
pub(crate) use cutover::{Options, Stop};
pub(crate) use journal::Seal;
pub(crate) use monitor::Monitor;
pub(crate) use plan::Plan;
pub(crate) use report::Report;

/// The pause before a mirror tries its source again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// In a request, this stands for whichever revision is the source's newest.
const CURRENT_REVISION: i64 = 0;

/// Whether a new connection may cure the error.
fn is_transient(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(ClientError::is_transient)
}

/// Makes a small linearizable read at `revision`, where 0 is the current one.
///
/// Success shows that the member has a quorum and can still read that revision. The header has the
/// cluster's ID and its current revision, whichever revision was read.
pub(super) async fn read_header(
    source: &Connection,
    revision: i64,
) -> Result<pb::ResponseHeader, ClientError> {
    let request = pb::RangeRequest {
        key: "\0".into(),
        revision,
        count_only: true,
        ..pb::RangeRequest::default()
    };
    let call = async |channel| KvClient::new(channel).range(request.clone()).await;
    Ok(source.call(call).await?.header.unwrap_or_default())
}
