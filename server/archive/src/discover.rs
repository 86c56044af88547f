//! Finds every archive and every plain backup below a folder.

use futures::{StreamExt as _, stream};
use jiff::Timestamp;

use crate::Error;
use crate::bucket::Bucket;
use crate::catalogue::{Catalogue, Depth};
use crate::layout::{ARCHIVE_DOCUMENT, Name};
use crate::report::{Listing, PlainBackup, Summary};

const FOLDERS_MAX: usize = 20_000;
const CONCURRENT_LISTS: usize = 16;
/// Ballast's own backups, and those of other tools that a restore unpacks.
const BACKUP_ENDINGS: [&str; 6] = [
    ".db",
    ".db.zst",
    ".db.zst.age",
    ".db.age",
    ".db.gz",
    ".snap",
];

/// An archive that cannot be read is listed with the reason.
pub async fn discover(bucket: &Bucket, now: Timestamp) -> Result<Listing, Error> {
    let (found, mut archives) = (search(bucket).await?, Vec::new());
    for folder in found.archives {
        let bucket = bucket.folder(&folder);
        archives.push(match Catalogue::load(&bucket, Depth::Whole).await {
            Ok(catalogue) => catalogue.summary(now),
            Err(error @ Error::Newer { .. }) => Summary {
                uri: bucket.uri(""),
                problems: vec![error.to_string()],
                ..Summary::default()
            },
            Err(error) => return Err(error),
        });
    }
    Ok(Listing {
        archives,
        backups: found.backups,
        unreadable: found.unreadable,
    })
}

/// Loads the archive in exactly this folder. If there is none, names those below it.
pub async fn load_existing(bucket: &Bucket) -> Result<Catalogue, Error> {
    let catalogue = Catalogue::load(bucket, Depth::Whole).await?;
    if catalogue.store.is_some() || !catalogue.timelines.is_empty() {
        return Ok(catalogue);
    }
    let mut text = format!("{} holds no archive", catalogue.uri);
    // The search only improves the message.
    let found = search(bucket).await.unwrap_or_default();
    for folder in found.archives.iter().take(10) {
        text += &format!("\nThere is one in {}", bucket.folder(folder).uri(""));
    }
    if let Some(newest) = found.backups.iter().max_by_key(|backup| backup.time) {
        text += &format!("\nIt holds snapshot files; the newest is {}", newest.uri);
    }
    Err(Error::Refused(text))
}

#[derive(Default)]
struct Found {
    /// Their folders.
    archives: Vec<String>,
    backups: Vec<PlainBackup>,
    /// Why a folder was left out.
    unreadable: Vec<String>,
}

async fn search(bucket: &Bucket) -> Result<Found, Error> {
    let (mut archives, mut backups, mut unreadable) = (Vec::new(), Vec::new(), Vec::new());
    let (mut level, mut seen) = (vec![String::new()], 0);
    while !level.is_empty() {
        seen += level.len();
        if seen > FOLDERS_MAX {
            let uri = bucket.uri("");
            let why = format!("{uri} has more than {FOLDERS_MAX} folders: name one of them");
            return Err(Error::Refused(why));
        }
        let lists = stream::iter(std::mem::take(&mut level))
            .map(|folder| async move { (bucket.children(&folder).await, folder) });
        let mut lists = lists.buffered(CONCURRENT_LISTS);
        while let Some((children, folder)) = lists.next().await {
            let (names, objects) = match children {
                // Such as `lost+found`.
                Err(error) if error.is_refusal() && !folder.is_empty() => {
                    unreadable.push(error.to_string());
                    continue;
                }
                children => children?,
            };
            let (timelines, others): (Vec<_>, Vec<_>) =
                names.iter().partition(|name| name.parse::<Name>().is_ok());
            let within = |name: &str| format!("{folder}/{name}").trim_matches('/').to_owned();
            level.extend(others.into_iter().map(|name| within(name)));
            let document = within(ARCHIVE_DOCUMENT);
            if !timelines.is_empty() || objects.iter().any(|object| object.key == document) {
                archives.push(folder);
            }
            let files = objects.into_iter();
            let files =
                files.filter(|file| BACKUP_ENDINGS.iter().any(|end| file.key.ends_with(end)));
            backups.extend(files.map(|file| PlainBackup {
                uri: bucket.uri(&file.key),
                time: file.modified,
                bytes: file.bytes,
            }));
        }
    }
    archives.sort();
    backups.sort_by(|one, other| one.uri.cmp(&other.uri));
    Ok(Found {
        archives,
        backups,
        unreadable,
    })
}
