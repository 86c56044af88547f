//! Appends lines to a log file, and rotates it (`--enable-log-rotation`).
//!
//!     server.log                             the current file
//!     server-2026-11-30T05-40-00.000.log     a backup, rotated at that time
//!     server-2026-11-29T17-02-00.000.log.gz  a compressed backup
//!
//! Promises: a line is never split across files.
//!
//! etcd: lumberjack.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, SystemTime};

use flate2::Compression;
use flate2::write::GzEncoder;

use crate::runtime::clock;

const MEGABYTE: u64 = 1024 * 1024;
const GZIP: &str = "gz";
/// The timestamp in `server-2026-11-30T05-40-00.000.log`.
const BACKUP_TIME: &str = "%Y-%m-%dT%H-%M-%S%.3f";

/// `--log-rotation-config-json`, when rotation is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// 0 means 100.
    #[serde(rename = "maxsize")]
    max_megabytes: u64,
    /// 0 keeps backups of any age.
    #[serde(rename = "maxage")]
    max_days: u64,
    /// 0 keeps any number.
    #[serde(rename = "maxbackups")]
    max_backups: usize,
    /// Name backups in local time instead of UTC.
    localtime: bool,
    compress: bool,
}

impl Default for Rotation {
    fn default() -> Self {
        Self {
            max_megabytes: 100,
            max_days: 0,
            max_backups: 0,
            localtime: false,
            compress: false,
        }
    }
}

impl Rotation {
    pub fn parse(json: &str) -> Result<Self, String> {
        // Go matches field names case-insensitively.
        serde_json::from_str(&json.to_ascii_lowercase()).map_err(|error| {
            let what = match error.classify() {
                serde_json::error::Category::Data => "invalid log rotation config",
                _ => "improperly formatted log rotation config",
            };
            let example = r#"{"maxsize": 100, "maxage": 7}"#;
            format!("{what}: {error}; write numbers of MiB and days, such as {example}")
        })
    }

    fn max_bytes(&self) -> u64 {
        match self.max_megabytes {
            0 => 100 * MEGABYTE,
            some => some.saturating_mul(MEGABYTE),
        }
    }
}

/// A file of lines, rotated if that is configured.
#[derive(Debug)]
pub(crate) struct LogFile {
    path: PathBuf,
    mode: u32,
    file: File,
    bytes: u64,
    rotation: Option<Rotation>,
    housekeeper: Option<SyncSender<()>>,
}

impl LogFile {
    /// New files get `mode`. An existing file keeps its own.
    pub(crate) fn open(path: &Path, rotation: Option<Rotation>, mode: u32) -> io::Result<Self> {
        if rotation.is_some()
            && let Some(dir) = path.parent()
        {
            fs::create_dir_all(dir)?;
        }
        let file = append(path, mode)?;
        let bytes = file.metadata()?.len();
        let housekeeper = rotation.map(|rotation| start_housekeeper(path.to_owned(), rotation));
        Ok(Self {
            path: path.to_owned(),
            mode,
            file,
            bytes,
            rotation,
            housekeeper: housekeeper.transpose()?,
        })
    }

    pub(crate) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if let Some(rotation) = self.rotation
            && self.bytes > 0
            && self.bytes + line.len() as u64 > rotation.max_bytes()
        {
            self.rotate(rotation)?;
        }
        self.bytes += line.len() as u64;
        self.file.write_all(line)
    }

    fn rotate(&mut self, rotation: Rotation) -> io::Result<()> {
        let now = clock::wall();
        // If the file was deleted or moved away, there is nothing to keep: just start a new one.
        if let Err(error) = fs::rename(&self.path, backup_name(&self.path, now, rotation.localtime))
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        self.file = append(&self.path, self.mode)?;
        self.bytes = 0;
        if let Some(housekeeper) = &self.housekeeper {
            // A full channel means that a cleanup is already pending.
            let _ = housekeeper.try_send(());
        }
        Ok(())
    }
}

/// Starts the thread that cleans up backups, at once and after each rotation, so that logging never
/// waits for it.
fn start_housekeeper(path: PathBuf, rotation: Rotation) -> io::Result<SyncSender<()>> {
    let (sender, rotations) = sync_channel(1);
    let thread = std::thread::Builder::new().name("log-rotation".to_owned());
    thread.spawn(move || {
        for () in std::iter::once(()).chain(rotations) {
            if let Err(error) = clean_up(&path, rotation) {
                tracing::warn!(path = %path.display(), %error, "failed to remove or compress rotated logs");
            }
        }
    })?;
    Ok(sender)
}

/// Removes surplus and expired backups, and compresses the rest if that is enabled.
fn clean_up(log: &Path, rotation: Rotation) -> io::Result<()> {
    let is_compressed = |path: &Path| {
        path.extension() != log.extension() && path.extension() == Some(GZIP.as_ref())
    };
    let now = clock::wall();
    let age_max = Duration::from_secs(rotation.max_days.saturating_mul(24 * 3600));
    let mut backups = backups(log)?;
    // Newest first: the names sort by time.
    backups.sort_unstable_by(|a, b| b.cmp(a));
    let mut kept = Vec::new();
    for path in backups {
        let age = now.duration_since(fs::metadata(&path)?.modified()?);
        let is_old = rotation.max_days > 0 && age.is_ok_and(|age| age > age_max);
        let is_surplus = rotation.max_backups > 0 && kept.len() >= rotation.max_backups;
        let is_unfinished = is_compressed(&path) && path.with_extension("").exists();
        if is_old || is_surplus || is_unfinished {
            fs::remove_file(path)?;
        } else {
            kept.push(path);
        }
    }
    kept.retain(|path| rotation.compress && !is_compressed(path));
    kept.iter().try_for_each(|path| compress(path))
}

/// Replaces the file with `NAME.gz`, keeping its modification time and permissions.
fn compress(path: &Path) -> io::Result<()> {
    let mut plain = File::open(path)?;
    let metadata = plain.metadata()?;
    let packed = append(&path.with_added_extension(GZIP), 0o600)?;
    packed.set_len(0)?;
    packed.set_permissions(metadata.permissions())?;
    let mut encoder = GzEncoder::new(packed, Compression::default());
    io::copy(&mut plain, &mut encoder)?;
    let packed = encoder.finish()?;
    packed.set_modified(metadata.modified()?)?;
    packed.sync_all()?;
    fs::remove_file(path)
}

fn append(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(mode)
        .open(path)
}

/// The parts of a backup's name before and after the timestamp.
fn stem_and_extension(path: &Path) -> (String, String) {
    let part = |part: Option<&std::ffi::OsStr>| {
        part.map_or_default(|text| text.to_string_lossy().into_owned())
    };
    let extension = match path.extension() {
        Some(extension) => format!(".{}", extension.to_string_lossy()),
        None => String::new(),
    };
    (part(path.file_stem()), extension)
}

fn backup_name(path: &Path, now: SystemTime, localtime: bool) -> PathBuf {
    let now = jiff::Timestamp::try_from(now).unwrap_or_default();
    let zone = if localtime {
        jiff::tz::TimeZone::system()
    } else {
        jiff::tz::TimeZone::UTC
    };
    let (stem, extension) = stem_and_extension(path);
    let time = now
        .to_zoned_datetime(zone)
        .strftime(BACKUP_TIME)
        .to_string();
    path.with_file_name(format!("{stem}-{time}{extension}"))
}

/// Lists the backups of the log file `path`.
fn backups(path: &Path) -> io::Result<Vec<PathBuf>> {
    let (stem, extension) = stem_and_extension(path);
    let dir = match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_backup = name
            .strip_prefix(&format!("{stem}-"))
            .and_then(|rest| {
                rest.strip_suffix(&format!("{extension}.{GZIP}"))
                    .or(rest.strip_suffix(&extension))
            })
            .is_some_and(is_backup_time);
        if is_backup {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// Whether `text` has the form of [`BACKUP_TIME`]. This keeps unrelated files from being removed.
fn is_backup_time(text: &str) -> bool {
    let time = jiff::civil::DateTime::strptime(BACKUP_TIME, text);
    time.is_ok_and(|time| time.strftime(BACKUP_TIME).to_string() == text)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn wait_until(is_done: impl Fn() -> bool) {
        for _ in 0..6000 {
            if is_done() {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("the backups were not cleaned up");
    }

    #[test]
    fn backups_are_compressed_even_after_an_interruption() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("server.log");
        for (name, content) in [
            ("server-2020-01-01T00-00-00.000.log.gz", "one too many"),
            ("server-2020-01-02T00-00-00.000.log", "earlier"),
            ("server-2020-01-02T00-00-00.000.log.gz", "half"),
            ("server.log", "later"),
        ] {
            fs::write(dir.path().join(name), content).unwrap();
        }
        let rotation = Rotation::parse(r#"{"maxSize": 1, "MaxBackups": 2, "compress": true}"#);
        let mut log = LogFile::open(&path, rotation.ok(), 0o600).unwrap();
        log.write(&vec![b'x'; 1 << 20]).unwrap();
        let unpack = |path| io::read_to_string(flate2::read::GzDecoder::new(File::open(path)?));
        wait_until(|| {
            let mut files = backups(&path).unwrap();
            files.sort();
            let texts: io::Result<Vec<_>> = files.into_iter().map(unpack).collect();
            texts.is_ok_and(|texts| texts == ["earlier", "later"])
        });
    }

    #[test]
    fn rotation_recreates_a_file_that_was_deleted_with_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("server.log");
        let rotation = Rotation::parse(r#"{"maxsize": 1}"#).unwrap();
        let mut log = LogFile::open(&path, Some(rotation), 0o600).unwrap();
        log.write(&vec![b'x'; 1 << 20]).unwrap();
        fs::remove_file(&path).unwrap();
        log.write(b"line\n").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_to_string(path).unwrap(), "line\n");
    }

    #[test]
    fn a_full_file_is_rotated_and_the_oldest_backup_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/server.log");
        let rotation = Rotation {
            max_megabytes: 1,
            max_backups: 2,
            ..Rotation::default()
        };
        let mut log = LogFile::open(&path, Some(rotation), 0o600).unwrap();
        // An unrelated file must survive.
        let other = dir.path().join("deep/server-notes.log");
        fs::write(&other, "mine").unwrap();
        let line = vec![b'x'; 300 * 1024];
        for _ in 0..13 {
            log.write(&line).unwrap();
            // Two rotations in the same millisecond would get the same name.
            std::thread::sleep(Duration::from_millis(2));
        }
        wait_until(|| backups(&path).unwrap().len() == 2);
        assert_eq!(fs::metadata(&path).unwrap().len(), 300 * 1024);
        for backup in backups(&path).unwrap() {
            assert_eq!(fs::metadata(backup).unwrap().len(), 900 * 1024);
        }
        assert!(other.exists());
    }

    #[test]
    fn the_rotation_is_read_as_etcd_reads_it() {
        let default = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;
        assert_eq!(Rotation::parse(default), Ok(Rotation::default()));
        assert_eq!(Rotation::parse("{}"), Ok(Rotation::default()));
        for (json, why) in [
            ("{", "improperly formatted log rotation config: "),
            (r#"{"maxsize": "1"}"#, "invalid log rotation config: "),
        ] {
            let error = Rotation::parse(json).unwrap_err();
            assert!(error.starts_with(why), "{json}: {error}");
        }
    }
}
