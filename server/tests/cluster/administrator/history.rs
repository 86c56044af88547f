//! The course of a history: a founding, mistakes on a minority, and one disaster for all members.

use ballast_testkit::deployment::Deployment;
use rand::seq::{IndexedRandom, SliceRandom};

use super::world::{MANY_WRITES, World};

const ORIGIN: &str = "member/db/origin";
const LANDMARKS: &str = "member/landmarks";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    RestoreMajorityInPlace,
    RestoreLeaderAlone,
    RestoreMinorityApart,
    ActOnMinority,
    RestoreOneBackup,
    RestoreTwoBackups,
    RestoreThreeBackups,
    ForceAndLeaveTheFlag,
    SetBackTogether,
    SetBackInTurn,
    OutvoteWrites,
    SwapDatabase,
}

/// Those with many variants come more often.
const DISASTERS: [Step; 12] = [
    Step::RestoreOneBackup,
    Step::RestoreOneBackup,
    Step::RestoreOneBackup,
    Step::RestoreTwoBackups,
    Step::RestoreTwoBackups,
    Step::RestoreTwoBackups,
    Step::RestoreThreeBackups,
    Step::ForceAndLeaveTheFlag,
    Step::SetBackTogether,
    Step::SetBackInTurn,
    Step::OutvoteWrites,
    Step::SwapDatabase,
];

impl World {
    pub(super) async fn play(&mut self) {
        let mut steps = vec![
            Step::ActOnMinority,
            *DISASTERS.choose(&mut self.random).unwrap(),
        ];
        steps.shuffle(&mut self.random);

        // These steps need the founders' IDs and addresses, so they come first.
        match (self.seed % 8, self.machines.len()) {
            (5.., _) => steps.insert(0, Step::RestoreMajorityInPlace),
            (0 | 2 | 4, 5) => steps.insert(0, Step::RestoreMinorityApart),
            (0 | 4, _) => steps.insert(0, Step::RestoreLeaderAlone),
            _ => {}
        }
        // Another database under the same log is damage, for which etcd's checks stop all writes.
        if steps.contains(&Step::SwapDatabase) {
            self.deployment = Deployment::Defaults;
        }

        self.found().await;
        if matches!(self.seed % 8, 4..=6) {
            self.forget_origins().await;
        }

        for step in steps {
            self.note(format!("{step:?}"));
            self.take(step).await;
            self.repair().await;
            self.assert_one_healthy_store().await;
            if !self.have_differed {
                self.assert_no_false_alarm();
            }
        }
        self.note("the store is healthy");
    }

    async fn found(&mut self) {
        self.note(format!(
            "found an empty cluster; flags: {:?}",
            self.deployment
        ));
        for index in 0..self.machines.len() {
            self.start(index, false);
        }
        self.start_writes();
        self.write_at(0, 1).await;
        self.judge().await;
    }

    /// Data from before release 0.5.0 has no record of its origin, and never gets one. Before
    /// 0.4.0, it has no landmarks either.
    async fn forget_origins(&mut self) {
        self.write_at(0, MANY_WRITES).await;

        self.note("stop all members, and delete the records of their origin");
        // A database that has applied no command would compute its origin again.
        for machine in &self.machines {
            machine.read().await;
        }
        for machine in &mut self.machines {
            machine.stop().await;
            let data_dir = machine.server.data_dir();
            std::fs::remove_file(data_dir.join(ORIGIN)).unwrap();
            if self.seed % 8 == 6 {
                // A member may have stopped before it had stored any.
                let _ = std::fs::remove_file(data_dir.join(LANDMARKS));
            }
        }
        self.start_all();
        self.judge().await;
        self.assert_no_false_alarm();
    }

    async fn take(&mut self, step: Step) {
        match step {
            Step::ActOnMinority => self.act_on_minority().await,
            Step::RestoreMajorityInPlace => self.restore_majority_in_place().await,
            Step::RestoreLeaderAlone => self.restore_leader_alone().await,
            Step::RestoreMinorityApart => self.restore_minority_apart().await,
            Step::RestoreOneBackup => self.restore_one_backup().await,
            Step::RestoreTwoBackups => self.restore_two_backups().await,
            Step::RestoreThreeBackups => self.restore_three_backups().await,
            Step::ForceAndLeaveTheFlag => self.force_and_leave_the_flag().await,
            Step::SetBackTogether => self.set_back_together().await,
            Step::SetBackInTurn => self.set_back_in_turn().await,
            Step::OutvoteWrites => self.outvote_writes().await,
            Step::SwapDatabase => self.swap_database().await,
        }
    }
}
