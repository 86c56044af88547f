//! Failover when the leader is killed, paused or stopped, and reads under the leader's lease.

use std::time::Duration;

use ballast_api::{ballastpeerpb as peerpb, etcdserverpb as pb};
use ballast_testkit::client::peer_request;
use ballast_testkit::wait::eventually;
use futures::StreamExt;
use rustix::process::Signal;

use crate::harness::{Cluster, Member, QUICK_ELECTIONS};

const LEASE_READS: &str = "--leader-lease-reads";

#[tokio::test(flavor = "multi_thread")]
async fn writes_go_on_after_the_leader_was_killed_and_it_comes_back() {
    let mut cluster = Cluster::start(3, &[QUICK_ELECTIONS]).await;
    cluster.members[0].put_eventually("before", "1").await;
    let leader = cluster.leader().await;
    cluster.members[leader].kill();
    let next = (leader + 1) % 3;
    cluster.members[next].put_eventually("after", "2").await;
    cluster.run(leader, "new");
    cluster.ready().await;
    let back = &cluster.members[leader];
    assert_eq!(back.get_eventually("before").await.as_deref(), Some("1"));
    assert_eq!(back.get_eventually("after").await.as_deref(), Some("2"));
    cluster.wait_for_equal_hashes().await;
}

/// etcd#20418: a read sent to a paused leader must not be served from its old state.
#[tokio::test(flavor = "multi_thread")]
async fn a_paused_leader_serves_no_stale_read_and_expires_no_lease() {
    pause_and_resume_leader(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_leader_with_lease_reads_serves_no_stale_read() {
    pause_and_resume_leader(&[LEASE_READS]).await;
}

async fn pause_and_resume_leader(flags: &[&str]) {
    let cluster = Cluster::start(3, &[flags, &[QUICK_ELECTIONS]].concat()).await;
    cluster.members[0].put_eventually("k", "old").await;
    put_leased_key(&cluster.members[0], 9).await;

    let leader = cluster.leader().await;
    let paused = &cluster.members[leader];
    let running = &cluster.members[(leader + 1) % 3];
    paused.pause();
    // This read is sent while the leader is paused.
    let read = tokio::spawn({
        let mut kv = paused.kv();
        let request = pb::RangeRequest {
            key: "k".into(),
            ..Default::default()
        };
        async move { kv.range(request).await }
    });
    eventually("another leader", || async {
        let status = running.status().await.ok()?;
        let old = status.leader == 0 || status.leader == paused.logged_id("local-member-id");
        (!old).then_some(())
    })
    .await;
    let resume_and_check = async {
        running.put_eventually("k", "new").await;
        // Outlast the TTL, so that the lease has expired by the paused leader's timer.
        tokio::time::sleep(Duration::from_secs(5)).await;
        paused.resume();
        if let Ok(response) = read.await.unwrap() {
            let response = response.into_inner();
            assert_eq!(&response.kvs[0].value[..], b"new");
        }
        eventually("an answer of the old leader", || async {
            paused
                .get("k")
                .await
                .ok()
                .filter(|value| value.as_deref() == Some("new"))
        })
        .await;
        let request = pb::LeaseTimeToLiveRequest { id: 9, keys: true };
        let ask = || async { paused.lease().lease_time_to_live(request).await.ok() };
        let response = eventually("the lease's keys", ask).await;
        assert_eq!(response.into_inner().keys, ["leased"]);
    };
    tokio::select! {
        () = keep_alive(running, 9) => unreachable!("renewals never end"),
        () = resume_and_check => {}
    }
    cluster.wait_for_equal_hashes().await;
}

/// Puts the key `leased` under a lease of four seconds. On a busy machine the lease may expire
/// before the put, and is then granted again.
async fn put_leased_key(member: &Member, id: i64) {
    eventually("a leased key", || async {
        let grant = pb::LeaseGrantRequest { ttl: 4, id };
        let _ = member.lease().lease_grant(grant).await;

        let put = pb::PutRequest {
            key: "leased".into(),
            lease: id,
            ..Default::default()
        };
        member.kv().put(put).await.ok()?;
        renew(member, id).await.filter(|ttl| *ttl > 0)
    })
    .await;
}

/// Returns the lease's TTL, or None if the request has failed, as it may during an election.
async fn renew(member: &Member, id: i64) -> Option<i64> {
    let once = futures::stream::iter([pb::LeaseKeepAliveRequest { id }]);
    let responses = member.lease().lease_keep_alive(once).await.ok()?;
    Some(responses.into_inner().next().await?.ok()?.ttl)
}

/// Renews a lease in an endless loop, and panics if the lease has expired.
async fn keep_alive(member: &Member, id: i64) {
    loop {
        let ttl = eventually("a renewal", || renew(member, id)).await;
        assert!(ttl > 0, "the lease has expired");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_stopped_hands_over_first() {
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.leader().await;
    cluster.members[leader].signal(Signal::TERM);
    cluster.members[leader].wait_exit().await;
    cluster.members[leader]
        .wait_for_log("leadership transfer finished")
        .await;
    let next = (leader + 1) % 3;
    cluster.members[next].put("k", "v").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leadership_moves_to_voters_only_and_from_the_leader_only() {
    let cluster = Cluster::start(3, &[]).await;
    let leader = cluster.leader().await;
    let target = (leader + 1) % 3;
    let target_id = cluster.members[target].id().await;
    let transfer = |index: usize, target_id: u64| {
        let request = pb::MoveLeaderRequest { target_id };
        let mut client = cluster.members[index].maintenance();
        async move { client.move_leader(request).await }
    };
    let refused = transfer(target, target_id).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: not leader");
    let refused = transfer(leader, 1).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: bad leader transferee");
    transfer(leader, target_id).await.unwrap();
    let status = cluster.members[leader].status().await.unwrap();
    assert_eq!(status.leader, target_id);
    cluster.members[leader].put("k", "v").await.unwrap();
}

/// Pauses both followers. Returns how long afterwards the last successful linearizable read on the
/// leader was sent.
async fn last_read_without_quorum(flags: &[&str]) -> Option<Duration> {
    const READ_TIMEOUT: Duration = Duration::from_millis(200);
    let cluster = Cluster::start(3, flags).await;
    let (leader, followers) = cluster.members.split_first().unwrap();
    leader.put("k", "v").await.unwrap();
    let kv = leader.kv();
    let is_answered = async || {
        let request = pb::RangeRequest {
            key: "k".into(),
            ..Default::default()
        };
        let response = tokio::time::timeout(READ_TIMEOUT, kv.clone().range(request)).await;
        matches!(response, Ok(Ok(_)))
    };

    // On a busy machine a lease can end before both followers have stopped. Such a pause shows
    // nothing, so the measurement begins with one that the lease has outlasted.
    let (stopped, mut last) = eventually("a pause within the lease, if any", || async {
        followers.iter().for_each(Member::resume);
        is_answered().await.then_some(())?;
        followers.iter().for_each(Member::pause);

        let stopped = tokio::time::Instant::now();
        let first = is_answered().await.then_some(Duration::ZERO);
        (first.is_some() || !flags.contains(&LEASE_READS)).then_some((stopped, first))
    })
    .await;

    while stopped.elapsed() < 3 * LEASE {
        let sent = stopped.elapsed();
        if is_answered().await {
            last = Some(sent);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    followers.iter().for_each(Member::resume);
    cluster.wait_for_equal_hashes().await;
    last
}

/// The leader's lease is at most 0.3 of an election timeout of five seconds.
const LEASE: Duration = Duration::from_millis(1500);

/// A lease read needs no quorum round while no other leader can have been elected.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_serves_reads_without_a_quorum_only_during_its_lease() {
    let slow = ["--election-timeout=5000", "--heartbeat-interval=100"];
    let with_lease = [&slow[..], &[LEASE_READS]].concat();
    let (with, without) = tokio::join!(
        last_read_without_quorum(&with_lease),
        last_read_without_quorum(&slow)
    );
    let last = with.expect("no read was answered by the lease");
    assert!(last < LEASE, "the leader answered alone after {last:?}");
    assert_eq!(without, None, "a read without a lease needs a quorum");
}

/// The member may have renewed the leader's lease just before it was killed, and lease reads rely
/// on it not voting.
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_member_delays_its_first_vote() {
    // The longest promise that a member gives with any election timeout.
    const VOTE_DELAY: Duration = Duration::from_millis(400);
    let mut cluster = Cluster::start(3, &["--election-timeout=5000"]).await;
    cluster.members[0].put("k", "v").await.unwrap();
    cluster.wait_for_equal_hashes().await;
    let leader = cluster.leader().await;
    let (restarted, candidate) = ((leader + 1) % 3, (leader + 2) % 3);
    let from = cluster.members[candidate].id().await;
    let status = cluster.members[restarted].status().await.unwrap();
    let header = status.header.unwrap();
    for index in [leader, candidate] {
        cluster.members[index].pause();
    }
    cluster.members[restarted].kill();
    let start = tokio::time::Instant::now();
    cluster.run(restarted, "new");
    // The candidate has a later term and a longer log, so only the delay holds the vote back.
    let request = peerpb::VoteRequest {
        vote: Some(peerpb::Vote {
            term: 1_000,
            voted_for: from,
            committed: false,
        }),
        last: Some(peerpb::LogPosition {
            term: 1_000,
            index: 1_000_000,
        }),
        leadership_transfer: false,
    };
    let member = &cluster.members[restarted];
    let reply = eventually("an answer", || async {
        let request = peer_request(request, from, &header);
        member.peer().pre_vote(request).await.ok()
    })
    .await;
    assert!(reply.into_inner().granted);
    let took = start.elapsed();
    assert!(took >= VOTE_DELAY, "the vote was granted after {took:?}");
}

/// Shutdown closes the peers' open streams instead of waiting for them.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_does_not_wait_for_peer_streams() {
    let mut cluster = Cluster::start(3, &[]).await;
    for member in &cluster.members.all {
        member.put("k", "v").await.unwrap();
    }
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let stopped = &mut cluster.members[leader];
    stopped.wait_for_log("\"stopped\"").await;
    let log = stopped.log();
    assert!(!log.contains("did not drain in time"), "{log}");
    cluster.members.all.remove(leader);
    cluster.members[0].put_eventually("k", "w").await;
}

/// Requests that are in flight when openraft shuts down are not logged as errors.
#[tokio::test(flavor = "multi_thread")]
async fn members_that_stop_under_writes_log_no_error() {
    let mut cluster = Cluster::start(3, &[QUICK_ELECTIONS]).await;
    let writers: Vec<_> = (cluster.members.iter())
        .flat_map(|member| std::iter::repeat_with(|| member.kv()).take(8))
        .map(|mut kv| {
            tokio::spawn(async move {
                let put = || pb::PutRequest {
                    key: "k".into(),
                    value: "v".into(),
                    ..Default::default()
                };
                while kv.put(put()).await.is_ok() {}
            })
        })
        .collect();
    let reached = || async { cluster.members[0].put("reached", "v").await.ok() };
    let start = eventually("a first write", reached).await;
    eventually("500 concurrent writes", || async {
        reached().await.filter(|revision| *revision > start + 500)
    })
    .await;
    for member in &cluster.members.all {
        member.signal(Signal::TERM);
    }
    for member in &mut cluster.members.all {
        member.wait_exit().await;
        member.wait_for_log("\"stopped\"").await;
        let log = member.log();
        assert!(!log.contains("\"level\":\"error\""), "{log}");
    }
    for writer in writers {
        writer.await.unwrap();
    }
}

/// No election timeout ends within this test. `BALLAST_ROUNDS=20` repeats the hand-over.
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_member_of_an_idle_store_takes_over_without_an_election_timeout() {
    let rounds = std::env::var("BALLAST_ROUNDS").map_or(2, |rounds| rounds.parse().unwrap());
    let mut cluster = Cluster::start(3, &["--election-timeout=50000"]).await;

    for round in 0..rounds {
        let (leader, target) = (round % 3, (round + 1) % 3);
        cluster.members[target].get_eventually("k").await;
        cluster.stop(target).await;
        cluster.run(target, "new");
        cluster.ready().await;

        let target_id = cluster.members[target].id().await;
        let mut maintenance = cluster.members[leader].maintenance();
        maintenance
            .move_leader(pb::MoveLeaderRequest { target_id })
            .await
            .unwrap();
        assert_eq!(cluster.leader().await, target);
    }
}
