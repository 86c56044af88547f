//! A simulated client that keeps one lease alive, through a random member each time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use pb::lease_client::LeaseClient;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Status;
use tonic::transport::Channel;

use crate::clients::{Shared, connect};
use crate::findings::Findings;

const ID: i64 = 7;
/// Longer than a request to a dead member takes to fail, and shorter than a run.
const TTL_SECS: i64 = 15;
const PAUSE: Duration = Duration::from_millis(500);

pub(crate) async fn run(
    seed: u64,
    shared: Arc<Shared>,
    findings: Arc<Findings>,
) -> turmoil::Result {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut clients = BTreeMap::new();
    let mut is_granted = false;
    while !shared.stop.load(Ordering::Relaxed) {
        tokio::time::sleep(PAUSE).await;
        let member = {
            let members = shared.members.lock();
            members[rng.random_range(0..members.len())].clone()
        };
        let client = clients
            .entry(member)
            .or_insert_with_key(|member| LeaseClient::new(connect(member)));
        if !is_granted {
            let request = pb::LeaseGrantRequest {
                ttl: TTL_SECS,
                id: ID,
            };
            client.lease_grant(request).await?;
            is_granted = true;
        } else if !shared.rests.load(Ordering::Relaxed) {
            let answer = tokio::time::timeout(shared.patience(), renew(client, ID)).await;
            let ttl = answer.ok().and_then(Result::ok).flatten();
            if ttl == Some(0) {
                findings.violated("the lease has expired although it was renewed".to_owned());
            }
            shared.history.count_renewal(ttl.is_some());
        }
    }
    Ok(())
}

/// Returns the lease's new TTL, which is 0 if the lease is gone.
pub(crate) async fn renew(
    client: &mut LeaseClient<Channel>,
    id: i64,
) -> Result<Option<i64>, Status> {
    let request = futures::stream::iter([pb::LeaseKeepAliveRequest { id }]);
    let mut answers = client.lease_keep_alive(request).await?.into_inner();
    Ok(answers.message().await?.map(|answer| answer.ttl))
}
