//! Plays an administrator who wipes, copies, rolls back, restores and moves members, under writes.
//!
//! A history founds three or five real members, makes a few mistakes (`history.rs`), and repairs
//! each as the members advise (`advice.rs`). `oracle.rs` judges the cluster after every step. The
//! seed fixes the steps, but not their timing. `BALLAST_ADMIN_SEED` repeats one history.
//!
//! The simulation plays the same histories, from all files here but this one and `lab.rs`.
//! So those files reach members, tools and the network only through `lab`.

#![expect(clippy::print_stderr, reason = "a failed history tells its steps")]

mod advice;
mod checks;
mod history;
mod lab;
mod members;
mod minority;
mod oracle;
mod printed;
mod restores;
mod set_back;
mod world;

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::time::Duration;

use ballast_testkit::seed;
use ballast_testkit::wait::TIMEOUT;
use futures::{FutureExt, StreamExt};
use tempfile::TempDir;

use world::{IDLE_MACHINE, Machine, Pace, World};

/// Beside other tests, one sync may take longer than half a second.
const BUSY_MACHINE: Pace = Pace {
    election_timeouts: [1000, 1000, 1500],
    trouble_max: TIMEOUT,
    patience: TIMEOUT,
};
/// A history mostly waits, so several share a core.
const HISTORIES_PER_CORE: usize = 3;

/// Returns for how long answers differed or paused at the most. None if the history has failed.
async fn play(seed: u64, pace: Pace) -> Option<Duration> {
    let mut world = World::new(seed, pace);
    let outcome = AssertUnwindSafe(world.play()).catch_unwind().await;
    if outcome.is_err() || world.longest_trouble > pace.trouble_max {
        eprintln!("BALLAST_ADMIN_SEED={seed} has failed:\n{}", world.story());
        eprintln!("The whole logs are in {}.", save_logs(&world).display());
    } else if number("BALLAST_ADMIN_SEED").is_some() {
        eprintln!("{}", world.story());
    }
    outcome.ok().map(|()| world.longest_trouble)
}

/// Keeps the members' whole logs beyond the test, and returns their folder.
fn save_logs(world: &World) -> PathBuf {
    let folder = TempDir::with_prefix("ballast-history-").unwrap().keep();
    for Machine { server, .. } in &world.machines {
        let file = folder.join(format!("{}.log", server.config().name));
        std::fs::write(file, server.log()).unwrap();
    }
    folder
}

async fn play_all(seeds: Vec<u64>, at_once: usize, pace: Pace) {
    let seeds = number("BALLAST_ADMIN_SEED").map_or(seeds, |seed| vec![seed]);
    let runtime = tokio::runtime::Handle::current();
    // A history blocks while it runs a command, so each has a thread.
    let histories = futures::stream::iter(seeds).map(|seed| {
        let runtime = runtime.clone();
        tokio::task::spawn_blocking(move || (seed, runtime.block_on(play(seed, pace))))
    });
    let played = histories.buffer_unordered(at_once).map(Result::unwrap);
    let played: Vec<(u64, Option<Duration>)> = played.collect().await;

    let longest = played.iter().filter_map(|(_, took)| *took).max();
    eprintln!(
        "{} histories; answers differed or paused for at most {longest:?}",
        played.len()
    );
    let failed = played
        .iter()
        .filter(|(_, took)| took.is_none_or(|took| took > pace.trouble_max));
    assert_eq!(
        failed.collect::<Vec<_>>(),
        Vec::<&(u64, Option<Duration>)>::new()
    );
}

fn number(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_few_histories_give_one_answer_and_lose_nothing() {
    // The first three restore different backups, fill an added member from one, and set all disks
    // back. The judge of a planted bug asks for more.
    let count = number("BALLAST_ADMIN_HISTORIES").unwrap_or(3);
    play_all(seed::several(17..17 + count).collect(), 3, BUSY_MACHINE).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes long; `make administrator` runs it"]
async fn many_histories_give_one_answer_within_ten_seconds_and_lose_nothing() {
    let first = number("BALLAST_ADMIN_FIRST").unwrap_or_else(|| seed::or(0));
    let count = number("BALLAST_ADMIN_HISTORIES").unwrap_or(100);
    let at_once = HISTORIES_PER_CORE * std::thread::available_parallelism().unwrap().get();
    play_all((first..first + count).collect(), at_once, IDLE_MACHINE).await;
}
