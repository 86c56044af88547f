//! Notices a data directory that misses its data by one level, for the server and for the tools.
//!
//!     --data-dir=DIR/default    and DIR holds a store
//!     --data-dir=DIR            and DIR/default holds a store
//!
//! Names and peer URLs are not compared. A mirror's copy has neither, and a server that has data
//! needs neither in its flags.
//!
//! Promises: directories side by side do not affect each other. A store whose server runs is
//! another member, and is no obstacle.

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use ballast_storage::wal::foreign;

use super::data_dir::{DataDirError, EXCHANGED, MIRRORING, RESTORING, check_access};

/// Refuses to found a store in `dir`, if the folder around it or a folder in it holds one. A
/// directory that has a folder `member` has been chosen on purpose, and passes.
pub(crate) fn check_before_founding(dir: &Path) -> Result<(), DataDirError> {
    if dir.join("member").exists() {
        return Ok(());
    }

    let absolute = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let around = absolute.parent().map(Path::to_owned);
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut nested = around.into_iter().chain(entries.map(|entry| entry.path()));

    match nested.find(|other: &PathBuf| holds_idle_store(other)) {
        Some(store) => Err(DataDirError::NestedStore {
            path: dir.to_owned(),
            store,
        }),
        None => Ok(()),
    }
}

/// Fails if a tool may not read `dir`, or if the data lies one level away from it. A tool only
/// names those directories, because it could pick the wrong one.
pub(crate) fn check_before_reading(dir: &Path) -> Result<(), DataDirError> {
    check_access(dir)?;
    if is_data_dir(dir) {
        return Ok(());
    }

    let around = std::path::absolute(dir)
        .ok()
        .and_then(|dir| dir.parent().map(Path::to_owned));
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let nearby = around.into_iter().chain(entries.map(|entry| entry.path()));
    let mut stores: Vec<_> = nearby
        .filter(|other| is_data_dir(other))
        .map(|store| store.display().to_string())
        .collect();
    if stores.is_empty() {
        return Ok(());
    }

    stores.sort();
    Err(DataDirError::MissedStore {
        path: dir.to_owned(),
        stores: stores.join(" or "),
    })
}

fn is_data_dir(dir: &Path) -> bool {
    let folders = ["member", MIRRORING, RESTORING, EXCHANGED];
    folders.iter().any(|name| dir.join(name).is_dir())
}

/// Whether `dir` is a data directory of Ballast or etcd, finished or not, on which no server runs.
fn holds_idle_store(dir: &Path) -> bool {
    let unfinished = [MIRRORING, RESTORING, EXCHANGED];
    if unfinished.iter().any(|name| dir.join(name).is_dir()) {
        return true;
    }

    let member = dir.join("member");
    if foreign::has_own_database(&member) {
        !is_locked(&member.join("lock"))
    } else if foreign::has_etcd_files(&member) {
        !is_locked(&member.join("snap/db"))
    } else {
        // Another user, such as root, may have made the store.
        let listed = fs::read_dir(&member);
        member.is_dir() && listed.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    }
}

fn is_locked(path: &Path) -> bool {
    File::open(path)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::data_dir::DataDir;

    fn make_member(dir: &Path) -> DataDir {
        let opened = DataDir::open(dir, None).unwrap();
        fs::create_dir(&opened.db).unwrap();
        fs::write(opened.db.join("CURRENT"), "").unwrap();
        opened
    }

    #[test]
    fn no_store_is_founded_directly_inside_or_around_a_stopped_member_or_a_mirror() {
        let makers: [fn(&Path); 2] = [
            |dir| drop(make_member(dir)),
            |dir| fs::create_dir_all(dir.join(MIRRORING)).unwrap(),
        ];
        for make in makers {
            let top = tempfile::tempdir().unwrap();
            let store = top.path().join("store");
            make(&store);

            for dir in [top.path(), &store.join("default"), &store.join("member")] {
                let refusal = check_before_founding(dir).unwrap_err().to_string();
                let remedy = format!("--data-dir={}", store.display());
                assert!(refusal.contains(&remedy), "{refusal}");
            }
        }
    }

    #[test]
    fn a_store_is_founded_beside_another_or_inside_a_running_one_or_on_purpose() {
        let top = tempfile::tempdir().unwrap();
        let inside = top.path().join("member/inside");
        let running = make_member(&top.path().join("member"));
        check_before_founding(&inside).unwrap();

        drop(running);
        check_before_founding(&top.path().join("beside")).unwrap();

        fs::create_dir_all(inside.join("member")).unwrap();
        check_before_founding(&inside).unwrap();
    }
}
