//! Repairs a cluster by the advice that its members and `ballast doctor` print.
//!
//! Promises: the seed picks among the choices. A write is given up only if the chosen advice says
//! that it loses such writes. Ballast's commands run as printed; for those of `etcdctl`, which
//! these tests lack, the same requests are sent.

use anyhow::ensure;
use ballast_testkit::wait::wait_for;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::lab::{HAS_ONLINE_TOOLS, run_tool, tool};
use super::oracle::{
    AHEAD_OF_LOG, BEHIND_LOG, Expect, MISMATCH, MOVED, OTHER_CLUSTER, REMOVED, ROLLED_BACK, State,
    is_majority_out,
};
use super::printed::{self, Choice, assert_says, between};
use super::world::{Data, Machine, World};

/// Words that tell the kinds of advice apart.
const OUTVOTED: &str = "To keep the majority's data";
const UNDECIDED: &str = "so that a majority can decide";
const STARTED_EMPTY: &str = "was started empty before";
const REBUILD: &str = "`ballast rebuild`";

impl World {
    /// Judges the cluster, and follows the advice of each member that does not serve, until all do.
    pub(super) async fn repair(&mut self) {
        // No member needs more than two remedies, unless the advice goes in a circle.
        for _ in 0..=2 * self.machines.len() {
            let states = self.judge().await;
            if let Some(index) = states.iter().position(State::serves) {
                self.write_at(index, 1).await;
            }

            let who_says = |reason| states.iter().position(|state| state.says(reason));
            let silent = states.iter().position(|state| !state.serves());
            let Some(index) = who_says(ROLLED_BACK).or(silent) else {
                return;
            };
            let said = states[index].reason().unwrap();
            self.note(format!("repair m{index}, which says: {}", said.trim()));

            if said.contains(MISMATCH) {
                self.end_mismatch(index, &states).await;
            } else if said.contains(ROLLED_BACK) && is_majority_out(&states) {
                self.recover_rolled_back_majority(said, &states).await;
            } else if said.contains(MOVED) && !said.contains("another cluster runs") {
                assert_says(said, "`etcdctl member update`");
                self.announce_address(index).await;
                self.machines[index].expect = Expect::Serves;
            } else {
                // Two reasons name no remedy. The manual says to replace such a member.
                if said.contains(AHEAD_OF_LOG) {
                    assert_says(said, "replace this member");
                } else if !said.contains(REMOVED) && !said.contains(BEHIND_LOG) {
                    assert_says(said, "empty");
                }
                self.replace(index).await;
            }
        }
        panic!("the advice does not end in a healthy store");
    }

    fn run_advised(&mut self, advice: &str, name: &str, values: &[(&str, &str)]) {
        let command = printed::command(advice, name, values);
        self.note(format!("  ballast {}", command.join(" ")));
        run_tool(&command.iter().map(String::as_str).collect::<Vec<_>>());
    }

    /// Neither remedy may lose a write that the disks still hold.
    async fn recover_rolled_back_majority(&mut self, advice: &str, states: &[State]) {
        let is_complete = |machine: &Machine| machine.untouched_since.is_some();
        let complete = self.machines.iter().position(is_complete);
        self.kill_all();

        if let Some(source) = complete {
            assert_says(
                advice,
                "`ballast restore --from` on that member's directory",
            );
            let machine = &mut self.machines[source];
            let old = machine.copy_disk("complete");
            machine.wipe();
            let flags = machine.server.restore_flags();
            let mut command = vec!["restore", "--from", old.to_str().unwrap()];
            command.extend(flags.iter().map(String::as_str));
            run_tool(&command);
            return self.grow_from(source).await;
        }

        assert_says(advice, "stop all members");
        for state in states.iter().filter(|state| state.says(ROLLED_BACK)) {
            self.run_advised(state.reason().unwrap(), "accept-loss", &[]);
        }
        self.start_all();
        self.expect_of_all(Expect::Serves);
    }

    /// Waits for such advice from the member's log or from `ballast doctor`, as the seed decides.
    async fn read_advice(&mut self, index: usize, is_awaited: impl Fn(&str) -> bool) -> String {
        let machine = &self.machines[index];
        let asks_doctor = self.random.random() && HAS_ONLINE_TOOLS;
        let read = || async {
            let all = if asks_doctor {
                printed::by_doctor(&machine.client_url())
            } else {
                printed::in_log(&machine.server.latest_log())
            };
            let awaited = all.iter().find(|advice| is_awaited(advice));
            ensure!(awaited.is_some(), "m{index} advises only {all:#?}");
            Ok(awaited.cloned())
        };
        let advice = wait_for("fitting advice", self.pace.patience, read).await;
        let advice = advice.unwrap();
        self.note(format!("  read: {advice}"));
        advice
    }

    /// A member that has never run is known by its peer URL.
    fn machine_named(&self, name: &str) -> usize {
        let is_named = |Machine { server, .. }: &Machine| {
            server.config().name == name || server.peer_url() == name
        };
        let index = self.machines.iter().position(is_named);
        index.unwrap_or_else(|| panic!("the advice names an unknown member: {name}"))
    }

    fn save_both_sides(&self, advice: &str, states: &[State]) {
        let sides = between(advice, "`etcdctl snapshot save FILE` against ", ", or ");
        for name in sides.split(" and against ") {
            let index = self.machine_named(name);
            if states[index].serves() || states[index].says(MISMATCH) {
                self.save_snapshot(index, "saved.db");
            } else {
                assert_says(advice, "copy its data directory");
            }
        }
    }

    fn data_of(&self, index: usize) -> Data {
        let data = self.machines[index].own_data.clone();
        data.unwrap_or_else(|| panic!("m{index} is blamed, and has the store's data"))
    }

    async fn end_mismatch(&mut self, index: usize, states: &[State]) {
        let has_majority = states.iter().any(State::serves);
        let kinds: &[&str] = if has_majority {
            &[OUTVOTED, REBUILD]
        } else {
            &[UNDECIDED]
        };
        let advice = self
            .read_advice(index, |advice| {
                kinds.iter().any(|kind| advice.contains(kind))
            })
            .await;
        if advice.contains(REBUILD) {
            return self
                .rebuild(self.machine_named(between(&advice, "stop ", " and run")))
                .await;
        }

        self.save_both_sides(&advice, states);
        let choices = Choice::both(&advice);
        let mut seen_revision = self.acknowledged.lock().revision;
        for choice in choices {
            if let Some(name) = choice.keeps {
                let held = self.data_of(self.machine_named(name)).revision;
                assert!(
                    choice.revision >= held,
                    "{name} has revision {held}: {advice}"
                );
                seen_revision = seen_revision.max(held);
            }
        }

        let choice = *choices.choose(&mut self.random).unwrap();
        self.note(format!("  choose what loses {}", choice.loses));
        if let Some(name) = choice.keeps {
            let lost = if has_majority {
                "the writes that the majority took"
            } else {
                "what only the other holds"
            };
            assert_says(choice.loses, lost);
            let source = self.machine_named(name);
            self.kill_all();
            self.go_back_to(self.data_of(source)).await;
            self.restore_as_advised(source, choice.remedy).await;
        } else {
            self.keep_majority(choice).await;
        }

        let revision = self.machines[index].read().await.revision;
        assert!(
            revision >= seen_revision,
            "the store is at revision {revision}, and clients have seen {seen_revision}"
        );
    }

    /// Loses no write of the majority, although the client goes on writing.
    async fn keep_majority(&mut self, choice: Choice<'_>) {
        let outvoted = self.machine_named(between(choice.loses, "what only ", " holds"));
        if let Some(id) = choice.id_to_remove() {
            assert_says(
                choice.remedy,
                "empty its data and WAL directories, and add it again",
            );
            self.remove_id(id).await;
            self.add(outvoted).await;
        } else {
            assert_says(choice.remedy, "of the last leader");
            let leader = self.leader().await;
            self.stop_all_with_last(leader).await;
            self.restore_as_advised(leader, choice.remedy).await;
        }
    }

    /// A leader acknowledges a write that its followers have synced, even before it has written it
    /// itself. So its directory has every such write after a stop, but not after a kill.
    async fn stop_all_with_last(&mut self, leader: usize) {
        for (index, machine) in self.machines.iter_mut().enumerate() {
            if index != leader {
                machine.kill();
            }
        }
        self.machines[leader].stop().await;
    }

    async fn restore_as_advised(&mut self, source: usize, remedy: &str) {
        for step in [
            "stop all members",
            "start it on NEW",
            "add the others with empty directories",
        ] {
            assert_says(remedy, step);
        }

        let server = &self.machines[source].server;
        let (old, name, url) = (
            server.data_dir(),
            server.config().name.clone(),
            server.peer_url(),
        );
        let new = old.with_added_extension("new");
        let values = [
            ("DIR", old.to_str().unwrap()),
            ("NEW", new.to_str().unwrap()),
            ("NAME", &name),
            ("URL", &url),
        ];
        self.run_advised(remedy, "restore", &values);

        self.machines[source].wipe();
        self.machines[source].server.set_data_dir(new);
        self.grow_from(source).await;
    }

    /// The command refuses until a member with the right data leads.
    async fn rebuild(&mut self, index: usize) {
        if !HAS_ONLINE_TOOLS {
            return self.replace(index).await;
        }

        self.machines[index].kill();
        let data_dir = self.machines[index].server.data_dir();
        let flag = format!("--data-dir={}", data_dir.display());
        let attempt = || async {
            let (has_succeeded, printed) = tool(&["rebuild", &flag]);
            ensure!(has_succeeded, printed);
            Ok(Some(()))
        };
        wait_for("a rebuild", self.pace.patience, attempt)
            .await
            .unwrap();

        self.start_either_way(index);
        self.machines[index].expect = Expect::Serves;
    }

    /// Follows the advice of `stopped`, which began empty without the founders `restored`.
    pub(super) async fn end_the_stop_of_empty_founders(
        &mut self,
        stopped: usize,
        restored: &[usize],
        states: &[State],
    ) {
        let advice = self
            .read_advice(stopped, |advice| advice.contains(STARTED_EMPTY))
            .await;
        self.save_both_sides(&advice, states);
        if self.random.random() {
            self.keep_restored_founders(Choice::both(&advice)[1], restored)
                .await;
        } else {
            self.keep_empty_founders(stopped, restored).await;
        }
    }

    async fn keep_restored_founders(&mut self, choice: Choice<'_>, restored: &[usize]) {
        self.note(format!("  choose what loses {}", choice.loses));
        assert_says(choice.loses, "all writes to");
        assert_says(
            choice.remedy,
            "stop all members that started empty, empty their",
        );

        let mut empty = self.shuffled();
        empty.retain(|index| !restored.contains(index));
        for &index in &empty {
            self.machines[index].wipe();
        }
        self.go_back_to(self.data_of(self.machine_named(choice.keeps.unwrap())))
            .await;
        for index in empty {
            self.start_either_way(index);
        }
        self.expect_of_all(Expect::Serves);
    }

    /// Each piece of advice names one founder, and the stop lasts until all are removed.
    async fn keep_empty_founders(&mut self, stopped: usize, restored: &[usize]) {
        let mut removed = Vec::new();
        let founder_in = |advice: &str| Choice::both(advice)[0].id_to_remove().unwrap();
        for _ in restored {
            let advice = self
                .read_advice(stopped, |advice| {
                    advice.contains(STARTED_EMPTY) && !removed.contains(&founder_in(advice))
                })
                .await;
            let lost = Choice::both(&advice)[0].loses;
            self.note(format!("  choose what loses {lost}"));
            assert_says(lost, "that of");
            self.remove_id(founder_in(&advice)).await;
            removed.push(founder_in(&advice));
        }
        self.write_at(stopped, 1).await;

        // An empty founder that came late may have joined the cluster of an imported one.
        self.expect_of_all(Expect::ServesOrSays(&[OTHER_CLUSTER]));
        for &index in restored {
            self.machines[index].wipe();
            self.machines[index].is_listed = false;
        }
        for &index in restored {
            self.add(index).await;
        }
    }
}
