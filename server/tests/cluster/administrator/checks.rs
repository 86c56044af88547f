//! Has etcd's checks of corruption run while members with another origin or history answer.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::deployment::Deployment;
use ballast_testkit::process::SERVES_PEERS;
use ballast_testkit::wait::wait_for;

use super::world::World;

/// The leader logs one of these when it has compared the hashes of a compaction.
const COMPARED: [&str; 3] = [
    "successfully checked hash",
    "skipped revision in compaction hash check",
    "Detected hash mismatch",
];

impl World {
    /// The majority must take a write afterwards. Its data parts from the others' after `revision`.
    pub(super) async fn provoke_checks(&mut self, majority: &[usize], revision: i64) {
        self.judge().await;
        match self.deployment {
            Deployment::Defaults => return,
            Deployment::Operator => self.compact_and_compare(majority, revision + 1).await,
            Deployment::Kubeadm => self.reboot(majority).await,
        }
        self.write_at(majority[0], 1).await;
    }

    async fn compact_and_compare(&mut self, majority: &[usize], revision: i64) {
        self.note(format!("  compact at revision {revision}"));
        self.request("has been compacted", |mut client| async move {
            let physical = false;
            client
                .kv
                .compact(pb::CompactionRequest { revision, physical })
                .await
        })
        .await;

        let has_compared = |index: &usize| {
            let log = self.machines[*index].server.latest_log();
            COMPARED.iter().any(|text| log.contains(text))
        };
        let look = || async { Ok(majority.iter().any(has_compared).then_some(())) };
        wait_for("a check of the compaction", self.pace.patience, look)
            .await
            .unwrap();
    }

    /// The first member to return finds only peers whose hashes differ.
    async fn reboot(&mut self, majority: &[usize]) {
        self.note(format!("  reboot {majority:?} together"));
        for &index in majority {
            self.machines[index].kill();
        }
        for &index in majority {
            self.start_either_way(index);
            let server = &mut self.machines[index].server;
            server.wait_for_log(SERVES_PEERS).await.unwrap();
        }
    }
}
