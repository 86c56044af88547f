//! Moves seeded installations of real etcd into Ballast and back, as their administrator would.
//!
//!     story.rs --> site.rs, settings.rs --> administrator.rs, cutover.rs --> writers.rs
//!     is drawn     install it               move it, by the manual           judge the data
//!
//! Each run must end with exactly one store, which serves the old clients and holds every
//! acknowledged write and deletion. A refusal must come before any pause, and name a cause that the
//! story has planted. A seed fixes the story, but not its timing.
//!
//! `BALLAST_MOVE_SEEDS=7,30-40` picks the seeds, and `BALLAST_MOVE_JOBS` says how many run at a
//! time. `BALLAST_MOVE_UNREHEARSED=1` leaves out the flags that name the new server.

mod administrator;
mod clients;
mod cutover;
mod diary;
mod settings;
mod site;
mod store;
mod story;
mod writers;

use std::sync::Mutex;

use anyhow::{Context as _, Result};
use ballast_e2e::progress::say;
use ballast_e2e::{suites, wait};

use self::administrator::Ending;
use self::diary::Diary;
use self::site::{Programs, Site};
use self::story::Story;

/// The seeds of CI. A test below says what they must cover.
const SHORT_SEEDS: [u64; 4] = [21, 37, 61, 83];
const LONG_SEEDS: u64 = 100;
/// In a long run, at least this many stories must end with all their moves made.
const COMPLETED_MIN: usize = 70;
/// A run mostly waits, so this many fit on two cores.
const JOBS: usize = 5;

#[test]
fn every_run_ends_with_one_store_that_has_every_acknowledged_write() -> Result<()> {
    let picked = picked_seeds()?;
    let is_long = picked.is_none() && suites::is_long();
    let seeds = match picked {
        Some(seeds) => seeds,
        None if is_long => (1..=LONG_SEEDS).collect(),
        None => SHORT_SEEDS.to_vec(),
    };
    let mut stories: Vec<Story> = seeds.into_iter().map(Story::draw).collect();
    if std::env::var_os("BALLAST_MOVE_UNREHEARSED").is_some() {
        stories.iter_mut().for_each(Story::leave_out_rehearsals);
    }

    let Tally {
        completed,
        given_up,
        mut failed,
    } = play_all(&stories)?;
    failed.sort_unstable();
    say(&format!(
        "moves: {completed} completed, {given_up} given up, {} failed",
        failed.len()
    ));
    assert!(
        failed.is_empty(),
        "repeat these with BALLAST_MOVE_SEEDS: {failed:?}"
    );
    assert!(!is_long || completed >= COMPLETED_MIN, "too few completed");
    Ok(())
}

#[test]
fn the_seeds_of_ci_meet_a_weak_fence_and_an_old_log() {
    let stories = SHORT_SEEDS.map(Story::draw);
    assert!(stories.iter().any(Story::meets_weak_fence));
    assert!(stories.iter().any(Story::meets_old_log));
}

fn picked_seeds() -> Result<Option<Vec<u64>>> {
    let Ok(list) = std::env::var("BALLAST_MOVE_SEEDS") else {
        return Ok(None);
    };
    let number = |text: &str| {
        let parsed = text.trim().parse::<u64>();
        parsed.context("BALLAST_MOVE_SEEDS must be a list such as 7,30-40")
    };

    let mut seeds = Vec::new();
    for part in list.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        seeds.extend(number(first)?..=number(last)?);
    }
    Ok(Some(seeds))
}

#[derive(Default)]
struct Tally {
    completed: usize,
    given_up: usize,
    /// The seeds of the runs that have failed.
    failed: Vec<u64>,
}

fn play_all(stories: &[Story]) -> Result<Tally> {
    let programs = Programs::provide(stories.iter().map(|story| story.installation.release))?;
    let jobs = match std::env::var("BALLAST_MOVE_JOBS") {
        Ok(number) => number.parse().context("BALLAST_MOVE_JOBS")?,
        Err(_) => JOBS,
    };

    let queue = Mutex::new(stories.iter());
    let next_story = || queue.lock().expect("no holder panics").next();
    let tally = Mutex::new(Tally::default());
    let work = || {
        while let Some(story) = next_story() {
            let ending = play_and_report(story, &programs);
            let mut tally = tally.lock().expect("no holder panics");
            match ending {
                Some(Ending::Completed) => tally.completed += 1,
                Some(Ending::GivenUp) => tally.given_up += 1,
                None => tally.failed.push(story.seed),
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(work);
        }
    });
    Ok(tally.into_inner().expect("no holder panics"))
}

/// Prints a line for a run that passes. For one that fails, prints all that is known of it, and
/// returns None.
fn play_and_report(story: &Story, programs: &Programs) -> Option<Ending> {
    let seed = story.seed;
    let began = wait::now();
    let diary = Diary::new(seed).expect("a temporary folder can be made");

    match play(story, programs, &diary) {
        Ok(ending) => {
            let secs = began.elapsed().as_secs();
            say(&format!("seed {seed}: {ending:?} in {secs} s"));
            Some(ending)
        }
        Err(error) => {
            let text = diary.text();
            let logs = diary.keep_logs();
            say(&format!(
                "---- seed {seed}\n{story}\n{text}The logs are in {}.\n\
                 seed {seed}: FAILED: {error:#}",
                logs.display()
            ));
            None
        }
    }
}

fn play(story: &Story, programs: &Programs, diary: &Diary) -> Result<Ending> {
    let site = Site::new(&story.installation, programs, diary)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(Box::pin(administrator::play(story, &site)))
}
