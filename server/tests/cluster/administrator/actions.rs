//! The steps of a history: a founding, mistakes on a minority, their repairs, and a last disaster.

use std::collections::BTreeSet;
use std::path::PathBuf;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::wait::eventually;
use rand::Rng;
use rand::seq::{IndexedRandom, SliceRandom};

use super::oracle::{
    Answer, COPY, DATA_GONE, Expect, MISMATCH, MOVED, NO_MAJORITY, OUTVOTED, REMOVED, ROLLED_BACK,
    State,
};
use super::world::World;
use crate::harness::{SERVES_PEERS, copy_dir, run_tool, tool};
use crate::restored::{IMPORT, RESTORE};

/// What is done to one member of a healthy cluster.
#[derive(Clone, Copy, Debug)]
enum Action {
    Restart,
    Wipe,
    RollBack,
    CopyAnother,
    RestoreAlone,
    Replace,
    Move,
    MoveUnannounced,
    CompactAndDefragment,
}

const ACTIONS: [Action; 10] = [
    Action::Restart,
    Action::Wipe,
    Action::RollBack,
    Action::RollBack,
    Action::CopyAnother,
    Action::RestoreAlone,
    Action::Replace,
    Action::Move,
    Action::MoveUnannounced,
    Action::CompactAndDefragment,
];

/// A member without a log has its old ID only if the list of members is still that of the founding.
/// Otherwise it takes itself for the founder of another cluster, or for a member that was replaced.
const STARTED_OVER: [&str; 3] = [DATA_GONE, "ID mismatch", REMOVED];

impl World {
    pub(super) async fn play(&mut self) {
        self.note("found an empty cluster".to_owned());
        for index in 0..self.machines.len() {
            self.start(index, false);
        }
        self.start_writes();
        self.judge().await;

        let mut have_differed = false;
        for _ in 0..2 {
            if self.random.random_ratio(1, 3) {
                have_differed = self.restore_cluster().await;
            } else {
                self.act_on_minority().await;
            }
            self.repair().await;
        }
        if !have_differed {
            self.assert_no_false_alarm();
        }

        if self.random.random_ratio(1, 5) {
            self.outvote_writes().await;
        }
    }

    fn majority(&self) -> usize {
        self.machines.len() / 2 + 1
    }

    fn shuffled(&mut self) -> Vec<usize> {
        let mut indexes: Vec<usize> = (0..self.machines.len()).collect();
        indexes.shuffle(&mut self.random);
        indexes
    }

    async fn act_on_minority(&mut self) {
        let order = self.shuffled();
        let (intact, minority) = order.split_at(self.majority());
        for &index in &minority[..self.random.random_range(1..=minority.len())] {
            let action = *ACTIONS.choose(&mut self.random).unwrap();
            self.note(format!("{action:?} on m{index}"));
            self.machines[index].expect = self.act(action, index, intact[0]).await;
        }
    }

    /// Returns what may become of the member. Nothing is done to the member `intact`.
    async fn act(&mut self, action: Action, index: usize, intact: usize) -> Expect {
        let data_dir = self.machines[index].server.data_dir();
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
                let copy = self.copy_of_running(index);
                self.write_at(index).await;
                self.machines[index].kill();
                copy_dir(&copy, &data_dir);
                // A leader that was elected since knows of no acknowledgement.
                Expect::ServesOrSays(&[ROLLED_BACK])
            }
            Action::CopyAnother => {
                let copy = self.copy_of_running(intact);
                self.machines[index].kill();
                copy_dir(&copy, &data_dir);
                Expect::Says(&[COPY])
            }
            Action::RestoreAlone => {
                let snapshot = self.save_snapshot(intact, "alone.db");
                self.machines[index].wipe();
                let command = *[RESTORE, IMPORT].choose(&mut self.random).unwrap();
                self.restore(index, command, &snapshot);
                Expect::Says(&STARTED_OVER)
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

        self.machines[index].kill();
        self.start_either_way(index);
        expect
    }

    /// Copies a member's directory as a snapshot of its machine would.
    fn copy_of_running(&self, index: usize) -> PathBuf {
        let server = &self.machines[index].server;
        let copy = server.folder().join("copy");
        server.pause().unwrap();
        copy_dir(&server.data_dir(), &copy);
        server.resume().unwrap();
        copy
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

    async fn announce_address(&self, index: usize) {
        let machine = &self.machines[index];
        self.request("Peer URLs already exists", |mut client| async move {
            let request = pb::MemberUpdateRequest {
                id: machine.id,
                peer_ur_ls: vec![machine.server.peer_url()],
            };
            client.cluster.member_update(request).await
        })
        .await;
    }

    async fn replace(&mut self, index: usize) {
        self.machines[index].wipe();
        let machine = &self.machines[index];
        self.request("member not found", |mut client| async move {
            let request = pb::MemberRemoveRequest { id: machine.id };
            client.cluster.member_remove(request).await
        })
        .await;
        self.request("Peer URLs already exists", |mut client| async move {
            let request = pb::MemberAddRequest {
                peer_ur_ls: vec![machine.server.peer_url()],
                is_learner: false,
            };
            client.cluster.member_add(request).await
        })
        .await;
        self.start(index, true);
    }

    /// Judges the cluster, and follows the advice of each member that does not serve, until all do.
    async fn repair(&mut self) {
        loop {
            let states = self.judge().await;
            let reason = |(index, state): (usize, State)| match state {
                State::Serves(_) => None,
                State::Exited(said) | State::Runs(said) => Some((index, said)),
            };
            let Some((index, said)) = states.into_iter().enumerate().find_map(reason) else {
                break;
            };

            self.note(format!("repair m{index}, which says: {}", said.trim()));
            if said.contains(MISMATCH) {
                self.rebuild(index).await;
            } else if said.contains(MOVED) && !said.contains("ID mismatch") {
                self.announce_address(index).await;
            } else {
                self.replace(index).await;
            }
            self.machines[index].expect = Expect::Serves;
        }
        for machine in &mut self.machines {
            machine.expect = Expect::Serves;
        }
    }

    /// The command refuses until a member with the right data leads.
    async fn rebuild(&mut self, index: usize) {
        self.machines[index].kill();
        let data_dir = self.machines[index].server.data_dir();
        let flag = format!("--data-dir={}", data_dir.display());
        eventually("a rebuild", || async {
            tool(&["rebuild", &flag]).0.then_some(())
        })
        .await;
        self.start_either_way(index);
    }

    /// Founds the cluster anew from snapshots on some machines, perhaps all at new addresses.
    /// Returns whether members may have started with different data.
    async fn restore_cluster(&mut self) -> bool {
        self.note("restore the cluster".to_owned());
        self.stop_writes().await;
        let older = self.save_snapshot(0, "older.db");
        self.write_at(0).await;
        let newer = self.save_snapshot(0, "newer.db");

        self.token += 1;
        let moves = self.random.random();
        for machine in &mut self.machines {
            machine.wipe();
            if moves {
                machine.change_peer_address();
            }
        }

        let mut restored = self.shuffled();
        restored.truncate(self.random.random_range(1..=3));
        let command = *[RESTORE, IMPORT].choose(&mut self.random).unwrap();
        // Imports of different data would found different clusters, so all use one snapshot.
        let has_older = command == RESTORE && restored.len() > 1 && self.random.random_ratio(1, 3);
        for (nth, &index) in restored.iter().enumerate() {
            let snapshot = if has_older && nth == 1 {
                &older
            } else {
                &newer
            };
            self.restore(index, command, snapshot);
        }

        let in_snapshot = self.acknowledged.lock().clone();
        self.start_writes();
        let has_empty_majority = self.start_founders(&restored).await;
        if has_empty_majority && command == IMPORT {
            self.give_up_empty_cluster(&restored, in_snapshot).await;
        } else if has_empty_majority || has_older {
            for (index, machine) in self.machines.iter_mut().enumerate() {
                if index != restored[0] {
                    machine.expect = Expect::ServesOrSays(&[MISMATCH]);
                }
            }
        }
        has_empty_majority || has_older
    }

    /// Empty founders have made a cluster of their own. The administrator follows their advice, and
    /// so gives up the writes that they took.
    async fn give_up_empty_cluster(&mut self, restored: &[usize], in_snapshot: BTreeSet<String>) {
        for machine in &mut self.machines {
            machine.expect = Expect::Says(&[MISMATCH, "ID mismatch", "waits for a leader"]);
        }
        self.judge().await;

        self.note("empty the members that started empty".to_owned());
        self.stop_writes().await;
        let empty: Vec<usize> = (0..self.machines.len())
            .filter(|index| !restored.contains(index))
            .collect();
        for &index in &empty {
            self.machines[index].wipe();
        }
        *self.acknowledged.lock() = in_snapshot;
        self.start_writes();
        for index in empty {
            self.start_either_way(index);
        }
        for machine in &mut self.machines {
            machine.expect = Expect::Serves;
        }
    }

    /// Returns whether empty members could elect one of their own before a restored one was there.
    async fn start_founders(&mut self, restored: &[usize]) -> bool {
        let (order, mut can_elect) = (self.shuffled(), false);
        let first_restored = order.iter().position(|index| restored.contains(index));
        for (nth, &index) in order.iter().enumerate() {
            let joins = self.random.random();
            self.start(index, joins);

            let is_early = Some(nth) < first_restored;
            can_elect |= is_early && !joins;
            if Some(nth) == first_restored || (is_early && can_elect) {
                let server = &mut self.machines[index].server;
                server.wait_for_log(SERVES_PEERS).await.unwrap();
            }
            // The restored member is late, and the empty ones take writes.
            if is_early && can_elect && nth + 1 == self.majority() {
                self.write_at(index).await;
            }
        }
        can_elect && first_restored >= Some(self.majority())
    }

    /// A rolled-back member and those that lag form a majority without some acknowledged writes.
    /// Those are lost, so the members that hold them must stop, and keep them.
    async fn outvote_writes(&mut self) {
        let order = self.shuffled();
        let (majority, holders) = order.split_at(self.majority());
        let (rolled_back, lagging) = (majority[0], &majority[1..]);
        self.note(format!(
            "roll m{rolled_back} back while {holders:?} are down"
        ));

        let (copy, kept) = (
            self.copy_of_running(rolled_back),
            self.acknowledged.lock().clone(),
        );
        for &index in lagging {
            self.machines[index].kill();
        }
        self.write_at(holders[0]).await;
        self.stop_writes().await;

        let mut held = Vec::new();
        for &index in holders {
            let client = self.machines[index].client();
            held.push(eventually("an answer", || Answer::of(&client)).await);
        }
        for &index in holders {
            self.machines[index].server.stop().await.unwrap();
        }
        self.machines[rolled_back].kill();
        copy_dir(&copy, &self.machines[rolled_back].server.data_dir());

        for &index in majority {
            self.start_either_way(index);
        }
        self.write_at(rolled_back).await;
        for &index in holders {
            self.start_either_way(index);
        }

        *self.acknowledged.lock() = kept;
        for machine in &mut self.machines {
            machine.expect = Expect::ServesOrSays(&[OUTVOTED, MISMATCH, ROLLED_BACK, NO_MAJORITY]);
        }
        let states = self.judge().await;
        for (&index, held) in holders.iter().zip(held) {
            self.assert_keeps(index, &states[index], &held);
        }
    }

    fn assert_keeps(&mut self, index: usize, state: &State, held: &Answer) {
        if let State::Serves(answer) = state {
            let lost: BTreeSet<String> = &held.keys() - &answer.keys();
            return assert!(lost.is_empty(), "m{index} serves without {lost:?}");
        }

        self.machines[index].kill();
        let data_dir = self.machines[index].server.data_dir();
        let log = run_tool(&["check", "--json", data_dir.to_str().unwrap()]);
        let report: serde_json::Value = serde_json::from_str(&log).unwrap();
        assert!(
            report["revision"].as_i64() >= Some(held.revision),
            "m{index}: {report}"
        );
    }
}
