//! Tracks which database in the directory is live, and replaces it atomically.
//!
//!     db/CURRENT            names the live database; from format 3 on, after a line "format 3"
//!     db/000001.redb        the live database, a file or directory; the extension is the engine
//!     db/000002.sled.new    a database being built by the first open or a defragmentation
//!     db/000001.index       optional; speeds up an open (index_file/)
//!     db/UNSYNCED           marks a failed write (unsynced.rs)
//!
//! To publish a database, complete and sync it, then replace CURRENT (write a temporary file, sync,
//! rename, sync the directory). That is the commit point. Only then is the `.new` suffix dropped.
//! An open therefore recovers as follows:
//!
//!     CURRENT names X, X.new exists  -> published but not renamed: rename it
//!     any other `.new`               -> crash before publishing: remove it
//!     another database               -> crash before the predecessor was removed: remove it
//!     an index of another database   -> crash before publishing: remove it
//!     a database but no CURRENT      -> CURRENT was deleted: refuse, never start empty
//!
//! An open engine keeps working when its database is renamed or removed: it uses only its open file
//! descriptors. Its errors take the name from [`present_path`].
//!
//! etcd: one file, replaced by a rename at the end of a defragmentation
//! (server/storage/backend/backend.go).

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::EngineKind;
use crate::error::StorageError;
use crate::files;
use crate::schema::{FIRST_FORMAT, FORMAT_VERSION};

pub(crate) const CURRENT: &str = "CURRENT";
const CURRENT_TMP: &str = "CURRENT.new";
/// The suffix of a database that is not published yet.
pub const UNPUBLISHED: &str = ".new";

/// The extension of a database's index file.
const INDEX: &str = "index";

/// A database's engine and number. Numbers keep increasing when the engine changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Name {
    pub kind: EngineKind,
    pub id: u64,
}

impl Name {
    /// The name of a directory's first database.
    pub const fn first(kind: EngineKind) -> Self {
        Self { kind, id: 1 }
    }

    /// The name of this database's successor.
    #[must_use]
    pub const fn next(self, kind: EngineKind) -> Self {
        Self {
            kind,
            id: self.id + 1,
        }
    }

    fn parse(name: &str) -> Option<Self> {
        let (digits, extension) = name.split_once('.')?;
        let parsed = Self {
            kind: EngineKind::named(extension)?,
            id: digits.parse().ok()?,
        };
        (parsed.to_string() == name).then_some(parsed)
    }

    /// The database's path once it is published.
    pub fn path(self, dir: &Path) -> PathBuf {
        dir.join(self.to_string())
    }

    /// The database's path while it is being built.
    pub fn unpublished_path(self, dir: &Path) -> PathBuf {
        dir.join(self.unpublished())
    }

    fn unpublished(self) -> String {
        format!("{self}{UNPUBLISHED}")
    }
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:06}.{}", self.id, self.kind.extension())
    }
}

/// The result of [`recover`].
#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    /// The live database.
    Database(Name),
    /// Nothing was ever published here.
    Nothing,
}

/// Parses the contents of CURRENT. Refuses a format newer than this release.
fn parse_current(text: &str, current: &Path) -> Result<Name, StorageError> {
    // An administrator may have written the file by hand.
    let text = text.trim_start_matches('\u{feff}').trim();
    let with_format = text.strip_prefix("format ").and_then(|rest| {
        let (format, name) = rest.split_once('\n')?;
        Some((format.trim().parse().ok()?, name))
    });
    let (format, name) = with_format.unwrap_or((FIRST_FORMAT, text));
    if format > FORMAT_VERSION {
        return Err(StorageError::newer(current, &format!("format {format}")));
    }
    Name::parse(name).ok_or_else(|| StorageError::Refused {
        path: current.to_owned(),
        why: format!("it names {name:?}, which is not a database of a known engine: a newer release wrote it, or it is damaged"),
    })
}

/// Finds the live database and cleans up after a crash.
pub fn recover(dir: &Path) -> Result<Found, StorageError> {
    let current = dir.join(CURRENT);
    let named = match fs::read_to_string(&current) {
        Ok(text) => Some(parse_current(&text, &current)?),
        Err(e) if e.kind() == ErrorKind::NotFound => None,
        Err(e) => return Err(StorageError::io("read", &current, e)),
    };
    let Some(name) = named else {
        for file in names(dir)? {
            if file.ends_with(UNPUBLISHED) || is_index(&file) {
                remove(&dir.join(&file))?;
            } else if is_database(&file) {
                return Err(StorageError::Refused {
                    path: dir.to_owned(),
                    why: format!(
                        "it holds {file} but no {CURRENT}; if {file} is the database, write its name into {CURRENT}"
                    ),
                });
            }
        }
        return Ok(Found::Nothing);
    };
    let named = name.to_string();
    if name.unpublished_path(dir).exists() {
        Published::new(dir, name)?.finish()?;
    }
    if !name.path(dir).exists() {
        return Err(StorageError::Refused {
            path: dir.to_owned(),
            why: format!(
                "{CURRENT} names {name}, which does not exist; restore the directory or the member"
            ),
        });
    }
    let index = index_path(Path::new(&named));
    for file in names(dir)? {
        let is_leftover = if is_index(&file) {
            Path::new(&file) != index
        } else {
            file != named && (file.ends_with(UNPUBLISHED) || is_database(&file))
        };
        if is_leftover {
            tracing::info!(
                file,
                "removing leftover of an interrupted database replacement"
            );
            remove(&dir.join(&file))?;
        }
    }
    Ok(Found::Database(name))
}

/// Returns the live database's engine and path without changing the directory.
pub fn find(dir: &Path) -> Result<(EngineKind, PathBuf), StorageError> {
    let current = dir.join(CURRENT);
    let refused = |why: String| StorageError::Refused {
        path: current.clone(),
        why,
    };
    let text = fs::read_to_string(&current).map_err(|e| StorageError::io("read", &current, e))?;
    let name = parse_current(&text, &current)?;
    // The unpublished path exists after a crash between the two steps of publishing.
    let path = [name.unpublished_path(dir), name.path(dir)]
        .into_iter()
        .find(|path| path.exists())
        .ok_or_else(|| refused(format!("it names {name}, which does not exist")))?;
    Ok((name.kind, path))
}

/// Points CURRENT at a database that is complete and synced at its unpublished path. On error the
/// old database stays live.
pub fn publish(dir: &Path, name: Name) -> Result<Published<'_>, StorageError> {
    let tmp = dir.join(CURRENT_TMP);
    let current = dir.join(CURRENT);
    let published = Published::new(dir, name)?;
    published.sync()?; // the new database's name must be durable before CURRENT refers to it
    let mut file = File::create(&tmp).map_err(|e| StorageError::io("create", &tmp, e))?;
    let text = match name.kind.format() {
        FIRST_FORMAT => format!("{name}\n"),
        format => format!("format {format}\n{name}\n"),
    };
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .map_err(|e| StorageError::io("write", &tmp, e))?;
    fs::rename(&tmp, &current).map_err(|e| StorageError::io("rename", &current, e))?;
    Ok(published)
}

/// A database that CURRENT names, but not yet durably: a power cut may restore the old name.
#[must_use = "until it is finished, either database may be the live one after a power cut"]
#[derive(Debug)]
pub struct Published<'a> {
    dir: &'a Path,
    /// The directory. It is opened before CURRENT is replaced, so that running out of file
    /// descriptors fails while nothing has changed.
    opened: File,
    name: Name,
}

impl<'a> Published<'a> {
    fn new(dir: &'a Path, name: Name) -> Result<Self, StorageError> {
        let opened = File::open(dir).map_err(|e| StorageError::io("open", dir, e))?;
        Ok(Self { dir, opened, name })
    }

    /// Makes the switch durable. After an error a power cut could leave either database live, so
    /// neither may be removed or written; the next open completes the switch.
    pub fn finish(self) -> Result<(), StorageError> {
        self.sync()?;
        let path = self.name.path(self.dir);
        fs::rename(self.name.unpublished_path(self.dir), &path)
            .map_err(|e| StorageError::io("rename", &path, e))?;
        self.sync()
    }

    fn sync(&self) -> Result<(), StorageError> {
        let synced = self.opened.sync_all();
        synced.map_err(|e| StorageError::io("sync", self.dir, e))
    }
}

/// Removes a database, published or not, if it exists.
pub fn remove_database(dir: &Path, name: Name) -> Result<(), StorageError> {
    remove(&name.unpublished_path(dir))?;
    remove(&name.path(dir))
}

/// Removes a closed database and frees its blocks gradually. `pause` sleeps between steps, and
/// returns false to free the remainder at once.
pub fn remove_slowly(
    dir: &Path,
    name: Name,
    pause: impl FnMut(Duration) -> bool,
) -> Result<(), StorageError> {
    let path = name.path(dir);
    // A database that is a directory (sled) is removed in one step.
    let file = path
        .is_file()
        .then(|| File::options().write(true).open(&path));
    remove_database(dir, name)?;
    if let Some(Ok(file)) = file {
        files::free(&file, pause);
    }
    Ok(())
}

/// Where the database is now that was opened at `opened`: publishing renames it while it is open.
pub(super) fn present_path(opened: &Path) -> PathBuf {
    let name = opened.file_name().unwrap_or_default().to_string_lossy();
    match name.strip_suffix(UNPUBLISHED) {
        Some(published) if matches!(opened.try_exists(), Ok(false)) => {
            opened.with_file_name(published)
        }
        _ => opened.to_owned(),
    }
}

fn is_database(file: &str) -> bool {
    Path::new(file)
        .extension()
        .and_then(|extension| EngineKind::named(extension.to_str()?))
        .is_some()
}

/// The path of the index file that belongs to a database, published or not.
pub fn index_path(database: &Path) -> PathBuf {
    let mut path = database.to_owned();
    let name = database.file_name().unwrap_or_default().to_string_lossy();
    match name.strip_suffix(UNPUBLISHED) {
        Some(name) => {
            let index = Path::new(name).with_extension(INDEX);
            path.set_file_name(format!("{}{UNPUBLISHED}", index.display()));
        }
        None => {
            path.set_extension(INDEX);
        }
    }
    path
}

fn is_index(file: &str) -> bool {
    Path::new(file).extension().is_some_and(|e| e == INDEX)
}

fn names(dir: &Path) -> Result<Vec<String>, StorageError> {
    let fail = |e| StorageError::io("list", dir, e);
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(fail)? {
        names.push(
            entry
                .map_err(fail)?
                .file_name()
                .to_string_lossy()
                .into_owned(),
        );
    }
    Ok(names)
}

/// Removes a file or directory if it exists.
pub(crate) fn remove(path: &Path) -> Result<(), StorageError> {
    let removed = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match removed {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(StorageError::io("remove", path, e)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Creates a file for redb or a directory for sled.
    fn make(dir: &Path, name: &str) {
        let path = dir.join(name);
        if name.contains("sled") {
            fs::create_dir(&path).unwrap();
            fs::write(path.join("db"), b"x").unwrap();
        } else {
            fs::write(&path, b"x").unwrap();
        }
    }

    fn listed(dir: &Path) -> Vec<String> {
        let mut names = names(dir).unwrap();
        names.sort();
        names
    }

    /// Runs `test` for every combination of old and new engine.
    fn for_each_engine_pair(test: impl Fn(&dyn Fn(&str) -> String, [Name; 2])) {
        for first in EngineKind::ALL {
            for second in EngineKind::ALL {
                let names = [Name::first(first), Name::first(first).next(second)];
                test(
                    &|text| {
                        text.replace("ONE", &names[0].to_string())
                            .replace("TWO", &names[1].to_string())
                    },
                    names,
                );
            }
        }
    }

    #[test]
    fn a_crash_at_any_step_leaves_the_old_or_the_new_database_and_no_orphan() {
        for_each_engine_pair(|text, [one, two]| {
            // (files at the crash, contents of CURRENT, live database after recovery)
            let cases: [(&[&str], &str, Found); 7] = [
                (&["ONE.new"], "", Found::Nothing),
                (&["ONE.new"], "ONE\n", Found::Database(one)),
                (&["ONE", "TWO.new"], "ONE\n", Found::Database(one)),
                (
                    &["ONE", "TWO.new", "CURRENT.new"],
                    "TWO\n",
                    Found::Database(two),
                ),
                (&["ONE", "TWO"], "TWO\n", Found::Database(two)),
                (&["ONE.new", "000001.index"], "", Found::Nothing),
                (
                    &["ONE", "TWO.new", "000002.index", "000003.index.new"],
                    "ONE\n",
                    Found::Database(one),
                ),
            ];
            for (files, current, expected) in cases {
                let dir = tempfile::tempdir().unwrap();
                for file in files {
                    make(dir.path(), &text(file));
                }
                if !current.is_empty() {
                    fs::write(dir.path().join(CURRENT), text(current)).unwrap();
                }
                let found = recover(dir.path()).unwrap();
                assert_eq!(found, expected, "{files:?}");
                let left: Vec<String> = match found {
                    Found::Nothing => Vec::new(),
                    Found::Database(name) => vec![name.to_string(), CURRENT.to_owned()],
                };
                assert_eq!(listed(dir.path()), left, "{files:?}");
            }
        });
    }

    #[test]
    fn publishing_replaces_and_the_next_open_finds_it() {
        for_each_engine_pair(|_, names| {
            let dir = tempfile::tempdir().unwrap();
            for name in names {
                make(dir.path(), &name.unpublished());
                publish(dir.path(), name).unwrap().finish().unwrap();
                assert_eq!(recover(dir.path()).unwrap(), Found::Database(name));
            }
            assert_eq!(
                listed(dir.path()),
                [names[1].to_string(), CURRENT.to_owned()]
            );
        });
    }

    #[test]
    fn a_missing_or_invalid_current_is_refused() {
        for_each_engine_pair(|text, _| {
            for (files, current) in [
                (&["ONE"][..], ""),
                (&[][..], "ONE"),
                (&["ONE"][..], "TWO"),
                (&["ONE"][..], "../elsewhere"),
                (&["ONE"][..], "../ONE"),
                (&["ONE"][..], "000001.fjall"),
            ] {
                let dir = tempfile::tempdir().unwrap();
                for file in files {
                    make(dir.path(), &text(file));
                }
                if !current.is_empty() {
                    fs::write(dir.path().join(CURRENT), text(current)).unwrap();
                }
                let error = recover(dir.path()).unwrap_err();
                assert_matches!(error, StorageError::Refused { .. }, "{error}");
                assert!(
                    files
                        .iter()
                        .all(|file| dir.path().join(text(file)).exists())
                );
            }
        });
    }

    #[test]
    fn an_index_file_is_named_after_its_database() {
        let name = |database: &str| index_path(Path::new(database)).display().to_string();
        assert_eq!(name("db/000002.redb"), "db/000002.index");
        assert_eq!(name("db/000002.sled.new"), "db/000002.index.new");
    }
}
