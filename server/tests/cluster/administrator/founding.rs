//! Begins a history: with this build, or on the data of an earlier release.

use std::path::PathBuf;

use super::world::{MANY_WRITES, World};

impl World {
    pub(super) async fn found(&mut self) {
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

    pub(super) async fn found_and_upgrade(&mut self, earlier: &PathBuf) {
        let current = self.machines[0].server.program().clone();
        for machine in &mut self.machines {
            machine.server.set_program(earlier);
        }
        self.found().await;
        self.write_at(0, MANY_WRITES).await;

        self.note("upgrade from the earlier release");
        for index in self.shuffled() {
            self.machines[index].stop().await;
            self.machines[index].server.set_program(&current);
            self.start_either_way(index);
            self.judge().await;
        }
        self.assert_no_false_alarm();
    }
}
