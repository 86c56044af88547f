//! Sets disks back to copies, so that the store loses writes or gets a second history.

use std::path::PathBuf;

use ballast_testkit::data::copy_dir;
use ballast_testkit::wait::Retry;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::oracle::{AHEAD_OF_LOG, BEHIND_LOG, Expect, MISMATCH, ROLLED_BACK, State, state_of};
use super::world::{Data, MANY_WRITES, World};

const DATABASE: &str = "member/db";
/// A member may see at its start that the database does not belong to its log.
const SWAPPED: [&str; 4] = [MISMATCH, BEHIND_LOG, AHEAD_OF_LOG, "does not fit the log"];

impl World {
    /// Copies all disks at one moment.
    fn copy_all_disks(&self) -> Vec<PathBuf> {
        for machine in &self.machines {
            machine.server.pause().unwrap();
        }
        self.machines
            .iter()
            .map(|machine| machine.copy_disk("copy"))
            .collect()
    }

    /// With few writes a new history stays behind the lost one, and with many it overtakes that.
    fn few_or_many(&mut self) -> usize {
        *[1, MANY_WRITES].choose(&mut self.random).unwrap()
    }

    /// All machines return to copies that were taken one after another. The newest may start last.
    pub(super) async fn set_back_together(&mut self) {
        let in_all_copies = self.acknowledged.lock().clone();
        let mut order = self.shuffled();
        let mut copies = Vec::new();
        for &index in &order {
            self.write_at(index, 5).await;
            let keys = self.machines[index].read().await.keys;
            self.write_at(index, 1).await;
            copies.push(self.machines[index].copy_disk("copy"));
            // The copy has these keys in its log, but may not know that they were committed.
            self.set_apart(index, Data { keys, revision: 0 });
        }

        self.kill_all();
        for (&index, copy) in order.iter().zip(&copies) {
            self.machines[index].put_disk(copy);
        }
        self.go_back_to(in_all_copies).await;

        if self.random.random_ratio(1, 3) {
            order = self.shuffled();
        }
        self.expect_of_all(Expect::ServesOrSays(&[MISMATCH]));
        let writes = self.few_or_many();
        self.start_majority_first(&order, writes).await;
    }

    /// One machine after another returns to its copy while the others run, the leader last or
    /// not at all.
    pub(super) async fn set_back_in_turn(&mut self) {
        let in_copies = self.acknowledged.lock().clone();
        let copies = self.copy_all_disks();
        let mut order = self.shuffled();
        for &index in &order {
            self.write_at(index, 1).await;
        }
        let leader = self.leader().await;
        order.sort_by_key(|index| *index == leader);

        self.stop_writes().await;
        let mut kept = in_copies;
        if self.random.random_ratio(1, 3) {
            kept = self.machines[leader].read().await;
            order.pop();
        }

        for index in order {
            self.machines[index].put_disk(&copies[index]);
            self.start_either_way(index);
            self.wait_for_verdict(index).await;
        }
        self.go_back_to(kept).await;
        self.expect_of_all(Expect::ServesOrSays(&[ROLLED_BACK]));
    }

    /// Waits until a member serves or exits, or until no leader is left that could judge it.
    async fn wait_for_verdict(&mut self, index: usize) {
        let mut retry = Retry::new("a verdict", self.pace.patience);
        while let State::Runs(_) = state_of(&mut self.machines[index]).await {
            let running = self
                .machines
                .iter()
                .filter(|machine| machine.server.is_started());
            if running.count() < self.majority() {
                return;
            }
            retry.sleep().await.unwrap();
        }
    }

    /// A rolled-back member and those that lag form a majority without some acknowledged writes.
    /// The members that hold those writes must stay out, and keep them.
    pub(super) async fn outvote_writes(&mut self) {
        let order = self.shuffled();
        let (majority, holders) = order.split_at(self.majority());
        let (rolled_back, lagging) = (majority[0], &majority[1..]);
        self.note(format!(
            "  roll m{rolled_back} back while {holders:?} are down"
        ));

        let kept = self.acknowledged.lock().clone();
        let copy = self.machines[rolled_back].copy_disk("copy");
        for &index in lagging {
            self.machines[index].kill();
        }
        let writes = self.few_or_many();
        self.write_at(holders[0], writes).await;
        self.stop_writes().await;

        for &index in holders {
            let held = self.machines[index].read().await;
            self.set_apart(index, held);
            self.machines[index].expect = Expect::NeverServes(&[MISMATCH]);
        }
        for &index in holders {
            self.machines[index].stop().await;
        }
        self.machines[rolled_back].put_disk(&copy);

        self.go_back_to(kept).await;
        let writes = self.few_or_many();
        self.start_majority_first(&order, writes).await;
        let revision = self.acknowledged.lock().revision;
        self.provoke_checks(majority, revision - 1).await;
    }

    /// All machines return to one moment, and go on. One member then gets its database from the
    /// history that was given up, and keeps its log.
    pub(super) async fn swap_database(&mut self) {
        let index = self.shuffled()[0];
        self.stop_writes().await;
        let in_copies = self.machines[index].read().await;
        let copies = self.copy_all_disks();

        // An election in each history lets the database fit the terms of the other's log.
        self.kill_all();
        self.start_all();
        self.write_at(index, 3).await;
        // A lease takes an entry and no revision. Without one, only the content may differ.
        if self.random.random() {
            self.grant_lease().await;
        }
        let given_up = self.machines[index].read().await;
        self.machines[index].stop().await;
        let other_history = self.machines[index].copy_disk("other");

        self.kill_all();
        for (machine, copy) in self.machines.iter_mut().zip(&copies) {
            machine.put_disk(copy);
        }
        self.go_back_to(in_copies).await;
        self.start_all();
        self.write_at(index, 5).await;
        self.judge().await;

        self.note(format!("  swap the database of m{index}"));
        let machine = &mut self.machines[index];
        machine.kill();
        copy_dir(
            &other_history.join(DATABASE),
            &machine.server.data_dir().join(DATABASE),
        );
        machine.expect = Expect::Says(&SWAPPED);
        self.set_apart(index, given_up);
        self.start_either_way(index);
    }
}
