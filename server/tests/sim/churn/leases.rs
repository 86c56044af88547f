//! Grants leases, keeps them alive for a while, and then revokes them or lets them expire.
//!
//! No lease may end early, and each must end. The watchers see which keys go with it.

use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::oracles::leases::{EXPIRING_PREFIX, Expiring};
use pb::lease_client::LeaseClient;
use pb::request_op::Request;
use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::{Client, writer};
use crate::expected::now_ns;
use crate::lease::renew;

const SECOND_NS: i64 = 1_000_000_000;
/// Each holder's IDs begin at its number times this.
const IDS_PER_HOLDER: i64 = 1000;
/// From the end of the load until the last lease has expired: several times the longest TTL.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Holds one lease after another.
pub(super) async fn hold(mut client: Client, holder: i64) {
    let mut held = Vec::new();
    let mut ids = holder * IDS_PER_HOLDER..;
    while client.pause(100..=800).await {
        held.extend(hold_one(&mut client, ids.next().unwrap()).await);
    }

    let all_end = async {
        while client.findings.expected().model.any_lease(0).is_some() {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(EXPIRY_TIMEOUT, all_end).await.is_err() {
        client.findings.violated("a lease does not expire");
    }

    let expected = &mut *client.findings.expected();
    for violation in expected.leases.check(0, held, &expected.reference) {
        client.findings.violated(violation);
    }
    client.count(|tally| tally.ended_leases = expected.leases.checked as usize);
}

/// Returns None if the grant has failed.
async fn hold_one(client: &mut Client, id: i64) -> Option<Expiring> {
    let ttl = client.rng.random_range(2..=3);
    let mut not_before = now_ns() + ttl * SECOND_NS;
    let mut leases = LeaseClient::new(client.channel());
    let grant = leases.lease_grant(pb::LeaseGrantRequest { ttl, id });
    client.call(&format!("grant {id}"), grant).await.ok()?;

    let key = format!("{EXPIRING_PREFIX}{id}");
    let put = pb::PutRequest {
        lease: id,
        ..writer::put(&key, 1)
    };
    writer::send(client, Request::RequestPut(put)).await;

    // A new leader starts each lease's TTL anew. So only a lease that outlives its TTL shows
    // whether the leader counts renewals.
    let mut renewals = client.rng.random_range(0..12);
    while renewals > 0 && client.pause(200..=700).await {
        renewals -= 1;
        let (sent_at, mut leases) = (now_ns(), LeaseClient::new(client.channel()));
        let answer = timeout(client.shared.patience(), renew(&mut leases, id)).await;
        let ttl = answer.ok().and_then(Result::ok).flatten();
        client.findings.note(format!("renew {id}: {ttl:?}"));
        match ttl {
            Some(0) => break,
            Some(ttl) => not_before = sent_at + ttl * SECOND_NS,
            None => {}
        }
    }

    // At the end of the load, a revocation saves the time that an expiry would take.
    if client.is_stopped() || client.rng.random_bool(0.4) {
        not_before = not_before.min(now_ns());
        let mut leases = LeaseClient::new(client.channel());
        let revoke = leases.lease_revoke(pb::LeaseRevokeRequest { id });
        _ = client.call(&format!("revoke {id}"), revoke).await;
    }
    Some(Expiring { key, not_before })
}
