//! Holds as many leases on one stream as the promise of service allows, as etcd's Go client would.

use std::time::Duration;

use anyhow::Result;
use ballast_api::etcdserverpb as pb;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{interval, timeout};
use tokio_stream::wrappers::IntervalStream;

use crate::servers::store_server::Client;

pub const LEASES: usize = 5000;
const TTL: Duration = Duration::from_secs(10);
const GRANT_CONCURRENCY: usize = 500;
/// The IDs that a store chooses itself are far above these.
const IDS: std::ops::RangeInclusive<i64> = 1..=LEASES as i64;

pub async fn grant(client: &Client) -> Result<()> {
    let grants = stream::iter(IDS).map(|id| {
        let (mut leases, ttl) = (client.lease.clone(), TTL.as_secs() as i64);
        async move { leases.lease_grant(pb::LeaseGrantRequest { id, ttl }).await }
    });
    let granted = grants.buffer_unordered(GRANT_CONCURRENCY);
    Ok(granted.try_for_each(async |_| Ok(())).await?)
}

/// Renews each lease at a third of its TTL, and returns how many are left after `time`.
pub async fn hold(mut client: Client, time: Duration) -> Result<usize> {
    let rounds = IntervalStream::new(interval(TTL / 3));
    let ids = rounds.flat_map(|_| stream::iter(IDS));
    let renewals = async {
        let requests = ids.map(|id| pb::LeaseKeepAliveRequest { id });
        let responses = client.lease.lease_keep_alive(requests).await?.into_inner();
        responses.try_for_each(async |_| Ok(())).await
    };
    // A stream that breaks shows in the leases that are lost.
    let (_, ()) = tokio::join!(timeout(time, renewals), tokio::time::sleep(time));

    let listed = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await?;
    let listed = listed.into_inner().leases;
    Ok(listed
        .iter()
        .filter(|lease| IDS.contains(&lease.id))
        .count())
}
