//! Trips each of the log's assertions that stay in a release, and checks that nothing was lost.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::*;

const COMMITTED: LogPosition = LogPosition { term: 1, index: 5 };
const VOTE: WalVote = WalVote {
    term: 3,
    voted_for: Some(9),
    committed: true,
};

/// A log of eight entries, opened again so that it knows its state only from the disk.
fn reopened_log(dir: &Path) -> Arc<Wal> {
    let wal = Wal::open(options(dir)).unwrap();
    append(&wal, 1..=8, 10);
    wal.save_committed(COMMITTED);
    wait(|done| wal.save_vote(VOTE, done)).unwrap();
    drop(wal);
    Wal::open(options(dir)).unwrap()
}

fn assert_breaks(rule: &str, misuse: impl FnOnce(&Wal, Done)) {
    let dir = tempfile::tempdir().unwrap();
    let wal = reopened_log(dir.path());
    let before = (all(&wal), wal.vote());

    let panic = catch_unwind(AssertUnwindSafe(|| misuse(&wal, Box::new(drop)))).unwrap_err();
    let message = panic.downcast_ref::<String>().unwrap();
    assert!(
        message.starts_with(&format!("broken invariant: {rule}")),
        "{message}"
    );

    assert_eq!((all(&wal), wal.vote()), before);
    drop(wal);
    let wal = Wal::open(options(dir.path())).unwrap();
    assert_eq!((all(&wal), wal.vote()), before);
}

#[test]
fn a_gap_is_not_appended() {
    assert_breaks("a log has no gaps", |wal, done| {
        wal.append(vec![entry(9, 1, "x"), entry(11, 1, "x")], done);
    });
}

#[test]
fn a_vote_of_an_earlier_term_is_not_saved() {
    assert_breaks("the term never falls", |wal, done| {
        wal.save_vote(WalVote { term: 2, ..VOTE }, done);
    });
}

#[test]
fn a_committed_entry_is_not_cut() {
    assert_breaks("no committed entry is cut", |wal, done| {
        wal.truncate_after(COMMITTED.index - 1, done);
    });
}

#[test]
fn all_entries_after_the_committed_one_may_be_cut() {
    let dir = tempfile::tempdir().unwrap();
    let wal = reopened_log(dir.path());
    wait(|done| wal.truncate_after(COMMITTED.index, done)).unwrap();
    assert_eq!(wal.last(), COMMITTED);
}

#[test]
fn the_successors_of_abandoned_entries_do_not_count_as_committed() {
    let dir = tempfile::tempdir().unwrap();
    let wal = reopened_log(dir.path());
    wait(|done| wal.abandon_after(2, done)).unwrap();
    wait(|done| wal.append(vec![entry(3, 3, "x")], done)).unwrap();

    let copy = killed_copy(dir.path());
    let wal = Wal::open(options(copy.path())).unwrap();
    assert_eq!(wal.committed(), LogPosition { term: 1, index: 2 });
    wait(|done| wal.truncate_after(2, done)).unwrap();
}

#[test]
fn a_segment_with_a_needed_entry_is_not_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let small = WalOptions {
        segment_bytes: 4096,
        max_wals: 1,
        ..options(dir.path())
    };
    let wal = Wal::open(small).unwrap();
    append(&wal, 1..=8, 1000);
    let segments = segment::list(dir.path()).unwrap();

    // No caller can cause this, so the test says that the last entry is in the first segment.
    let mut state = wal.shared.state.lock();
    state.entries[7].place = state.entries[0].place;
    drop(state);
    wal.purge(LogPosition { term: 1, index: 7 }, Box::new(drop));

    let error = wal.close().unwrap_err();
    assert!(error.to_string().contains("panicked"), "{error}");
    assert!(segments.iter().all(|(_, path)| path.exists()));
}
