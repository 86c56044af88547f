//! The course of a history: a founding, mistakes on a minority, and one disaster for all members.

use ballast_testkit::deployment::Deployment;
use rand::seq::{IndexedRandom, SliceRandom};

use super::world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    RestoreMajorityInPlace,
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

        // This step needs the founders' IDs and addresses, so it comes first.
        if matches!(self.seed % 8, 5..) {
            steps.insert(0, Step::RestoreMajorityInPlace);
        }
        // Another database under the same log is damage, for which etcd's checks stop all writes.
        if steps.contains(&Step::SwapDatabase) {
            self.deployment = Deployment::Defaults;
        }

        let earlier = std::env::var_os("BALLAST_ADMIN_EARLIER");
        match earlier.filter(|_| matches!(self.seed % 8, 4..=6)) {
            Some(program) => self.found_and_upgrade(&program.into()).await,
            None => self.found().await,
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

    async fn take(&mut self, step: Step) {
        match step {
            Step::ActOnMinority => self.act_on_minority().await,
            Step::RestoreMajorityInPlace => self.restore_majority_in_place().await,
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
