//! Tests the revision at which a restored store starts.

use std::fs;

use ballast_operator::agent::revision_floor;
use ballast_operator::clock;

use super::{RESTORE, Sandbox};

/// More than `ballast restore` adds, so the agent computes the revision.
const LARGE_BUMP: i64 = 1 << 32;

fn floor() -> i64 {
    revision_floor(clock::now_micros())
}

/// Restores a snapshot whose last record and whose store had these revisions. Returns the new
/// store's revision and the agent's log.
fn restore(last_record: i64, revision: i64, bump: i64) -> (i64, String) {
    let sandbox = Sandbox::new(&format!(
        r#"case "$2" in
  status) echo '{{"revision":{last_record},"totalKey":7}}' ;;
  restore) mkdir "$5"; start=$(({revision} + ${{6#*=}})); printf $start > "$5/start"
    echo "restored 7 records at revision $start, 0 leases" ;;
esac"#
    ));
    let line = format!("{RESTORE} -- --bump-revision={bump} --mark-compacted");
    let output = sandbox.command(&line).output().unwrap();
    let log = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{log}");
    let start = fs::read_to_string(sandbox.path("data/start")).unwrap();
    (start.parse().unwrap(), log)
}

#[test]
fn each_restore_of_one_file_starts_at_the_clock_whatever_the_bump() {
    for bump in [LARGE_BUMP, LARGE_BUMP, i64::MAX / 2] {
        let before = floor();
        let (start, _) = restore(42, 42, bump);
        assert!((before..=floor()).contains(&start), "{start}");
    }
}

#[test]
fn the_backup_of_a_restored_store_also_starts_at_the_clock() {
    let (first, _) = restore(42, 42, LARGE_BUMP);
    // In the second case a compaction has removed the record that raised the revision.
    for last_record in [first, 42] {
        let before = floor();
        let (start, _) = restore(last_record, first, LARGE_BUMP);
        assert!((before..=floor()).contains(&start), "{start}");
    }
}

#[test]
fn a_snapshot_that_is_ahead_of_the_clock_is_bumped_with_a_warning() {
    let ahead = 2 * floor();
    for last_record in [ahead, 42] {
        let (start, log) = restore(last_record, ahead, LARGE_BUMP);
        assert_eq!(start, ahead + LARGE_BUMP);
        assert!(
            log.contains("exceeds the clock-based starting revision"),
            "{log}"
        );
    }
}

#[test]
fn the_store_chooses_the_revision_itself_under_the_default_bump() {
    let restored = serde_json::json!(ballast_archive::report::Restored::default());
    let sandbox = Sandbox::new(&format!(
        r#"case "$2" in
  --json) mkdir "$7"; echo "$@" > "$7/flags"; echo '{restored}' ;;
esac"#
    ));
    let flags = "--name=a --bump-revision=1000000000 --mark-compacted";
    let line = format!("{RESTORE} --above=7 -- {flags}");
    assert!(sandbox.command(&line).status().unwrap().success());
    let flags = fs::read_to_string(sandbox.path("data/flags")).unwrap();
    assert!(
        flags.starts_with("restore --json --above=7 --from "),
        "{flags}"
    );
    assert!(flags.ends_with("data.part --name=a\n"), "{flags}");
}
