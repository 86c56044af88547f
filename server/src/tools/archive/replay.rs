//! Downloads a base, and applies the segments after it up to a target.
//!
//! Promises: segments may overlap, and what the copy has already is skipped. If two of them
//! disagree about a revision, or the base does not fit them, the replay stops. Damage is reported
//! as `ballast_archive::Error::Damaged`, with the object to do without.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use ballast_api::ballast::v1::Chunk;
use ballast_api::mvccpb::Event;
use ballast_archive::documents::BaseDocument;
use ballast_archive::layout::{Name, SegmentName, Writer};
use ballast_archive::route::Route;
use ballast_archive::segment::{Segment, Tip, revision_of};
use ballast_archive::{Error, pack};
use ballast_storage::error::Cause;
use ballast_storage::{StorageError, space};
use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt as _, future, stream};
use sha2::{Digest as _, Sha256};
use tokio::task::JoinError;

use super::Archive;
use super::copy::{StoreCopy, create_private};
use super::scratch::Scratch;
use super::target::Target;
use crate::runtime::progress::Progress;

/// Segments that are downloaded ahead. Most are small, and their requests take the time.
const SMALL_SEGMENTS_AHEAD: usize = 96;
const SMALL_SEGMENT_BYTES: u64 = 256 << 10;
const LARGE_SEGMENTS_AHEAD: usize = 8;
/// For how many revisions two writers' chains can be compared.
const CHAINS_MAX: usize = 100_000;
const UNPACK_STEP_BYTES: u64 = 4 << 20;

/// A copy on its way from a base.
pub(super) struct Replay<'a> {
    archive: &'a Archive,
    route: &'a Route,
    pub(super) copy: StoreCopy,
    /// Of the base's revision; empty if it is compacted.
    base_digest: Bytes,
    /// The chain at recent revisions, and who wrote it.
    chains: BTreeMap<i64, (Bytes, Writer)>,
    /// The events of a revision that is not complete yet.
    pending: Vec<Event>,
}

impl<'a> Replay<'a> {
    /// Loads the route's base into a new directory in `scratch`.
    pub(super) async fn start(
        archive: &'a Archive,
        route: &'a Route,
        scratch: &Path,
    ) -> Result<Self> {
        let base = &route.base;
        let scratch = Scratch::new(scratch)?;
        let snapshot = fetch_base(archive, base, scratch.path()).await?;
        let copy = match StoreCopy::load(&snapshot, base.position.index, scratch) {
            Err(error) if error.downcast_ref().map(StorageError::cause) == Some(Cause::Damage) => {
                bail!(blame(archive, base, format!("holds damaged data: {error}")))
            }
            loaded => loaded?,
        };
        fs::remove_file(&snapshot)?;
        if copy.revision() != base.position.revision {
            let why = format!("holds revision {}, which is not its own", copy.revision());
            bail!(blame(archive, base, why));
        }
        Ok(Self {
            archive,
            route,
            base_digest: copy.digest()?,
            copy,
            chains: BTreeMap::new(),
            pending: Vec::new(),
        })
    }

    pub(super) async fn advance_to(&mut self, target: &Target) -> Result<()> {
        let (route, until) = (self.route, target.position);
        let base = &route.base;
        let mut reached = base.position;
        // Another writer's segments are read even if they add nothing: they may disagree.
        let needed = route.segments.iter().copied().filter(|segment| {
            let is_needed = !reached.reaches(until) || segment.from.revision < until.revision;
            reached = reached.join(segment.to);
            is_needed
        });
        let mut segments = fetch_segments(self.archive, base.timeline, needed);
        let total = (until.revision - base.position.revision).cast_unsigned();
        let progress = Progress::items("replaying", "revisions", Some(total));
        while let Some(segment) = segments.next().await {
            let before = self.copy.revision();
            self.apply_segment(&segment??, target)?;
            progress.advance((self.copy.revision() - before).cast_unsigned());
        }
        Ok(())
    }

    fn apply_segment(&mut self, segment: &Segment, target: &Target) -> Result<()> {
        let mut reader = segment.open(&self.archive.keys)?;
        let mut tips = vec![reader.tip.clone()];
        while let Some(chunk) = reader.next(|tip| tips.push(tip.clone()))? {
            for tip in tips.drain(..) {
                if tip.position.revision <= target.position.revision {
                    self.compare(&tip, segment.name().writer)?;
                }
            }
            self.apply_chunk(chunk, target)?;
        }
        Ok(())
    }

    /// Checks a revision against the other segments that hold it, and against the base.
    fn compare(&mut self, tip: &Tip, writer: Writer) -> Result<()> {
        let (revision, base) = (tip.position.revision, &self.route.base);
        let seen = self.chains.entry(revision);
        let (chain, other) = seen.or_insert_with(|| (tip.chain.clone(), writer));
        if *chain != tip.chain {
            bail!(fork(base.timeline, revision, [*other, writer]));
        }
        if self.chains.len() > CHAINS_MAX {
            self.chains.pop_first();
        }
        let is_known = !tip.digest.is_empty() && !self.base_digest.is_empty();
        if revision == base.position.revision && is_known && tip.digest != self.base_digest {
            return Err(self.misfit(&format!("its revision {revision} is another")));
        }
        Ok(())
    }

    fn apply_chunk(&mut self, chunk: Chunk, target: &Target) -> Result<()> {
        let wanted = self.copy.revision() + 1..=target.position.revision;
        for event in chunk.events {
            if self
                .pending
                .first()
                .is_some_and(|first| revision_of(first) != revision_of(&event))
            {
                self.apply_pending()?;
            }
            if wanted.contains(&revision_of(&event)) {
                self.pending.push(event);
            }
        }
        if !chunk.partial {
            self.apply_pending()?;
        }
        let Some(mark) = chunk
            .mark
            .filter(|mark| mark.revision <= target.position.revision)
        else {
            return Ok(());
        };
        if let Some(changes) = mark
            .tables
            .filter(|tables| tables.index <= target.position.index)
            && let Err(why) = self.copy.tables.apply(&changes)
        {
            return Err(self.misfit(&why));
        }
        self.copy
            .compact(mark.compact_revision.min(target.compact_revision))
    }

    fn apply_pending(&mut self) -> Result<()> {
        let events = std::mem::take(&mut self.pending);
        match events.first().map(revision_of) {
            Some(revision) if !self.copy.apply(&events)? => {
                Err(self.misfit(&format!("revision {revision} does not follow from it")))
            }
            _ => Ok(()),
        }
    }

    /// Segments check themselves, so the base is what an attempt can do without.
    fn misfit(&self, why: &str) -> anyhow::Error {
        let why = format!("does not fit the segments after it: {why}");
        blame(self.archive, &self.route.base, why).into()
    }
}

pub(super) fn fork(timeline: Name, revision: i64, [one, other]: [Writer; 2]) -> Error {
    Error::Refused(format!(
        "timeline {timeline} forks: two stores wrote different histories, which part at or before \
         revision {revision}. Add --writer={one} or --writer={other}"
    ))
}

/// Downloads segments ahead of their use, and returns them in order.
pub(super) fn fetch_segments<I: Iterator<Item = SegmentName>>(
    archive: &Archive,
    timeline: Name,
    names: I,
) -> impl Stream<Item = Result<Result<Segment, Error>, JoinError>> + use<I> {
    let (bucket, again) = (archive.bucket.clone(), archive.bucket.clone());
    let small = move |name| {
        let bucket = bucket.clone();
        let fetch =
            async move { Segment::fetch_small(&bucket, timeline, name, SMALL_SEGMENT_BYTES).await };
        tokio::spawn(fetch).map(move |fetched| (name, fetched))
    };
    let large = move |(name, fetched): (_, Result<Result<Option<Segment>, Error>, JoinError>)| {
        if let Some(done) = fetched.map(Result::transpose).transpose() {
            return future::ready(done).left_future();
        }
        let bucket = again.clone();
        tokio::spawn(async move { Segment::fetch(&bucket, timeline, name).await }).right_future()
    };
    let fetched = stream::iter(names)
        .map(small)
        .buffered(SMALL_SEGMENTS_AHEAD);
    fetched.map(large).buffered(LARGE_SEGMENTS_AHEAD)
}

/// Downloads a base into `dir`, and returns the path of its snapshot.
pub(super) async fn fetch_base(
    archive: &Archive,
    base: &BaseDocument,
    dir: &Path,
) -> Result<PathBuf> {
    // The snapshot lies beside its object, and then beside a database of at least that size.
    let room = space::check(dir, base.snapshot_bytes + base.object_bytes);
    room.context("the disk is too full; free some space, or give --scratch-dir")?;
    let (packed, snapshot) = (dir.join("base"), dir.join("base.db"));
    download(archive, base, &packed).await?;
    unpack(archive, base, &packed, &snapshot)?;
    fs::remove_file(&packed)?;
    Ok(snapshot)
}

pub(super) fn blame(archive: &Archive, base: &BaseDocument, why: String) -> Error {
    let key = base.data().key(base.timeline);
    let uri = archive.bucket.uri(&key);
    Error::Damaged { key, uri, why }
}

async fn download(archive: &Archive, base: &BaseDocument, to: &Path) -> Result<()> {
    let (mut file, mut hash) = (create_private(to)?, Sha256::new());
    let progress = Progress::bytes("downloading the base snapshot", Some(base.object_bytes));
    let sink = |bytes: &[u8]| {
        hash.update(bytes);
        progress.advance(bytes.len() as u64);
        file.write_all(bytes)
    };
    let key = base.data().key(base.timeline);
    let exists = archive.bucket.download(&key, sink).await;
    let why = if !exists.map_err(Error::from)? {
        "is missing"
    } else if hex::encode(hash.finalize()) != base.object_sha256 {
        "is damaged or replaced: its checksum is wrong"
    } else {
        return Ok(());
    };
    bail!(blame(archive, base, why.to_owned()))
}

fn unpack(archive: &Archive, base: &BaseDocument, from: &Path, to: &Path) -> Result<()> {
    let packed = BufReader::new(File::open(from)?);
    let unpacked = pack::unpack(packed, !base.keys.is_empty(), &archive.keys);
    let unpacked = unpacked.map_err(|why| Error::Key {
        uri: archive.bucket.uri(&base.data().key(base.timeline)),
        why: why.to_string(),
    })?;
    let (mut unpacked, mut file) = (unpacked.take(base.snapshot_bytes), create_private(to)?);
    let progress = Progress::bytes("unpacking the base snapshot", Some(base.snapshot_bytes));
    loop {
        let copied = io::copy(&mut (&mut unpacked).take(UNPACK_STEP_BYTES), &mut file);
        match copied.with_context(|| format!("unpack the base snapshot to {}", to.display()))? {
            0 => return Ok(()),
            bytes => progress.advance(bytes),
        }
    }
}
