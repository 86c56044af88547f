//! Runs a call on the leader, which alone has the deadlines of the leases.

use std::error::Error as _;
use std::time::Duration;

use ballast_api::error::Error;
use tonic::{Code, Status};

use crate::consensus::peer::{Client, Purpose};
use crate::request::{Context, status};

const LEADER_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Calls `local` if this member leads, and otherwise `remote`. Retries until the request timeout if
/// the leader is unreachable or changes.
pub(super) async fn call_leader<T, Local, Remote>(
    context: &Context,
    local: impl Fn() -> Local,
    remote: impl Fn(Client) -> Remote,
) -> Result<T, Status>
where
    Local: Future<Output = Result<T, Status>>,
    Remote: Future<Output = Result<T, Status>>,
{
    if context.raft.is_leader() {
        match local().await {
            Err(status) if is_retryable(&status) => {}
            response => return response,
        }
    }
    let retries = async {
        loop {
            let leader = context.raft.leadership.wait_for_leader().await;
            let leader = leader.map_err(status::from_propose)?;
            let response = if leader == context.cluster.member_id {
                local().await
            } else if let Some(client) = context.raft.peers().client(leader, Purpose::Forward) {
                let mut changes = context.raft.changes();
                tokio::select! {
                    response = remote(client) => response,
                    _ = changes.wait_for(|now| now.leader != Some(leader)) => Err(Error::LeaderChanged.into()),
                }
            } else {
                Err(Error::NotLeader.into())
            };
            match response {
                Err(status) if is_retryable(&status) => {
                    tokio::time::sleep(LEADER_RETRY_INTERVAL).await;
                }
                response => return response,
            }
        }
    };
    // Boxed because the future is large and the leader rarely needs it.
    tokio::time::timeout(context.limits.request_timeout, Box::pin(retries))
        .await
        .map_err(|_| status::waited_for_leader(&context.raft))?
}

/// Whether a retry, possibly on another leader, may succeed.
fn is_retryable(status: &Status) -> bool {
    let is = |error: Error| error.is(status);
    // Only a local transport error has a source.
    status.source().is_some()
        || is(Error::NotLeader)
        || is(Error::LeaderChanged)
        || (status.code() == Code::Unavailable && !is(Error::Stopped) && !is(Error::Timeout))
}
