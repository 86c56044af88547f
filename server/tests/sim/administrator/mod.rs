//! Plays the administrator's histories on simulated members: wiped, copied and restored disks.
//!
//! The histories, the oracle and the reading of advice are the files of the test on real processes.
//! They reach members only through `lab`, which each of the two tests has of its own.

#[path = "../../cluster/administrator/advice.rs"]
mod advice;
#[path = "../../cluster/administrator/checks.rs"]
mod checks;
#[path = "../../cluster/administrator/history.rs"]
mod history;
#[path = "../../cluster/administrator/members.rs"]
mod members;
#[path = "../../cluster/administrator/minority.rs"]
mod minority;
#[path = "../../cluster/administrator/oracle.rs"]
mod oracle;
#[path = "../../cluster/administrator/printed.rs"]
mod printed;
#[path = "../../cluster/administrator/restores.rs"]
mod restores;
#[path = "../../cluster/administrator/set_back.rs"]
mod set_back;
#[path = "../../cluster/administrator/world.rs"]
mod world;

mod lab;
mod logs;
mod server;
mod stage;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt;
use parking_lot::Mutex;

use crate::run::{Counts, Outcome};
use world::{IDLE_MACHINE, World};

/// Call this once per process, on a thread whose randomness is seeded.
pub(crate) fn run(seed: u64) -> Outcome {
    let violations = record_panics();
    logs::start();
    let folder = stage::set_up(seed);

    let (members, lines) = stage::drive(async {
        let mut world = World::new(seed, IDLE_MACHINE);
        // The oracle fails by panicking, and the hook has recorded why.
        let _ = AssertUnwindSafe(world.play()).catch_unwind().await;

        let trouble = world.longest_trouble;
        if trouble > IDLE_MACHINE.trouble_max {
            let violation = format!("answers differed or paused for {trouble:?}");
            violations.lock().push(violation);
        }
        let logs = world.machines.iter().map(|machine| machine.server.log());
        let lines = logs.collect::<String>() + &world.story();
        (world.machines.len(), lines)
    });

    let crashes = stage::tear_down();
    let lines = lines.replace(folder.path().to_str().unwrap(), "");
    Outcome {
        seed,
        trace: lines.lines().map(str::to_owned).collect(),
        violations: std::mem::take(&mut violations.lock()),
        counts: Counts {
            members,
            crashes,
            ..Counts::default()
        },
    }
}

/// Counts each panic as a violation, also one that only ends a task of a member.
fn record_panics() -> Arc<Mutex<Vec<String>>> {
    let panics = Arc::<Mutex<Vec<String>>>::default();
    let (recorded, report) = (Arc::clone(&panics), std::panic::take_hook());
    std::panic::set_hook(Box::new(move |panic| {
        recorded.lock().push(panic.to_string());
        report(panic);
    }));
    panics
}
