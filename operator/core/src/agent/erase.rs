//! Lists and erases the folders that the stores of one name have left in a bucket.
//!
//! Promises: only objects with the names that Ballast gives them are deleted, and only from a
//! folder that has not changed since it was listed and found silent.
//!
//! Not here: whose folders they are, and who needs them, which `kubectl ballast erase` decides.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ballast_archive::bucket::{Bucket, Listed, Location, Settings};
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::documents::Lineage;
use ballast_archive::layout::{ARCHIVE_DOCUMENT, Object, RECORDS_FOLDER, Writer};
use ballast_archive::timeline::SILENCE_MAX;
use ballast_archive::{Error, clock, retention};
use clap::Args;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{AgentError, io_error};

/// How often a folder is listed while its archiver may still run.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct FolderArgs {
    /// The URL of the folder NAMESPACE/NAME, which has a folder for each StoreCluster's UID.
    #[arg(long)]
    url: Location,
    /// The section s3, gcs or azure of a StoreCluster, as JSON.
    #[arg(long)]
    bucket_settings: String,
    /// The directory with one file for each key of the bucket's Secrets.
    #[arg(long)]
    bucket_secrets: PathBuf,
}

/// What `agent leftovers` prints.
#[derive(Debug, Serialize, Deserialize)]
pub struct LeftFolders {
    /// The folder that was written last comes last.
    pub folders: Vec<LeftFolder>,
}

/// What Ballast has written into the folder of one StoreCluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeftFolder {
    /// The StoreCluster's UID, which is the folder's name.
    pub uid: String,
    /// Changes whenever an object is added or deleted.
    pub fingerprint: String,
    pub bytes: u64,
    pub written: Timestamp,
    /// The number of backup files.
    pub backups: usize,
    pub has_archive: bool,
    /// The clusters whose timelines the archive has.
    pub cluster_ids: BTreeSet<String>,
    /// The number of objects that somebody else has put there.
    pub strays: usize,
    /// Whether the folder changed while it was watched.
    pub is_being_written: bool,
}

/// What `agent erase` prints.
#[derive(Debug, Serialize, Deserialize)]
pub struct Erasure {
    /// The UIDs of the folders that are erased.
    pub erased: Vec<String>,
    /// Why the next folder is not. The folders after it were not tried.
    pub failure: Option<String>,
}

/// The part that an object plays in a folder. The parts are deleted in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    /// First, so that an interrupted erasure leaves no older point that passes for the newest.
    BaseDocument,
    ArchiveData,
    Backup,
    AccessCheck,
    /// Last, so that a repeated erasure still finds out whose archive it is.
    Description,
}

/// The objects in the folder of one StoreCluster.
struct Contents {
    /// Those that Ballast has written, by key.
    own: BTreeMap<String, (Part, Listed)>,
    strays: usize,
}

/// Prints the folders. Takes up to `SILENCE_MAX` longer if one of them was written recently.
pub(super) fn list(args: &FolderArgs) -> Result<(), AgentError> {
    args.print_result(async |bucket| {
        let (names, _) = bucket.children("").await?;
        let mut folders = Vec::new();
        for uid in names.iter().filter(|name| is_uid(name)) {
            folders.extend(inspect(&bucket.folder(uid), uid).await?);
        }

        folders.sort_by_key(|folder| folder.written);
        Ok(LeftFolders { folders })
    })
}

/// Erases the folders in their order, and prints the outcome. Each is given as `UID=FINGERPRINT`.
pub(super) fn erase(args: &FolderArgs, folders: &[String]) -> Result<(), AgentError> {
    args.print_result(async |bucket| {
        let (mut erased, mut failure) = (Vec::new(), None);
        for folder in folders {
            let listed = folder.split_once('=').filter(|(uid, _)| is_uid(uid));
            let mistake = || Error::Refused(format!("{folder} is not UID=FINGERPRINT"));
            let (uid, fingerprint) = listed.ok_or_else(mistake)?;

            if let Err(error) = erase_folder(&bucket.folder(uid), fingerprint).await {
                failure = Some(error.to_string());
                break;
            }
            erased.push(uid.to_owned());
        }
        Ok(Erasure { erased, failure })
    })
}

impl FolderArgs {
    /// Does the work on the folder, and prints its result as JSON.
    fn print_result<T: Serialize>(
        &self,
        work: impl AsyncFnOnce(&Bucket) -> Result<T, Error>,
    ) -> Result<(), AgentError> {
        let refuse = |why: String| AgentError::Object {
            what: "access",
            uri: self.url.to_string(),
            why,
        };
        let settings: Settings = serde_json::from_str(&self.bucket_settings)
            .map_err(|error| refuse(format!("--bucket-settings: {error}")))?;
        let bucket = Bucket::open(&self.url, Some(&settings), &self.bucket_secrets)?;

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| refuse(error.to_string()))?;
        let result = runtime.block_on(Box::pin(work(&bucket)))?;
        writeln!(io::stdout(), "{}", json!(result))
            .map_err(io_error("write", Path::new("/dev/stdout")))
    }
}

/// None if Ballast has written nothing there.
async fn inspect(folder: &Bucket, uid: &str) -> Result<Option<LeftFolder>, Error> {
    let contents = Contents::of(folder).await?;
    let objects = || contents.own.values();
    let Some(written) = objects().map(|(_, object)| object.modified).max() else {
        return Ok(None);
    };

    // An archiver that has no segment yet shows only by the times of its objects.
    let catalogue = Catalogue::load(&folder.folder("archive"), Depth::Newest(1)).await?;
    let now = clock::now();
    let timelines = catalogue.timelines.iter();
    let longest_silence = timelines.map(|timeline| timeline.advancing_for(now)).fold(
        SILENCE_MAX.saturating_sub(clock::between(written, now)),
        Ord::max,
    );
    let fingerprint = contents.fingerprint();
    let is_being_written = changes_within(folder, &fingerprint, longest_silence).await?;

    let cluster_ids = (catalogue.timelines.iter())
        .map(|timeline| &timeline.about.lineage)
        .filter(|lineage| **lineage != Lineage::unknown())
        .map(|lineage| lineage.cluster_id.clone());
    Ok(Some(LeftFolder {
        uid: uid.to_owned(),
        fingerprint,
        bytes: objects().map(|(_, object)| object.bytes).sum(),
        written,
        backups: objects().filter(|(part, _)| *part == Part::Backup).count(),
        has_archive: contents.own.keys().any(|key| key.starts_with("archive/")),
        cluster_ids: cluster_ids.collect(),
        strays: contents.strays,
        is_being_written,
    }))
}

async fn changes_within(folder: &Bucket, fingerprint: &str, time: Duration) -> Result<bool, Error> {
    let started = clock::monotonic();
    let mut is_over = time.is_zero();
    while !is_over {
        tokio::time::sleep(POLL_INTERVAL).await;

        // Only a listing that begins after the time is up covers all of it.
        is_over = started.elapsed() >= time;
        if Contents::of(folder).await?.fingerprint() != fingerprint {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn erase_folder(folder: &Bucket, fingerprint: &str) -> Result<(), Error> {
    let contents = Contents::of(folder).await?;
    if contents.fingerprint() != fingerprint {
        let uri = folder.uri("");
        let why = format!("{uri} has changed since it was listed, so it was left alone");
        return Err(Error::Refused(why));
    }

    let mut stages: BTreeMap<Part, Vec<retention::Group>> = BTreeMap::new();
    for (key, (part, _)) in contents.own {
        stages.entry(part).or_default().push(vec![key]);
    }
    for groups in stages.values() {
        if let Some(error) = retention::delete(folder, groups).await.failure {
            return Err(error.into());
        }
    }
    Ok(())
}

impl Contents {
    async fn of(folder: &Bucket) -> Result<Self, Error> {
        let (mut own, mut strays) = (BTreeMap::new(), 0);
        for object in folder.list("", None, Some).await? {
            if let Some(part) = Part::of(&object.key) {
                own.insert(object.key.clone(), (part, object));
            } else {
                strays += 1;
            }
        }
        Ok(Self { own, strays })
    }

    fn fingerprint(&self) -> String {
        let mut hash = Sha256::new();
        for key in self.own.keys() {
            hash.update(key);
        }
        hex::encode(&hash.finalize()[..8])
    }
}

impl Part {
    /// None for an object that Ballast would not have named so.
    fn of(key: &str) -> Option<Self> {
        let Some(key) = key.strip_prefix("archive/") else {
            return match key {
                "access-check" => Some(Self::AccessCheck),
                file => is_backup(file).then_some(Self::Backup),
            };
        };
        if key == ARCHIVE_DOCUMENT {
            return Some(Self::Description);
        }

        let (folder, file) = key.split_once('/')?;
        if folder == RECORDS_FOLDER {
            let (number, writer) = file.strip_suffix(".json")?.split_once('-')?;
            let is_record = number.parse::<u64>().is_ok() && writer.parse::<Writer>().is_ok();
            return is_record.then_some(Self::Description);
        }
        Some(match Object::parse(folder.parse().ok()?, key)? {
            Object::Timeline => Self::Description,
            Object::Base(_) => Self::BaseDocument,
            Object::BaseData { .. } | Object::Segment(_) | Object::Proof(_) => Self::ArchiveData,
        })
    }
}

/// Whether a file is named after a StoreBackup and the first eight characters of its UID.
fn is_backup(file: &str) -> bool {
    let endings = [".db", ".db.zst", ".db.zst.age"];
    let stem = endings.iter().find_map(|end| file.strip_suffix(end));
    let uid_start = stem.and_then(|stem| stem.rsplit_once('-'));
    !file.contains('/') && uid_start.is_some_and(|(_, start)| start.len() == 8 && is_hex(start))
}

/// Whether the text has the form of the UIDs that Kubernetes gives its objects.
pub fn is_uid(text: &str) -> bool {
    let groups = text.split('-');
    groups.clone().map(str::len).eq([8, 4, 4, 4, 12]) && groups.clone().all(is_hex)
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
