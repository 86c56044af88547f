//! Loads what an archive holds from its listing and its documents.
//!
//! Promises: a damaged document costs only what it describes. Anything of a newer release fails the
//! whole load, so that nothing is written or deleted on a wrong picture.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use jiff::Timestamp;
use serde::de::DeserializeOwned;

use crate::bucket::{Bucket, Listed};
use crate::documents::{
    self, ArchiveDocument, BaseDocument, Lineage, ProofDocument, TimelineDocument,
};
use crate::layout::{self, ARCHIVE_DOCUMENT, Name, Object, SegmentName};
use crate::records::Records;
use crate::timeline::Timeline;
use crate::{Error, clock};

pub(crate) const CONCURRENT_READS: usize = 16;
/// The bases and proofs of about a day.
const SHORT_TIMELINE_OBJECTS: usize = 12;
/// More stray objects than this are not named one by one.
const STRAYS_MAX: usize = 10;
/// How long before a base a segment can have ended that the base still needs, as when the two came
/// from members whose clocks differ.
const OVERLAP: Duration = Duration::from_mins(2);
const HOUR: Duration = Duration::from_hours(1);

/// How much of each timeline to load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    Whole,
    /// This many of the newest bases, and what follows them.
    Newest(usize),
}

#[derive(Clone, Debug, Default)]
pub struct Catalogue {
    pub uri: String,
    /// None if `archive.json` is missing or damaged.
    pub store: Option<String>,
    /// By name, and so by clocks that may have been wrong.
    pub timelines: Vec<Timeline>,
    pub records: Records,
    /// Problems outside the timelines and the records.
    problems: Vec<String>,
}

impl Catalogue {
    /// A folder without an archive gives a catalogue without timelines.
    pub async fn load(bucket: &Bucket, depth: Depth) -> Result<Self, Error> {
        let mut catalogue = Self {
            uri: bucket.uri(""),
            ..Self::default()
        };

        let names = timeline_names(bucket).await?;
        match documents::read::<ArchiveDocument>(bucket, ARCHIVE_DOCUMENT).await {
            Ok(document) => catalogue.store = document.map(|document| document.store),
            Err(error @ Error::Damaged { .. }) => catalogue.problems.push(error.to_string()),
            Err(error) => return Err(error),
        }

        for name in names {
            let timeline = load_timeline(bucket, name, depth).await?;
            catalogue.timelines.extend(timeline);
        }

        // Last: a confirmation is written before the timeline that it concerns.
        catalogue.records = Records::load(bucket).await?;
        Ok(catalogue)
    }

    /// One sentence for each damaged, unreadable or stray object.
    pub fn problems(&self) -> Vec<String> {
        let damage = self.timelines.iter().flat_map(|timeline| &timeline.damage);
        let warnings = self
            .timelines
            .iter()
            .flat_map(|timeline| &timeline.warnings);
        let all = damage.map(|(_, problem)| problem).chain(&self.problems);
        let all = all.chain(&self.records.problems).chain(warnings);
        all.cloned().collect()
    }

    pub fn timeline(&self, name: Name) -> Option<&Timeline> {
        self.timelines
            .iter()
            .find(|timeline| timeline.name() == name)
    }

    /// Leaves out the bases and segments that have been deleted.
    pub fn forget(&mut self, keys: &BTreeSet<String>) {
        for timeline in &mut self.timelines {
            let name = timeline.name();
            let stays = |object: Object| !keys.contains(&object.key(name));
            timeline.bases.retain(|base| stays(Object::Base(base.name)));
            timeline
                .segments
                .retain(|segment| stays(Object::Segment(*segment)));
        }
    }
}

pub async fn timeline_names(bucket: &Bucket) -> Result<Vec<Name>, Error> {
    let (folders, _) = bucket.children("").await?;
    let mut names: Vec<Name> = folders
        .iter()
        .filter_map(|folder| folder.parse().ok())
        .collect();
    names.sort();
    Ok(names)
}

/// The segments that end between `since` and the hour of `until`, with one request for each hour.
pub async fn recent_segments(
    bucket: &Bucket,
    timeline: Name,
    since: Timestamp,
    until: Timestamp,
) -> Result<Vec<SegmentName>, Error> {
    let after = layout::log_key_at(timeline, since);
    let segment = move |listed: Listed| match Object::parse(timeline, &listed.key)? {
        Object::Segment(segment) => Some(segment),
        _ => None,
    };

    let (mut segments, last) = (Vec::new(), layout::log_folder_at(timeline, until));
    for hours in 0.. {
        let folder = layout::log_folder_at(timeline, clock::plus(since, hours * HOUR));
        segments.extend(bucket.list(&folder, Some(&after), segment).await?);
        if folder >= last {
            break;
        }
    }
    Ok(segments)
}

/// An object in a timeline's folder.
struct Entry {
    /// The object's name, or its key if it is a stray.
    object: Result<Object, String>,
    bytes: u64,
    /// By the bucket's clock. The time in a name is by a member's or an archiver's.
    written: Timestamp,
}

impl Entry {
    fn new(timeline: Name, listed: Listed) -> Self {
        Self {
            object: Object::parse(timeline, &listed.key).ok_or(listed.key),
            bytes: listed.bytes,
            written: listed.modified,
        }
    }
}

/// What the bucket lists of a timeline.
struct Listing {
    entries: Vec<Entry>,
    /// The bucket's refusal, if the proofs may not be listed.
    proofs_refusal: Option<String>,
}

async fn list_timeline(bucket: &Bucket, name: Name, depth: Depth) -> Result<Listing, Error> {
    let entry = move |listed| Some(Entry::new(name, listed));

    // Bases first: a base's document is written after the segments that lead to it.
    let mut entries = bucket.list(&format!("{name}/base"), None, entry).await?;

    // A restore needs no proof, so credentials that exclude the proofs must still do.
    let mut proofs_refusal = None;
    match bucket.list(&format!("{name}/proof"), None, entry).await {
        Err(error) if error.is_refusal() => proofs_refusal = Some(error.to_string()),
        proofs => entries.extend(proofs?),
    }

    // Each document that stays in the listing costs a request later.
    let since = oldest_wanted_base(&entries, depth);
    entries.retain(|entry| match entry.object {
        Ok(Object::Base(name) | Object::BaseData { name, .. } | Object::Proof(name)) => {
            since.is_none_or(|since| name.time >= since)
        }
        _ => true,
    });

    // A listing's pages come one after the other, so a long log is listed by its hours.
    let (log, mut folders) = (format!("{name}/log"), Vec::new());
    if depth == Depth::Whole && entries.len() > SHORT_TIMELINE_OBJECTS {
        let (hours, strays) = bucket.children(&log).await?;
        folders.extend(hours.iter().map(|hour| format!("{log}/{hour}")));
        entries.extend(strays.into_iter().filter_map(entry));
    } else {
        folders.push(log);
    }

    // The segments' keys sort by time, so the bucket itself skips those that are too old.
    let after = since.map(|since| layout::log_key_at(name, clock::minus(since, OVERLAP)));
    let after = after.as_deref();
    let list = |folder: String| async move { bucket.list(&folder, after, entry).await };
    let mut lists = stream::iter(folders).map(list).buffered(CONCURRENT_READS);
    while let Some(segments) = lists.next().await {
        entries.extend(segments?);
    }

    Ok(Listing {
        entries,
        proofs_refusal,
    })
}

/// The time of the oldest base within `depth`. None if the whole timeline is wanted.
fn oldest_wanted_base(entries: &[Entry], depth: Depth) -> Option<Timestamp> {
    let Depth::Newest(count) = depth else {
        return None;
    };

    let times = entries.iter().filter_map(|entry| match entry.object {
        Ok(Object::Base(base)) => Some(base.time),
        _ => None,
    });
    times
        .collect::<BTreeSet<_>>()
        .into_iter()
        .nth_back(count - 1)
}

/// Returns None for a folder with nothing in it.
pub async fn load_timeline(
    bucket: &Bucket,
    name: Name,
    depth: Depth,
) -> Result<Option<Timeline>, Error> {
    let Listing {
        entries,
        proofs_refusal,
    } = list_timeline(bucket, name, depth).await?;

    // A stray is somebody else's object. It gets a warning, and is no leftover to be deleted.
    let strays = entries
        .iter()
        .filter_map(|entry| entry.object.as_ref().err());
    let stray = |key: &String| format!("{} is no part of the archive", bucket.uri(key));
    let warnings = strays.take(STRAYS_MAX).map(stray).chain(proofs_refusal);
    let written = entries.iter().map(|entry| entry.written).max();
    let mut timeline = Timeline {
        about: unknown_timeline(name),
        bases: Vec::new(),
        segments: Vec::new(),
        proofs: Vec::new(),
        leftovers: Vec::new(),
        damage: Vec::new(),
        warnings: warnings.collect(),
        bytes: entries.iter().map(|entry| entry.bytes).sum(),
        bytes_since_base: 0,
        written: written.unwrap_or_default(),
    };

    load_bases(bucket, &mut timeline, &entries).await?;
    load_proofs(bucket, &mut timeline, &entries).await?;
    add_segments(&mut timeline, &entries);
    list_the_end_again(bucket, &mut timeline).await?;

    // Each base repeats the lineage, so the timeline keeps its history without its own document.
    let about = read_all::<TimelineDocument>(bucket, &mut timeline, vec![Object::Timeline]).await?;
    match (about.into_iter().next(), timeline.bases.first()) {
        (Some((_, about)), _) if about.name == name => timeline.about = about,
        (_, Some(base)) => timeline.about.lineage = base.lineage.clone(),
        (_, None) if entries.is_empty() => return Ok(None),
        (_, None) => {}
    }
    Ok(Some(timeline))
}

/// A segment's name says what it holds, so none is read. The bases must have been loaded.
fn add_segments(timeline: &mut Timeline, entries: &[Entry]) {
    let newest_base = timeline.bases.last().map(|base| base.name.time);
    for entry in entries {
        if let Ok(Object::Segment(segment)) = entry.object {
            timeline.segments.push(segment);
            if newest_base.is_none_or(|base| segment.time > base) {
                timeline.bytes_since_base += entry.bytes;
            }
        }
    }
    timeline.segments.sort_by_key(SegmentName::order);
}

/// A proof that is dated well after the bucket received it gets the bucket's time. It would
/// otherwise hide all later ones.
async fn load_proofs(
    bucket: &Bucket,
    timeline: &mut Timeline,
    entries: &[Entry],
) -> Result<(), Error> {
    let received: BTreeMap<Name, Timestamp> = (entries.iter())
        .filter_map(|entry| match entry.object {
            Ok(Object::Proof(name)) => Some((name, entry.written)),
            _ => None,
        })
        .collect();

    let objects = received.keys().copied().map(Object::Proof).collect();
    for (object, mut document) in read_all::<ProofDocument>(bucket, timeline, objects).await? {
        if let Object::Proof(name) = object {
            if clock::between(received[&name], name.time) > OVERLAP {
                document.proof.time = clock::at(received[&name].as_millisecond());
            }
            timeline.proofs.push((name, document));
        }
    }

    timeline
        .proofs
        .sort_by_key(|(name, document)| (document.proof.time, *name));
    Ok(())
}

/// Stands in for a lost `timeline.json`, without which the bases and segments still restore.
fn unknown_timeline(name: Name) -> TimelineDocument {
    TimelineDocument {
        name,
        lineage: Lineage::unknown(),
        release: String::new(),
        reason: "unknown: its timeline.json is missing or damaged".to_owned(),
        previous: None,
        replaces: Vec::new(),
    }
}

/// A listing is no snapshot: beside a running archiver it may show a segment without the one
/// before it. A second look at the same times is complete.
async fn list_the_end_again(bucket: &Bucket, timeline: &mut Timeline) -> Result<(), Error> {
    let last = timeline.segments.last().map(|last| last.time);
    if let Some(last) = last.filter(|_| !timeline.is_whole_at_end()) {
        let since = clock::minus(last, OVERLAP);
        let again = recent_segments(bucket, timeline.name(), since, last).await?;
        let again = again.into_iter().filter(|segment| segment.time <= last);
        timeline.segments.extend(again);
        timeline.segments.sort_by_key(SegmentName::order);
        timeline.segments.dedup();
    }
    Ok(())
}

/// A base counts if its document is intact and its data is listed with the right length.
async fn load_bases(
    bucket: &Bucket,
    timeline: &mut Timeline,
    entries: &[Entry],
) -> Result<(), Error> {
    // Each base searches this list, so the many segments stay out of it.
    let parts: Vec<(Object, u64)> = (entries.iter())
        .filter_map(|entry| Some((*entry.object.as_ref().ok()?, entry.bytes)))
        .filter(|(object, _)| !matches!(object, Object::Segment(_)))
        .collect();
    let documents = parts
        .iter()
        .map(|(object, _)| *object)
        .filter(|object| matches!(object, Object::Base(_)))
        .collect();

    for (object, base) in read_all::<BaseDocument>(bucket, timeline, documents).await? {
        let (data, bytes) = (base.data(), base.object_bytes);
        let belongs = (Object::Base(base.name), base.timeline) == (object, timeline.name());
        let listed_data = parts.iter().find(|(part, _)| *part == data);
        let (blamed, why) = match listed_data.map(|(_, listed_bytes)| *listed_bytes) {
            _ if !belongs => (
                object,
                "does not belong here: it is another base's".to_owned(),
            ),
            None => (data, "is missing".to_owned()),
            Some(found) if found == bytes => {
                timeline.bases.push(base);
                continue;
            }
            Some(found) => {
                let why = format!("is cut short or replaced: it has {found} bytes, not {bytes}");
                (data, why)
            }
        };

        // The problem names the object at fault, but the document is of no use either way.
        let key = blamed.key(timeline.name());
        let problem = format!("{} {why}", bucket.uri(&key));
        timeline.damage.push((key, problem));
        timeline.leftovers.push(object);
    }
    timeline.bases.sort_by_key(|base| base.name);

    // Data without an intact document restores nothing. Its upload may have been interrupted.
    let unused = parts.iter().map(|(object, _)| *object).filter(|object| {
        matches!(object, Object::BaseData { .. })
            && timeline.bases.iter().all(|base| base.data() != *object)
    });
    timeline.leftovers.extend(unused);
    Ok(())
}

/// Reads documents. A damaged one is noted in the timeline, and one that retention has deleted
/// since the listing is left out.
async fn read_all<T: DeserializeOwned>(
    bucket: &Bucket,
    timeline: &mut Timeline,
    objects: Vec<Object>,
) -> Result<Vec<(Object, T)>, Error> {
    let name = timeline.name();
    let reads = stream::iter(objects)
        .map(|object| async move { (object, documents::read(bucket, &object.key(name)).await) });
    let (mut reads, mut found) = (reads.buffered(CONCURRENT_READS), Vec::new());

    // Any other failure ends the load: a base that could not be read must not look absent.
    while let Some((object, read)) = reads.next().await {
        match read {
            Ok(document) => found.extend(document.map(|document| (object, document))),
            Err(error @ Error::Damaged { .. }) => {
                timeline.damage.push((object.key(name), error.to_string()));
                timeline.leftovers.push(object);
            }
            Err(error) if error.is_refusal() && matches!(object, Object::Proof(_)) => {
                timeline.warnings.push(error.to_string());
                timeline.leftovers.push(object);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}
