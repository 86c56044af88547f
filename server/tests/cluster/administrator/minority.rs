//! Mistakes and routine work on a minority of the members. The others must keep serving.

use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::data::{IMPORT, RESTORE};
use ballast_testkit::wait::eventually;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::oracle::{
    COPY, DATA_GONE, Expect, MISMATCH, MOVED, OTHER_CLUSTER, REMOVED, ROLLED_BACK,
};
use super::world::{Backup, World};

/// What is done to one member of a healthy cluster.
#[derive(Clone, Copy, Debug)]
enum Action {
    Restart,
    Wipe,
    RollBack,
    StartOnFirstCopy,
    CopyAnother,
    RestoreAlone,
    Replace,
    FillAddedFromBackup,
    Move,
    MoveUnannounced,
    CompactAndDefragment,
}

const ACTIONS: [Action; 12] = [
    Action::Restart,
    Action::Wipe,
    Action::RollBack,
    Action::StartOnFirstCopy,
    Action::CopyAnother,
    Action::RestoreAlone,
    Action::Replace,
    Action::FillAddedFromBackup,
    Action::FillAddedFromBackup,
    Action::Move,
    Action::MoveUnannounced,
    Action::CompactAndDefragment,
];

/// A member without a log has its old ID only if the list of members is still that of the founding.
/// Otherwise it takes itself for the founder of another cluster, or for a member that was replaced.
const STARTED_OVER: [&str; 3] = [DATA_GONE, OTHER_CLUSTER, REMOVED];
/// With a backup, such a member also has another origin.
const RESTORED_ALONE: [&str; 4] = [DATA_GONE, OTHER_CLUSTER, REMOVED, MISMATCH];
/// The file in which a member notes that it was rolled back. A second copy leaves it in place.
const VERDICT: &str = "member/rolled-back";
/// Members probe each other once a second.
const TIME_TO_COMPARE: Duration = Duration::from_secs(3);

impl World {
    pub(super) async fn act_on_minority(&mut self) {
        let order = self.shuffled();
        let (intact, minority) = order.split_at(self.majority());
        let mut has_stranger = false;
        for &index in &minority[..self.random.random_range(1..=minority.len())] {
            let action = *ACTIONS.choose(&mut self.random).unwrap();
            self.note(format!("{action:?} on m{index}"));
            self.machines[index].expect = self.act(action, index, intact[0]).await;
            has_stranger |= matches!(action, Action::FillAddedFromBackup);
        }

        // A member looks for absent founders when it starts, and must not take this one for such.
        if has_stranger {
            self.judge().await;
            self.restart(intact[0]);
        }
    }

    /// The leader returns with a backup, so the others meet its data during their election.
    pub(super) async fn restore_leader_alone(&mut self) {
        let leader = self.leader().await;
        let intact = (leader + 1) % self.machines.len();
        self.machines[leader].expect = self.act(Action::RestoreAlone, leader, intact).await;
    }

    /// Each member of the largest minority is restored from a backup of its own, under a new token.
    /// So those members recognise only each other.
    pub(super) async fn restore_minority_apart(&mut self) {
        let order = self.shuffled();
        let (intact, minority) = order.split_at(self.majority());

        self.token += 1;
        for &index in minority {
            self.write_at(intact[0], 1).await;
            let backup = self.back_up(intact[0], "apart.db").await;
            self.machines[index].expect = self.fill(index, RESTORE, backup);
            self.start_either_way(index);
        }
        self.token -= 1;

        // The members must not find a tie, so there is no event to wait for.
        self.judge().await;
        tokio::time::sleep(TIME_TO_COMPARE).await;
    }

    pub(super) fn restart(&mut self, index: usize) {
        self.machines[index].kill();
        self.start_either_way(index);
    }

    /// Returns what may become of the member. Nothing is done to the member `intact`.
    async fn act(&mut self, action: Action, index: usize, intact: usize) -> Expect {
        let expect = match action {
            Action::Replace => {
                self.replace(index).await;
                return Expect::Serves;
            }
            Action::CompactAndDefragment => {
                self.compact_and_defragment(index).await;
                return Expect::Serves;
            }
            Action::Restart => Expect::Serves,
            Action::Wipe => {
                self.machines[index].wipe();
                Expect::Says(&STARTED_OVER)
            }
            Action::RollBack => {
                let copy = self.machines[index].copy_disk("copy");
                self.write_and_kill(index, intact).await;
                self.machines[index].put_disk(&copy);
                // A leader that was elected since knows of no acknowledgement.
                Expect::ServesOrSays(&[ROLLED_BACK])
            }
            Action::StartOnFirstCopy => self.start_on_first_copy(index, intact).await,
            Action::CopyAnother => {
                let copy = self.machines[intact].copy_disk("copy");
                self.machines[index].wipe();
                self.machines[index].put_disk(&copy);
                Expect::Says(&[COPY])
            }
            Action::RestoreAlone => self.fill_from_backup(index, intact).await,
            Action::FillAddedFromBackup => {
                self.remove(index).await;
                self.add_unstarted(index).await;
                self.fill_from_backup(index, intact).await
            }
            Action::Move => {
                self.machines[index].change_peer_address();
                self.announce_address(index).await;
                Expect::Serves
            }
            Action::MoveUnannounced => {
                self.machines[index].change_peer_address();
                Expect::Says(&[MOVED])
            }
        };

        self.restart(index);
        expect
    }

    /// Gives a member a write to lose, and leaves all its writes with a majority of the others.
    /// Otherwise its old disk and a slow member would be a majority that lacks them.
    async fn write_and_kill(&mut self, index: usize, intact: usize) {
        self.write_at(index, 1).await;
        self.machines[index].kill();
        self.write_at(intact, 1).await;
    }

    async fn fill_from_backup(&mut self, index: usize, intact: usize) -> Expect {
        let backup = self.back_up(intact, "alone.db").await;
        let command = *[RESTORE, IMPORT].choose(&mut self.random).unwrap();
        self.fill(index, command, backup)
    }

    fn fill(&mut self, index: usize, command: &[&str], backup: Backup) -> Expect {
        self.machines[index].wipe();
        self.restore(index, command, &backup.file);
        self.set_apart(index, backup.data);
        Expect::NeverServes(&RESTORED_ALONE)
    }

    /// A member moves to another disk and starts too early. It then gets the complete copy on top,
    /// as from a second run of rsync.
    async fn start_on_first_copy(&mut self, index: usize, intact: usize) -> Expect {
        let first = self.machines[index].copy_disk("copy");
        self.write_and_kill(index, intact).await;
        let complete = self.machines[index].copy_disk("complete");

        self.machines[index].put_disk(&first);
        self.machines[index].expect = Expect::ServesOrSays(&[ROLLED_BACK]);
        self.start_either_way(index);
        if self.judge().await[index].says(ROLLED_BACK) {
            self.note(format!("  complete the copy on m{index}"));
            let verdict = self.machines[index].server.data_dir().join(VERDICT);
            std::fs::copy(verdict, complete.join(VERDICT)).unwrap();
            self.machines[index].put_disk(&complete);
        }
        Expect::Serves
    }

    async fn compact_and_defragment(&self, index: usize) {
        let mut client = self.machines[index].client();
        let status = eventually("a status", || async { client.status().await.ok() }).await;
        let (revision, physical) = (status.header.unwrap().revision, false);
        self.request("has been compacted", |mut client| async move {
            let request = pb::CompactionRequest { revision, physical };
            client.kv.compact(request).await
        })
        .await;
        // It goes on if the request times out.
        let _ = client
            .maintenance
            .defragment(pb::DefragmentRequest {})
            .await;
    }
}
