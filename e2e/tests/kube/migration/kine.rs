//! Imports a SQLite file with each kind of row that kine writes.

use anyhow::Result;
use ballast_e2e::checks::crash_rounds::hash;
use rusqlite::Connection;
use rusqlite::config::DbConfig;

use super::support::{ctl, granted_ttl, import, import_fails, list};

/// kine has compacted to 6, and an insert failed at 8.
const ROWS: &str = "
    PRAGMA journal_mode = WAL;
    CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name, created, deleted,
        create_revision, prev_revision, lease, value, old_value);
    INSERT INTO kine VALUES
        (1, 'compact_rev_key', 1, 0, 0, 6, 0, '', NULL),
        (5, '/updated', 0, 0, 2, 2, 0, 'second', 'first'),
        (7, '/again', 1, 0, 0, 0, 0, 'old', NULL),
        (8, 'gap-8', 0, 1, 0, 0, 0, NULL, NULL),
        (9, '/updated', 0, 0, 2, 5, 0, 'third', 'second'),
        (10, '/again', 0, 1, 7, 7, 0, NULL, 'old'),
        (11, '/again', 1, 0, 0, 10, 0, 'new', NULL),
        (12, '/event', 1, 0, 0, 0, 3660, x'00ff', NULL),
        (13, 'compact_rev_key_apiserver', 1, 0, 0, 0, 0, '1|6', NULL);";

#[tokio::test(flavor = "multi_thread")]
async fn kines_rows_keep_their_revisions_also_if_they_are_only_in_the_wal_file() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("state.db");
    let kine = Connection::open(&file)?;
    kine.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    kine.execute_batch(ROWS)?;
    import_fails(&file, "stop kine or k3s first")?;
    drop(kine);

    let ours = import(&file).await?;
    assert!(folder.path().join("state.db-wal").metadata()?.len() > 0);
    let keys = list(&ours, "/").await?;
    let keys = keys
        .iter()
        .map(|kv| (&kv.value[..], kv.create_revision, kv.mod_revision, kv.lease));
    assert_eq!(
        keys.collect::<Vec<_>>(),
        [
            (&b"new"[..], 11, 11, 0),
            (b"\0\xff", 12, 12, 3660),
            (b"third", 2, 9, 0)
        ]
    );
    assert_eq!(granted_ttl(&ours, 3660).await?, 3660);
    let values = ctl(
        &ours,
        "--print-value-only",
        "get / --prefix --rev=8; get compact_rev_key",
    )?;
    assert_eq!(values, "old\nsecond\n6\n");
    let state = hash(&ours.client()?, 0).await?;
    assert_eq!((state.compact_revision, state.revision), (8, 13));

    // Clients have seen the revision of a last row that is gone.
    Connection::open(&file)?.execute_batch("DELETE FROM kine WHERE id = 13")?;
    let state = hash(&import(&file).await?.client()?, 0).await?;
    assert_eq!((state.compact_revision, state.revision), (13, 13));

    Connection::open(&file)?.execute_batch("UPDATE kine SET lease = 'x' WHERE id = 12")?;
    import_fails(&file, "row 12")?;
    Connection::open(&file)?.execute_batch("DROP TABLE kine")?;
    import_fails(&file, "not a database of kine")
}
