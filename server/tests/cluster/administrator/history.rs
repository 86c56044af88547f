//! The course of a history: a founding, mistakes on a minority, and one disaster for all members.

use rand::seq::{IndexedRandom, SliceRandom};

use super::world::World;

#[derive(Clone, Copy, Debug)]
enum Step {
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
        let mut steps = [
            Step::ActOnMinority,
            *DISASTERS.choose(&mut self.random).unwrap(),
        ];
        steps.shuffle(&mut self.random);

        self.note("found an empty cluster");
        for index in 0..self.machines.len() {
            self.start(index, false);
        }
        self.start_writes();
        self.write_at(0, 1).await;
        self.judge().await;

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

    async fn take(&mut self, step: Step) {
        match step {
            Step::ActOnMinority => self.act_on_minority().await,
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
