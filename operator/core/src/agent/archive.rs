//! Restores a point of an archive, or a stopped member's data, into a new directory, at most once.
//!
//! Promises: with `--if-exists` the store starts empty only if the bucket was read and holds
//! nothing. Any doubt is an error that names the candidates; no older point is taken instead.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ballast_archive::point::Point;
use ballast_archive::report::{Listing, Restored, Summary};
use clap::Args;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::restore::{MARK_FILE, write_durably};
use super::{AgentError, call, io_error, part_path, sync_dir};
use crate::clock;
use crate::crd::RestoredPoint;

/// The file in the data directory from which a repeated run reports the point.
const POINT_FILE: &str = "restored-point";
/// Longer than an archiver of an idle store stays silent.
const PATIENCE: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// By this much a backup may end after the last point of an archive that was current.
const BACKUP_SLACK_SECS: i64 = 120;
/// A termination message holds 4096 bytes.
const WARNINGS_BYTES_MAX: usize = 2000;
const CANDIDATES_MAX: usize = 5;
const USERS_WARNING: &str = "users, roles and passwords are those of that time: a user who was \
    deleted since is back, and so is a password that was changed. Only the users that spec.auth \
    manages follow the spec";

/// What the operator gives the archiver as `--note`. Later releases read it from the bucket.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ArchiveNote {
    /// The parts of the store's spec that fit any Kubernetes cluster.
    pub spec: Value,
    /// The cluster ID of the store from whose archive this one was restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<String>,
}

impl ArchiveNote {
    /// The notes of an archive, oldest first.
    pub fn all_of(archive: &Summary) -> impl Iterator<Item = Self> {
        let timelines = archive.timelines.iter();
        timelines.filter_map(|timeline| serde_json::from_str(timeline.note.as_ref()?).ok())
    }
}

#[derive(Debug, Args)]
pub struct ArchiveArgs {
    #[arg(long)]
    ballast: PathBuf,
    /// The URL of an archive, or of a folder with those of one store's name.
    #[arg(long)]
    from: String,
    /// `latest`, `revision:N` or a time.
    #[arg(long, default_value = "latest")]
    at: Point,
    #[arg(long)]
    timeline: Option<String>,
    /// `--from` is the data directory of a stopped member, on this claim.
    #[arg(long, conflicts_with_all = ["timeline", "if_exists"])]
    claim: Option<String>,
    /// Restore this archive instead, if it is newer than that member's log.
    #[arg(long, requires = "claim")]
    or_archive: Option<String>,
    /// A revision that clients have seen.
    #[arg(long)]
    above: Option<String>,
    /// Succeed if there is nothing to restore, or if the directory already holds a store.
    #[arg(long, conflicts_with = "timeline")]
    if_exists: bool,
    #[arg(long)]
    bucket_settings: Option<String>,
    #[arg(long)]
    bucket_secrets: Option<String>,
    #[arg(long)]
    identity: Option<String>,
    #[arg(long)]
    data_dir: PathBuf,
    /// Identifies this restore: an existing directory without this mark is refused.
    #[arg(long)]
    mark: String,
    /// Write the restored point to this file as JSON, or `null`.
    #[arg(long)]
    report: PathBuf,
    /// The member flags of `ballast restore`.
    #[arg(last = true)]
    flags: Vec<String>,
}

/// Restores, unless an earlier run did. Other data is not touched.
pub(super) fn run(args: &ArchiveArgs) -> Result<(), AgentError> {
    let data_dir = &args.data_dir;
    let empty = fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_none());
    let report = if empty || !data_dir.exists() {
        json!(args.choose_and_restore()?).to_string()
    } else if fs::read_to_string(data_dir.join(MARK_FILE)).is_ok_and(|mark| mark == args.mark) {
        let recorded = data_dir.join(POINT_FILE);
        fs::read_to_string(&recorded).map_err(io_error("read", &recorded))?
    } else if args.if_exists {
        Value::Null.to_string()
    } else {
        return Err(AgentError::NotEmpty(data_dir.clone()));
    };
    fs::write(&args.report, report).map_err(io_error("write", &args.report))
}

impl ArchiveArgs {
    fn choose_and_restore(&self) -> Result<Option<RestoredPoint>, AgentError> {
        if self.claim.is_some() {
            return self.restore(&self.from).map(Some);
        }
        let listing = self.settled_listing()?;
        let chosen = self.choose(&listing).map_err(AgentError::Snapshot)?;
        chosen.map(|archive| self.restore(&archive.uri)).transpose()
    }

    /// Lists until waiting can no longer change the choice. The archiver of a store that has just
    /// died looks alive for a while, and a recent time may not have been uploaded yet.
    fn settled_listing(&self) -> Result<Listing, AgentError> {
        let is_unsettled = |archive: &Summary| {
            let silence = Duration::from_secs(archive.advancing_for_seconds);
            let is_awaited = matches!(self.at, Point::Time(time)
                if archive.restorable_to < Some(time) && time.as_second() <= clock::now().0.as_second());
            !silence.is_zero() && silence <= PATIENCE && (self.if_exists || is_awaited)
        };
        let started = clock::monotonic();
        loop {
            let listing: Listing = self.ballast(&["archive", "list", &self.from])?;
            if !listing.archives.iter().any(is_unsettled) || started.elapsed() > PATIENCE {
                return Ok(listing);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The archive to restore, or None if the store starts empty.
    fn choose<'a>(&self, listing: &'a Listing) -> Result<Option<&'a Summary>, String> {
        if self.if_exists {
            return without_doubt(listing);
        }
        let all: Vec<&Summary> = listing.archives.iter().collect();
        let holders: Vec<&Summary> = all.iter().copied().filter(|a| self.is_in(a)).collect();
        match (&all[..], &holders[..]) {
            ([], _) => Err(format!("there is no archive in {}", self.from)),
            // If it lacks the point, `ballast restore` names the nearest one.
            ([only], _) | (_, [only]) => Ok(Some(only)),
            (_, []) => Err(format!(
                "no archive has the point {}: {}",
                self.at,
                names(&all)
            )),
            _ if self.at == Point::Latest => newest(&holders).map(Some),
            _ => Err(ambiguous(
                &format!("several archives have {}", self.at),
                &holders,
            )),
        }
    }

    /// Whether the archive has the wanted point.
    fn is_in(&self, archive: &Summary) -> bool {
        let timelines = archive.timelines.iter();
        timelines
            .filter(|timeline| self.timeline.iter().all(|name| *name == timeline.name))
            .flat_map(|timeline| &timeline.intervals)
            .any(|span| match self.at {
                Point::Latest => true,
                Point::Time(time) => (span.from..=span.to).contains(&time),
                Point::Revision(n) => (span.from_revision..=span.to_revision).contains(&n),
            })
    }

    /// The directory gets its final name only when it is complete and has its mark.
    fn restore(&self, from: &str) -> Result<RestoredPoint, AgentError> {
        let (data_dir, part) = (&self.data_dir, part_path(&self.data_dir));
        if part.exists() {
            fs::remove_dir_all(&part).map_err(io_error("remove", &part))?;
        }
        let (to, at) = (part.display().to_string(), self.at.to_string());
        let mut command = vec!["restore", "--from", from, "--at", &at];
        command.extend(["--data-dir", &to]);
        command.extend(self.timeline.iter().flat_map(|name| ["--timeline", name]));
        command.extend(self.or_archive.iter().flat_map(|url| ["--or-archive", url]));
        command.extend(self.above.iter().flat_map(|revision| ["--above", revision]));
        command.extend(self.identity.iter().flat_map(|file| ["--identity", file]));
        command.extend(self.flags.iter().map(String::as_str));
        let mut restored: Restored = self.ballast(&command)?;
        if restored.users > 0 {
            restored.warnings.push(USERS_WARNING.to_owned());
        }
        // Only an archive has timelines.
        let uri = match &self.claim {
            Some(claim) if restored.timeline.is_empty() => format!("pvc://{claim}"),
            _ => self.or_archive.as_deref().unwrap_or(from).to_owned(),
        };
        let point = RestoredPoint {
            uri,
            timeline: restored.timeline,
            cluster_id: restored.cluster_id,
            time: clock::at(restored.time.as_second()),
            revision: restored.revision,
            warnings: shortened(restored.warnings),
        };
        write_durably(&part, POINT_FILE, &json!(point).to_string())?;
        write_durably(&part, MARK_FILE, &self.mark)?;
        fs::rename(&part, data_dir).map_err(io_error("rename to", data_dir))?;
        sync_dir(data_dir.parent().unwrap_or(Path::new("/")))?;
        Ok(point)
    }

    /// Runs a command of the store's binary on the bucket, and reads its JSON.
    fn ballast<T: DeserializeOwned>(&self, words: &[&str]) -> Result<T, AgentError> {
        let mut command = [words, &["--json"]].concat();
        let (settings, secrets) = (self.bucket_settings.iter(), self.bucket_secrets.iter());
        command.extend(settings.flat_map(|json| ["--bucket-settings", json]));
        command.extend(secrets.flat_map(|folder| ["--bucket-secrets", folder]));
        serde_json::from_str(&call(&self.ballast, &command)?).map_err(|error| {
            let name = words.first().unwrap_or(&"");
            AgentError::Snapshot(format!(
                "cannot parse what `ballast {name}` printed: {error}"
            ))
        })
    }
}

/// The archive with a store's newest point, or None if the store has left nothing.
fn without_doubt(listing: &Listing) -> Result<Option<&Summary>, String> {
    let mut all = listing.archives.iter();
    if let Some(live) = all.find(|archive| archive.advancing_for_seconds > 0) {
        return Err(format!(
            "{} still advances, so another store of this name runs: stop that store first",
            live.uri
        ));
    }
    // A store wrote there, and may have been the last.
    if let Some(archive) = listing.archives.iter().find(|a| a.restorable_to.is_none()) {
        let why = archive
            .problems
            .first()
            .map_or("it has no point", |why| why);
        return Err(format!(
            "{} cannot be restored: {why}; move that folder away to do without it",
            archive.uri
        ));
    }
    let all: Vec<&Summary> = listing.archives.iter().collect();
    let chosen = (!all.is_empty()).then(|| newest(&all)).transpose()?;
    let end = chosen.and_then(|archive| archive.restorable_to);
    let backup = listing.backups.iter().max_by_key(|backup| backup.time);
    match backup {
        Some(backup)
            if end.is_none_or(|end| {
                backup.time.as_second() > end.as_second() + BACKUP_SLACK_SECS
            }) =>
        {
            Err(format!(
                "no archive is as new as the backup {} of {}: create the store with that key in \
                 bootstrap.restore, or without ifExists",
                backup.uri, backup.time
            ))
        }
        _ => Ok(chosen),
    }
}

/// The archive that continues all the others, directly or through one of them.
pub fn newest<'a>(archives: &[&'a Summary]) -> Result<&'a Summary, String> {
    let is_continued = |earlier: &Summary| archives.iter().any(|later| continues(later, earlier));
    let ends: Vec<&Summary> = (archives.iter().copied().filter(|a| !is_continued(a))).collect();
    match ends[..] {
        [only] => Ok(only),
        _ => Err(ambiguous("the archives hold unrelated histories", &ends)),
    }
}

/// Whether the store of `later` began after that of `earlier` had ended, and with its data: on its
/// volumes, or restored from its archive.
fn continues(later: &Summary, earlier: &Summary) -> bool {
    let was_there = |id: &String| earlier.timelines.iter().any(|t| t.cluster_id == *id);
    let has_its_data = later.timelines.iter().any(|t| was_there(&t.cluster_id))
        || ArchiveNote::all_of(later)
            .any(|note| note.restored_from.as_ref().is_some_and(was_there));
    has_its_data
        && earlier.restorable_to <= later.restorable_from
        && earlier.restorable_to < later.restorable_to
}

fn ambiguous(why: &str, candidates: &[&Summary]) -> String {
    format!(
        "{why}: {}; name one as bootstrap.restore.archive.folder, or move the others away",
        names(candidates)
    )
}

fn names(archives: &[&Summary]) -> String {
    let describe = |archive: &&Summary| match archive.restorable_from.zip(archive.restorable_to) {
        Some((from, to)) => format!("{} ({from} to {to})", archive.uri),
        None => format!("{} (no point)", archive.uri),
    };
    let mut sorted = archives.to_vec();
    sorted.sort_by_key(|archive| std::cmp::Reverse(archive.restorable_to));
    let mut names: Vec<String> = sorted.iter().take(CANDIDATES_MAX).map(describe).collect();
    if sorted.len() > CANDIDATES_MAX {
        names.push(format!("and {} older ones", sorted.len() - CANDIDATES_MAX));
    }
    names.join(", ")
}

/// Gives each warning an equal share of the room in a termination message.
fn shortened(mut warnings: Vec<String>) -> Vec<String> {
    let share = WARNINGS_BYTES_MAX / warnings.len().max(1);
    for warning in warnings.iter_mut().filter(|warning| warning.len() > share) {
        warning.truncate(warning.floor_char_boundary(share));
        warning.push_str("...");
    }
    warnings
}
