//! Adding, promoting, updating and removing members, and rejecting those that do not belong.

use std::cell::Cell;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::refused;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::eventually;
use tonic::Code;

use crate::harness::{Cluster, Member, QUICK_ELECTIONS};

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_from_one_to_five_through_learners_and_shrinks_to_three() {
    let mut cluster = Cluster::start(1, &[QUICK_ELECTIONS]).await;
    cluster.members[0].put_eventually("first", "1").await;
    for count in 2..=5 {
        let index = cluster.grow().await;
        let member = &cluster.members[index];
        eventually("an answer of the new voter", || async {
            member.get("first").await.ok().flatten()
        })
        .await;
        member.put_eventually(&format!("by{count}"), "x").await;
    }
    cluster.wait_for_equal_hashes().await;
    for _ in 0..2 {
        let leader = cluster.leader().await;
        // Each round removes the current leader, through a follower.
        let id = cluster.members[leader].id().await;
        let follower = (leader + 1) % cluster.members.len();
        let request = pb::MemberRemoveRequest { id };
        let has_timed_out = Cell::new(false);
        eventually("a removal", || async {
            let mut client = cluster.members[follower].cluster();
            match client.member_remove(request).await {
                Ok(_) => return Some(()),
                // The members have not been connected for long enough.
                Err(status) if Error::Unhealthy.is(&status) => {}
                // After a stall of the machine, the outcome is unknown.
                Err(status) if status.message().contains("timed out") => has_timed_out.set(true),
                Err(status) if Error::MemberNotFound.is(&status) && has_timed_out.get() => {
                    return Some(());
                }
                Err(status) => panic!("{status:?}"),
            }
            None
        })
        .await;
        assert!(cluster.members[leader].wait_exit().await.success());
        cluster.members.all.remove(leader);
        cluster.members[0].put_eventually("after", "x").await;
    }
    let request = pb::MemberListRequest { linearizable: true };
    let ask = || async { cluster.members[0].cluster().member_list(request).await.ok() };
    let listed = eventually("the list of members", ask).await;
    assert_eq!(listed.into_inner().members.len(), 3);
    cluster.wait_for_equal_hashes().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_has_etcds_restrictions() {
    let mut cluster = Cluster::start(1, &[]).await;
    cluster.members[0].put("k", "v").await.unwrap();
    let index = cluster.add_member();
    let request = pb::MemberAddRequest {
        peer_ur_ls: vec![cluster.members[index].peer_url()],
        is_learner: true,
    };
    let mut leader = cluster.members[0].cluster();
    let added = leader.member_add(request.clone()).await.unwrap();
    let id = added.into_inner().member.unwrap().id;
    // With exactly the same URLs, a member added in the same second would get the same id.
    let mut twice = request;
    twice.peer_ur_ls.push("http://127.0.0.1:1".to_owned());
    refused(
        leader.member_add(twice).await,
        Code::FailedPrecondition,
        "etcdserver: Peer URLs already exists",
    );
    let another = pb::MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: true,
    };
    refused(
        leader.member_add(another).await,
        Code::FailedPrecondition,
        "etcdserver: too many learner members in cluster",
    );
    // The learner has not started, so it is not in sync.
    let promote = pb::MemberPromoteRequest { id };
    refused(
        leader.member_promote(promote).await,
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader",
    );
    cluster.run(index, "existing");
    let learner = &cluster.members[index];
    eventually("the learner", || async {
        learner.get_serializable("k").await.ok().flatten()
    })
    .await;
    assert!(learner.status().await.unwrap().is_learner);
    let text = "etcdserver: rpc not supported for learner";
    refused(learner.get("k").await, Code::FailedPrecondition, text);
    refused(learner.put("k", "w").await, Code::FailedPrecondition, text);
    let list = learner
        .cluster()
        .member_list(pb::MemberListRequest::default())
        .await;
    refused(list, Code::FailedPrecondition, text);
    // Updating a learner's URLs does not promote it.
    let update = pb::MemberUpdateRequest {
        id,
        peer_ur_ls: vec![learner.peer_url(), "http://127.0.0.1:1".to_owned()],
    };
    let updated = leader.member_update(update).await.unwrap().into_inner();
    let row = updated.members.iter().find(|row| row.id == id).unwrap();
    assert!(row.is_learner && row.peer_ur_ls.len() == 2, "{row:?}");
    refused(
        leader
            .member_promote(pb::MemberPromoteRequest { id: 1 })
            .await,
        Code::NotFound,
        "etcdserver: member not found",
    );
}

/// etcd's procedure updates the peer URL first and restarts the member at that URL later.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_url_is_changed_answers_the_others_until_it_moves() {
    let cluster = Cluster::start(3, &[]).await;
    let leader = cluster.leader().await;
    let id = cluster.members[leader].id().await;
    let follower = &cluster.members[(leader + 1) % 3];
    let mut leases = follower.lease();
    let grant = pb::LeaseGrantRequest {
        ttl: 600,
        ..Default::default()
    };
    let lease = leases.lease_grant(grant).await.unwrap().into_inner().id;
    // Update twice, as an operator would after a typo.
    for _ in 0..2 {
        let update = pb::MemberUpdateRequest {
            id,
            peer_ur_ls: vec![local_url(free_port())],
        };
        follower.cluster().member_update(update).await.unwrap();
    }
    follower.put("k", "v").await.unwrap();
    assert_eq!(follower.get("k").await.unwrap().as_deref(), Some("v"));
    let keep_alive = pb::LeaseKeepAliveRequest { id: lease };
    let keep_alive = futures::stream::iter([keep_alive]);
    let responses = leases.lease_keep_alive(keep_alive).await;
    let mut responses = responses.unwrap().into_inner();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl, 600);
    assert_eq!(cluster.leader().await, leader);
}

/// A member added as a voter counts towards the quorum only once it runs.
#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_has_not_started_does_not_block_writes() {
    let mut cluster = Cluster::start(1, &[]).await;
    let index = cluster.add_member();
    let request = pb::MemberAddRequest {
        peer_ur_ls: vec![cluster.members[index].peer_url()],
        is_learner: false,
    };
    let mut client = cluster.members[0].cluster();
    let added = client.member_add(request).await.unwrap().into_inner();
    assert!(added.members.iter().all(|member| !member.is_learner));
    cluster.members[0].put("k", "v").await.unwrap();
    cluster.run(index, "existing");
    cluster.ready().await;
    // Both members now vote.
    cluster.members[index].put("k", "w").await.unwrap();
    let status = cluster.members[index].status().await.unwrap();
    assert!(!status.is_learner);
}

/// Under steady load a follower never has the whole log, so promotion must not require that.
#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_joins_under_load_gets_its_vote() {
    let mut cluster = Cluster::start(1, &[]).await;
    let writer = cluster.members[0].kv();
    let mut writers = tokio::task::JoinSet::new();
    for number in 0..300 {
        let mut writer = writer.clone();
        writers.spawn(async move {
            let request = pb::PutRequest {
                key: format!("k{number}").into(),
                ..Default::default()
            };
            loop {
                // Writes may time out during the change from one voter to two.
                let _ = writer.put(request.clone()).await;
            }
        });
    }
    let index = cluster.add_member();
    let request = pb::MemberAddRequest {
        peer_ur_ls: vec![cluster.members[index].peer_url()],
        is_learner: false,
    };
    let mut client = cluster.members[0].cluster();
    client.member_add(request).await.unwrap();
    cluster.run(index, "existing");
    cluster.members[0].wait_for_log("Promote").await;
    writers.shutdown().await;
    cluster.wait_for_equal_hashes().await;
}

/// Reported in siderolabs/talos#7423.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_removes_itself_answers_with_success_and_exits() {
    let mut cluster = Cluster::start(3, &["--strict-reconfig-check=false"]).await;
    let follower = (cluster.leader().await + 1) % 3;
    let id = cluster.members[follower].id().await;

    let mut client = cluster.members[follower].cluster();
    let answer = client.member_remove(pb::MemberRemoveRequest { id }).await;
    let left = answer.unwrap().into_inner().members;
    assert_eq!(left.len(), 2);
    assert!(left.iter().all(|member| member.id != id), "{left:?}");
    assert!(cluster.members[follower].wait_exit().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_stays_out() {
    let mut cluster = Cluster::start(3, &["--strict-reconfig-check=false"]).await;
    let leader = cluster.leader().await;
    let gone = (leader + 1) % 3;
    let id = cluster.members[gone].id().await;
    let own = cluster.members[leader].id().await;
    let other = cluster.members[3 - leader - gone].id().await;
    let known = async |member: &Member| {
        let metrics = member.metrics().await;
        [own, other, id].map(|id| {
            let series = format!("known_peers{{Local=\"{own:x}\",Remote=\"{id:x}\"}} 1");
            metrics.contains(&series)
        })
    };
    assert_eq!(known(&cluster.members[leader]).await, [true, true, true]);
    let request = pb::MemberRemoveRequest { id };
    let mut client = cluster.members[leader].cluster();
    client.member_remove(request).await.unwrap();
    assert_eq!(known(&cluster.members[leader]).await, [true, true, false]);
    refused(
        client.member_remove(request).await,
        Code::NotFound,
        "etcdserver: member not found",
    );
    let text = "the member has been permanently removed from the cluster";
    assert!(cluster.members[gone].wait_exit().await.success());
    assert!(cluster.members[gone].log().contains(text));
    cluster.run(gone, "existing");
    assert!(cluster.members[gone].wait_exit().await.success());
    assert!(cluster.members[gone].log().contains(text));
    // An empty disk does not help: no member has this peer URL.
    cluster.members[gone].lose_data();
    cluster.run(gone, "existing");
    assert!(!cluster.members[gone].wait_exit().await.success());
    assert!(cluster.members[gone].log().contains("add it with"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lost_its_data_does_not_come_back_under_its_id() {
    let mut cluster = Cluster::start(3, &[]).await;
    // A second round of reads: all members have then applied the entry that publishes the third.
    cluster.ready().await;
    cluster.members[2].kill();
    cluster.members[2].lose_data();
    for state in ["new", "existing"] {
        cluster.run(2, state);
        assert!(!cluster.members[2].wait_exit().await.success());
        let log = cluster.members[2].log();
        assert!(log.contains("has already been bootstrapped"), "{log}");
        assert!(log.contains("`etcdctl member remove "), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_another_cluster_is_refused_on_both_sides() {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.members[2].kill();
    cluster.members[2].lose_data();
    cluster.set_token("another");
    cluster.run(2, "new");
    cluster.members[2]
        .wait_for_log("request cluster ID mismatch")
        .await;
    eventually("a refusal", || async {
        let text = "request cluster ID mismatch";
        let others = &cluster.members[..2];
        others
            .iter()
            .any(|member| member.log().contains(text))
            .then_some(())
    })
    .await;
    cluster.members[0].put("k", "v").await.unwrap();
}
