//! Downloads bases and segments, and unpacks them on other threads meanwhile.
//!
//! Promises: a base is returned only if its checksum is right, and segments come in their order.
//! What is read ahead is bounded, and shrinks with the memory limit.
//!
//! Not here: applying the segments (`replay.rs`).

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write as _};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context as _, Result, bail};
use ballast_api::ballast::v1::Chunk;
use ballast_archive::documents::BaseDocument;
use ballast_archive::keys::Keys;
use ballast_archive::layout::{Name, SegmentName, Writer};
use ballast_archive::segment::{Segment, Tip};
use ballast_archive::sha256::Sha256;
use ballast_archive::{Error, pack};
use futures::{FutureExt as _, Stream, StreamExt as _, future, stream};
use tokio::sync::mpsc;
use tokio::task::JoinError;

use super::Archive;
use super::copy::create_private;
use super::scratch::check_room;
use crate::config::memory;
use crate::runtime::progress::Progress;

/// A large segment has about 8 MiB. One is downloaded ahead for each so much of the memory limit.
const MEMORY_PER_LARGE_SEGMENT: u64 = 96 << 20;
const LARGE_SEGMENTS_AHEAD_MAX: u64 = 8;
/// Most segments are small, and their requests take the time. So more of those are fetched ahead.
const SMALL_SEGMENTS_PER_LARGE: usize = 12;
const SMALL_SEGMENT_BYTES: u64 = 256 << 10;
/// The chunks that are unpacked and not yet applied. Each has about a megabyte at most.
const CHUNKS_AHEAD_MAX: usize = 2;
const WRITE_BYTES: usize = 256 << 10;

type Fetched = Result<Result<Segment, Error>, JoinError>;

fn large_segments_ahead() -> usize {
    (memory::limit() / MEMORY_PER_LARGE_SEGMENT).clamp(1, LARGE_SEGMENTS_AHEAD_MAX) as usize
}

/// Downloads segments ahead of their use, and returns them in order.
pub(super) fn fetch_segments<I: Iterator<Item = SegmentName>>(
    archive: &Archive,
    timeline: Name,
    names: I,
) -> impl Stream<Item = Fetched> + use<I> {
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

    let ahead = large_segments_ahead();
    let fetched = stream::iter(names)
        .map(small)
        .buffered(ahead * SMALL_SEGMENTS_PER_LARGE);
    fetched.map(large).buffered(ahead)
}

/// A chunk that continues its segment.
pub(super) struct Checked {
    pub(super) chunk: Chunk,
    /// The tip after each revision that ends in the chunk. A segment's first chunk also has the tip
    /// at which the segment begins.
    pub(super) tips: Vec<Tip>,
    pub(super) writer: Writer,
}

/// Passes the chunks of these segments to `apply`, while later ones are downloaded and unpacked.
pub(super) async fn for_each_chunk(
    archive: &Archive,
    timeline: Name,
    names: impl Iterator<Item = SegmentName>,
    mut apply: impl FnMut(Checked) -> Result<()>,
) -> Result<()> {
    let group_max = large_segments_ahead().div_ceil(2);
    let mut groups = fetch_segments(archive, timeline, names).ready_chunks(group_max);

    while let Some(group) = groups.next().await {
        let (sender, mut chunks) = mpsc::channel(CHUNKS_AHEAD_MAX);
        let keys = archive.keys.clone();
        let reader = tokio::task::spawn_blocking(move || read_segments(group, &keys, &sender));
        while let Some(checked) = chunks.recv().await {
            apply(checked)?;
            // The downloads run on this thread too.
            tokio::task::yield_now().await;
        }
        reader.await??;
    }
    Ok(())
}

/// Decrypts, decompresses and hashes segments, until nobody receives their chunks. Blocking.
fn read_segments(group: Vec<Fetched>, keys: &Keys, sender: &mpsc::Sender<Checked>) -> Result<()> {
    for fetched in group {
        let segment = fetched??;
        let mut reader = segment.open(keys)?;
        let mut tips = vec![reader.tip.clone()];
        while let Some(chunk) = reader.next(|tip| tips.push(tip.clone()))? {
            let checked = Checked {
                chunk,
                tips: std::mem::take(&mut tips),
                writer: segment.name().writer,
            };
            if sender.blocking_send(checked).is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Downloads a base into `dir`, and returns the path of its snapshot. A snapshot cannot be read
/// from start to end, so it needs a file.
pub(super) async fn fetch_base(
    archive: &Archive,
    base: &BaseDocument,
    dir: &Path,
) -> Result<PathBuf> {
    // The snapshot will lie beside a database that is at least as large as the object.
    check_room(dir, base.snapshot_bytes + base.object_bytes)?;
    let snapshot = dir.join("base.db");
    let file = create_private(&snapshot)?;

    let (packed, pipe) = io::pipe().context("create a pipe")?;
    let unpacking = {
        let (archive, base, path) = (archive.clone(), base.clone(), snapshot.clone());
        let named = thread::Builder::new().name("unpack".to_owned());
        named.spawn(move || {
            let unpacked = unpack(&archive, &base, &packed, file, &path);
            // Whatever has failed, the download goes on: its checksum tells whether damage was why.
            let _ = io::copy(&mut &packed, &mut io::sink());
            unpacked
        })
    };
    let unpacking = unpacking.context("start a thread")?;

    let downloaded = download(archive, base, pipe).await;
    let unpacked = unpacking
        .join()
        .unwrap_or_else(|panic| resume_unwind(panic));
    downloaded.and(unpacked).map(|()| snapshot)
}

pub(super) fn blame(archive: &Archive, base: &BaseDocument, why: String) -> Error {
    let key = base.data().key(base.timeline);
    let uri = archive.bucket.uri(&key);
    Error::Damaged { key, uri, why }
}

async fn download(archive: &Archive, base: &BaseDocument, mut to: io::PipeWriter) -> Result<()> {
    let mut hash = Sha256::default();
    let progress = Progress::bytes("downloading the base snapshot", Some(base.object_bytes));
    let sink = |bytes: &[u8]| {
        hash.update(bytes);
        progress.advance(bytes.len() as u64);
        to.write_all(bytes)
    };

    let key = base.data().key(base.timeline);
    let exists = archive.bucket.download(&key, sink).await;
    let why = if !exists.map_err(Error::from)? {
        "is missing"
    } else if hex::encode(hash.finish()) != base.object_sha256 {
        "is damaged or replaced: its checksum is wrong"
    } else {
        return Ok(());
    };
    bail!(blame(archive, base, why.to_owned()))
}

/// Decrypts and decompresses a base into `file`, which is at `path`. Blocking.
fn unpack(
    archive: &Archive,
    base: &BaseDocument,
    packed: impl Read,
    file: File,
    path: &Path,
) -> Result<()> {
    let unpacked = pack::unpack(BufReader::new(packed), !base.keys.is_empty(), &archive.keys);
    let unpacked = unpacked.map_err(|why| Error::Key {
        uri: archive.bucket.uri(&base.data().key(base.timeline)),
        why: why.to_string(),
    })?;

    let mut file = BufWriter::with_capacity(WRITE_BYTES, file);
    io::copy(&mut unpacked.take(base.snapshot_bytes), &mut file)
        .and_then(|_| file.flush())
        .with_context(|| format!("unpack the base snapshot to {}", path.display()))
}
