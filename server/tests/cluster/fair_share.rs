//! Checks that `--client-share` keeps a flood in its own queue.

use ballast_testkit::wait::eventually;
use futures::future::join_all;

use crate::harness::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_write_overtakes_the_flood_of_another_prefix_and_cancelling_frees_no_slot() {
    // The election timeout lets the leader outlast its follower's pause.
    let flags = [
        "--client-share=slots=2,by=prefix:1",
        "--election-timeout=5000",
    ];
    let cluster = Cluster::start(2, &flags).await;
    let leader = cluster.leader().await;
    let (member, follower) = (&cluster.members[leader], &cluster.members[1 - leader]);
    let start = member.put("/modest/key", "old").await.unwrap();
    let until = async |pending: u32, delayed: u32| {
        let lines = [
            format!("etcd_server_proposals_pending {pending}\n"),
            format!("ballast_client_share_delayed_total {delayed}\n"),
        ];
        eventually(&lines.concat(), || async {
            let metrics = member.metrics().await;
            lines
                .iter()
                .all(|line| metrics.contains(line))
                .then_some(())
        })
        .await;
    };
    let flood = |puts| join_all((0..puts).map(|_| member.put("/flood/key", "v")));

    // Nothing commits now, so each write keeps its slot.
    follower.pause();
    tokio::select! {
        _ = flood(2) => panic!("the writes ended without a quorum"),
        () = until(2, 0) => {}
    }
    until(0, 0).await;
    let modest = async {
        until(0, 21).await;
        assert_eq!(
            member
                .get_serializable("/modest/key")
                .await
                .unwrap()
                .unwrap(),
            "old"
        );
        let resume = async {
            until(1, 21).await;
            follower.resume();
        };
        tokio::join!(member.put("/modest/key", "new"), resume).0
    };
    let (puts, read, modest) =
        tokio::join!(flood(20), member.get_serializable("/flood/key"), modest);
    assert_eq!(modest.unwrap(), start + 3);
    assert!(puts.iter().all(Result::is_ok), "{puts:?}");
    assert_eq!(read.unwrap().unwrap(), "v");
}
