//! Judges a run by its progress: a small client's writes, reads, lists and renewals go on.
//!
//! A single request may fail, and none is timed. So a busy machine only makes a run longer.

use std::time::Duration;

use anyhow::ensure;
use ballast_api::etcdserverpb as pb;
use ballast_testkit::wait::{eventually, now};
use futures::future::join_all;
use futures::stream;
use tokio::time::{sleep, timeout_at};

use super::plan::{MEMBERS, Trouble};
use super::world::{LEASE_ID, SMALL_LIST_KEYS, World};
use crate::harness::Member;

/// Each member must serve this many rounds of the small client in this time.
const ROUNDS: usize = 10;
const PATIENCE: Duration = Duration::from_secs(90);
const ROUND_INTERVAL: Duration = Duration::from_millis(50);

/// The members that must serve.
fn serving(world: &World) -> impl Iterator<Item = usize> {
    let excused = [world.stopped, world.plan.disabled()];
    (0..MEMBERS).filter(move |index| !excused.contains(&Some(*index)))
}

/// Waits for the rounds that count, which begin after `time_min`.
pub(super) async fn expect_service(world: &World, time_min: Duration) {
    let serve = async |index: usize| {
        let member = &world.cluster.members[index];
        let can_list = world.plan.member_with(Trouble::ClientReads) != Some(index);
        let counts_from = now() + time_min;
        let (deadline, mut served, mut failure) = (counts_from + PATIENCE, 0, None);

        while served < ROUNDS {
            let Ok(outcome) = timeout_at(deadline.into(), round(member, can_list)).await else {
                panic!("member {index} has served {served} rounds: {failure:?}");
            };
            match outcome {
                Ok(()) => served += usize::from(now() >= counts_from),
                Err(error) => failure = Some(error),
            }
            sleep(ROUND_INTERVAL).await;
        }
    };
    join_all(serving(world).map(serve)).await;
}

/// A request that fails is an error. A wrong answer fails the run.
async fn round(member: &Member, can_list: bool) -> anyhow::Result<()> {
    // Each round has a key of its own, because a put that has timed out may still be applied.
    let key = format!("round/{}", rand::random::<u64>());
    let revision = member.put(&key, "written").await?;
    assert_eq!(member.get(&key).await?.as_deref(), Some("written"));

    let read = pb::RangeRequest {
        key: key.into(),
        revision,
        ..Default::default()
    };
    let request = Some(pb::request_op::Request::RequestRange(read));
    let txn = pb::TxnRequest {
        success: vec![pb::RequestOp { request }],
        ..Default::default()
    };
    member.kv().txn(txn).await?;

    if can_list {
        let list = pb::RangeRequest {
            key: "small/".into(),
            range_end: "small0".into(),
            ..Default::default()
        };
        let listed = member.kv().range(list).await?.into_inner();
        assert_eq!(listed.kvs.len(), SMALL_LIST_KEYS);
    }

    let keepalive = stream::iter([pb::LeaseKeepAliveRequest { id: LEASE_ID }]);
    let responses = member.lease().lease_keep_alive(keepalive).await?;
    let renewed = responses.into_inner().message().await?;
    ensure!(renewed.is_some(), "the keepalive got no response");
    assert!(renewed.unwrap().ttl > 0, "the lease has expired");
    Ok(())
}

pub(super) fn expect_no_wronged_client(world: &mut World) {
    while let Some(outcome) = world.clients.try_join_next() {
        outcome.unwrap().unwrap();
    }
}

async fn status(world: &World) -> pb::StatusResponse {
    let member = &world.cluster.members[serving(world).next().unwrap()];
    let status = || async {
        member
            .status()
            .await
            .ok()
            .filter(|status| status.leader != 0)
    };
    eventually("a status with a leader", status).await
}

pub(super) async fn term(world: &World) -> u64 {
    status(world).await.raft_term
}

pub(super) async fn leader(world: &World) -> usize {
    let leader = status(world).await.leader;
    world.ids.iter().position(|id| *id == leader).unwrap()
}
