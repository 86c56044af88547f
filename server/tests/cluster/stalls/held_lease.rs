//! No member can apply for longer than a lease's TTL, while its keepalive waits at the leader.

use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::wait::eventually;
use futures::stream;
use tokio::time::sleep;

use super::plan::{MEMBERS, Plan, Trouble};
use super::troubles::{close_gate, compare_cold_values};
use super::world::World;

const TTL: Duration = Duration::from_secs(6);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_does_not_expire_while_its_keepalive_waits() {
    let mut world = World::new(Plan::of(Trouble::ApplyReads));
    world.prepare().await;
    (0..MEMBERS).for_each(|index| close_gate(&mut world, index, "reads"));
    let gates = std::mem::take(&mut world.held_files);

    let leader = &world.cluster.members[world.cluster.leader().await];
    let (id, ttl) = (2, TTL.as_secs() as i64);
    let grant = pb::LeaseGrantRequest { id, ttl };
    leader.lease().lease_grant(grant).await.unwrap();

    let renew = async || {
        let keepalive = stream::iter([pb::LeaseKeepAliveRequest { id }]);
        let responses = leader.lease().lease_keep_alive(keepalive).await.ok()?;
        Some(responses.into_inner().message().await.ok()??.ttl)
    };
    let keep_renewing = async {
        while renew().await != Some(0) {
            sleep(RENEWAL_INTERVAL).await;
        }
    };
    let stall = async {
        let reopen = async {
            sleep(TTL * 3 / 2).await;
            drop(gates);
        };
        tokio::join!(compare_cold_values(leader), reopen);
        eventually("a renewal", &renew).await
    };

    tokio::select! {
        () = keep_renewing => panic!("the lease has expired:\n{}", world.story()),
        renewed = stall => assert_eq!(renewed, ttl),
    }
}
