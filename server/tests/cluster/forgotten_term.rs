//! A leader meets a peer that remembers it from a later term, as after its disk was set back.
//!
//! The tests send the leader's forgotten messages themselves. With a real copy of the disk, the
//! peer would mostly refuse the leader's history first.

use ballast_api::ballastpeerpb as peerpb;
use ballast_api::etcdserverpb::ResponseHeader;
use ballast_testkit::client::peer_request;
use ballast_testkit::wait::eventually;

use crate::harness::{Cluster, QUICK_ELECTIONS};

/// No election of a test gets this far.
const FORGOTTEN_TERM: u64 = 1_000;

struct Stage {
    cluster: Cluster,
    leader_id: u64,
    /// The index of the member that remembers, and the header with its IDs.
    witness: usize,
    header: ResponseHeader,
}

impl Stage {
    async fn start() -> Self {
        let cluster = Cluster::start(3, &[QUICK_ELECTIONS]).await;
        let leader = cluster.leader().await;
        let witness = (leader + 1) % 3;
        let status = cluster.members[witness].status().await.unwrap();
        Self {
            leader_id: cluster.members[leader].id().await,
            cluster,
            witness,
            header: status.header.unwrap(),
        }
    }

    fn forgotten_vote(&self) -> peerpb::Vote {
        peerpb::Vote {
            term: FORGOTTEN_TERM,
            voted_for: self.leader_id,
            committed: false,
        }
    }

    /// An outvoted witness is of no help in an election, so this one is killed once it has replied.
    async fn assert_the_others_elect_a_leader(mut self) {
        let leader = (self.witness + 2) % 3;
        eventually("the forgotten term", || async {
            let status = self.cluster.members[leader].status().await.ok()?;
            (status.raft_term >= FORGOTTEN_TERM).then_some(())
        })
        .await;
        self.cluster.members[self.witness].kill();

        let member = &self.cluster.members[leader];
        member.put_eventually("k", "v").await;
        let term = member.status().await.unwrap().raft_term;
        assert!(term > FORGOTTEN_TERM, "nobody was elected in term {term}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_steps_down_for_a_later_candidacy_of_its_own() {
    let stage = Stage::start().await;
    let candidacy = peerpb::VoteRequest {
        vote: Some(stage.forgotten_vote()),
        last: Some(peerpb::LogPosition {
            term: FORGOTTEN_TERM - 1,
            index: 1_000,
        }),
        leadership_transfer: true,
    };

    let request = peer_request(candidacy, stage.leader_id, &stage.header);
    let mut witness = stage.cluster.members[stage.witness].peer();
    assert!(witness.vote(request).await.unwrap().get_ref().granted);
    stage.assert_the_others_elect_a_leader().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_does_not_resume_a_later_term_of_its_own_without_an_election() {
    let stage = Stage::start().await;
    let heartbeat = peerpb::AppendRequest {
        vote: Some(peerpb::Vote {
            committed: true,
            ..stage.forgotten_vote()
        }),
        ..Default::default()
    };

    let heartbeats = futures::stream::iter([heartbeat]);
    let request = peer_request(heartbeats, stage.leader_id, &stage.header);
    let mut witness = stage.cluster.members[stage.witness].peer();
    let mut replies = witness.heartbeat(request).await.unwrap().into_inner();
    assert!(replies.message().await.unwrap().is_some());
    stage.assert_the_others_elect_a_leader().await;
}
