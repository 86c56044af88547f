//! The log's writer: writes all queued records as one group, syncs once and acknowledges them.
//!
//! ```text
//! | group | mark | group | mark | ...      a mark states that everything before it is synced
//!         ^ sync ^ mark and sidecar written, then callbacks;
//!                  the mark is synced with the next group, or when the log is idle
//! ```
//!
//! The next segment is preallocated. If the disk is too full for that, `Wal::has_room` turns false
//! as the current segment fills, and the server refuses new requests. Votes and already accepted
//! entries may then grow the segment beyond its normal size.
//!
//! Not here: the queue (`mod.rs`), when to fill ahead (`fill.rs`), the sidecar file that repeats
//! the last mark (`sidecar.rs`), and how recovery uses the marks (`recover.rs`).

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use crate::error::StorageError;
use crate::files;
use crate::runner::{Runner, Wait, Worker};
use crate::unsynced;
use crate::wal::fill::Filler;
use crate::wal::record::{Encoder, FORMAT, Metadata};
use crate::wal::segment::{self, Segment, TMP_NAME};
use crate::wal::sidecar::{Sidecar, Synced};
use crate::wal::{Done, Job, Place, Queued, Shared, WalOptions, WalVote};
use crate::{LogPosition, assert_always, assert_in_tests, clock};

/// The end of the log, where the next record is written.
pub(crate) struct Tail {
    pub(crate) segment: Arc<Segment>,
    pub(crate) offset: u64,
    pub(crate) crc: u32,
    /// The last entry written.
    pub(crate) last: LogPosition,
    /// The offset known to be synced when the log was opened.
    pub(crate) synced: u64,
    pub(crate) sidecar: Sidecar,
    /// Recovery found the last segment sealed, so a new one must be started.
    pub(crate) sealed: bool,
}

struct Writer {
    shared: Arc<Shared>,
    tail: Tail,
    filler: Filler,
    /// See [`Worker::begin`].
    begun: Option<Work>,
    /// A mark was written that no sync has covered yet.
    mark_unsynced: bool,
    /// The same for a group, which must not be acknowledged yet.
    group_unsynced: bool,
    next: Option<File>,
    /// Whether the last preallocation failed, and the number of groups until the retry.
    next_failed: bool,
    next_retry_groups: u32,
    /// The state that each segment repeats at its beginning.
    vote: Option<WalVote>,
    committed: LogPosition,
    purged: LogPosition,
}

/// The writer's next task.
enum Work {
    /// Queued jobs, up to `group_bytes_max`.
    Group(Vec<Queued>),
    /// The log has been idle for a while.
    Idle,
    Nothing,
    /// The log is closing.
    End,
}

/// The index, serial and location of each entry in a written group.
type Placed = Vec<(u64, u64, Place)>;

const ZERO_PAGE: [u8; 4096] = [0; 4096];
const RETRY_GROUPS: u32 = 256;
/// Space for a group's commit record and mark, and for the seal, so that they fit into the
/// preallocated size.
const GROUP_EXTRA_BYTES: u64 = 256;

/// Starts the writer. Returns its thread, if the runner uses one.
pub(crate) fn start(
    shared: &Arc<Shared>,
    tail: Tail,
    runner: &dyn Runner,
) -> Result<Option<JoinHandle<()>>, StorageError> {
    let dir = shared.options.dir.clone();
    let mut writer = {
        let state = shared.state.lock();
        Writer {
            vote: state.vote,
            committed: state.committed,
            purged: state.purged,
            filler: Filler::new(tail.offset, clock::now()),
            tail,
            begun: None,
            mark_unsynced: false,
            group_unsynced: false,
            next: None,
            next_failed: false,
            next_retry_groups: 0,
            shared: Arc::clone(shared),
        }
    };

    // The previous process may have crashed before the last segment's name was durable.
    crate::dirs::sync(&dir)?;

    // Records that no mark covers may exist only in the page cache.
    let Tail {
        segment,
        synced,
        offset,
        ..
    } = &writer.tail;
    unsynced::rewrite(&segment.file, *synced, *offset)
        .map_err(|error| StorageError::io("rewrite", &segment.path, error))?;
    writer.sync_segment()?;
    if writer.tail.sealed {
        writer.begin_segment()?;
    }

    // Clear the sidecar's clean flag before the segment grows, or a crash would look like damage.
    writer.write_sidecar(writer.tail.offset, false)?;
    writer.tail.sidecar.sync()?;
    writer.write_mark()?;

    runner
        .start("wal", Box::new(writer))
        .map_err(|error| StorageError::io("start a thread for", &dir, error))
}

impl Worker for Writer {
    fn run(&mut self) {
        let shared = Arc::clone(&self.shared);
        // Turn a panic into a log failure, so that the node stops instead of hanging.
        let run = std::panic::AssertUnwindSafe(|| while self.step(Wait::ForWork) {});
        if std::panic::catch_unwind(run).is_err() {
            let source = std::io::Error::other("the writer thread panicked");
            let dir = &shared.options.dir;
            shared.fail(
                StorageError::io("write the log in", dir, source),
                Vec::new(),
            );
        }
    }

    fn begin(&mut self) -> bool {
        self.begun = Some(self.next_work(Wait::No)).filter(|work| matches!(work, Work::Group(_)));
        self.begun.is_some()
    }

    fn step(&mut self, wait: Wait) -> bool {
        let work = self.begun.take().unwrap_or_else(|| self.next_work(wait));
        let (done, keep_running) = match work {
            Work::Group(group) => match self.write_group(&group) {
                Ok(placed) => {
                    self.publish(&placed, group);
                    if self.next_retry_groups == 0 || !self.next_failed {
                        self.prepare_next();
                    } else {
                        self.next_retry_groups -= 1;
                        self.publish_room();
                    }
                    (self.fill_ahead(), true)
                }
                Err(error) => {
                    self.shared.fail(error, group);
                    return false;
                }
            },
            Work::Idle => (self.go_idle(), true),
            Work::Nothing => return true,
            Work::End => (self.close(), false),
        };
        if let Err(error) = done {
            self.shared.fail(error, Vec::new());
            return false;
        }
        keep_running
    }
}

impl Writer {
    fn next_work(&mut self, wait: Wait) -> Work {
        let shared = Arc::clone(&self.shared);
        let mut state = shared.state.lock();
        while state.queue.is_empty() {
            if state.stopping {
                return Work::End;
            }

            let needs_segment = self.next.is_none() && self.half_full();
            let has_deferred_work =
                self.mark_unsynced || state.committed_unwritten || needs_segment;
            match (wait, has_deferred_work) {
                (Wait::ForWork, true) => {
                    let idle = shared
                        .work
                        .wait_for(&mut state, shared.options.idle_after)
                        .timed_out();
                    if idle && state.queue.is_empty() && !state.stopping {
                        return Work::Idle;
                    }
                }
                (Wait::ForWork, false) => shared.work.wait(&mut state),
                (Wait::No, true) => return Work::Idle,
                (Wait::No, false) => return Work::Nothing,
            }
        }

        // All that has queued up during the last sync shares the next one.
        let mut bytes = 0;
        let mut group = Vec::with_capacity(state.queue.len().min(1024));
        while let Some(front) = state.queue.front() {
            if !group.is_empty() && bytes + front.bytes > shared.options.group_bytes_max {
                break;
            }
            bytes += front.bytes;
            group.extend(state.queue.pop_front());
        }

        // The commit position needs no sync of its own: a leader tells it again after a crash.
        if state.committed_unwritten {
            state.committed_unwritten = false;
            self.committed = state.committed;
        }
        Work::Group(group)
    }

    fn write_group(&mut self, group: &[Queued]) -> Result<Placed, StorageError> {
        // A group is never split. Without room for a new segment, the current one grows.
        let bytes: usize = group.iter().map(|queued| queued.bytes).sum();
        let end = self.tail.offset + bytes as u64 + GROUP_EXTRA_BYTES;
        let full = end > self.shared.options.segment_bytes;
        if full && self.next.is_none() && !self.next_failed {
            self.prepare_next();
        }
        if full && self.next.is_some() {
            self.finish_segment()?;
        }

        let mut placed = Vec::new();
        let mut encoder = Encoder::new(self.tail.crc);
        encoder.out.reserve(bytes + 128);
        for queued in group {
            match &queued.job {
                Job::Entries(entries, serial) => {
                    for (serial, entry) in (*serial..).zip(entries) {
                        assert_in_tests!(
                            entry.position.index == self.tail.last.index + 1,
                            "entries are written in order: {:?} follows {:?}",
                            entry.position,
                            self.tail.last
                        );
                        let crc_before = encoder.crc;
                        let start = encoder.out.len();
                        encoder.entry(entry);
                        let place = Place {
                            sequence: self.tail.segment.metadata.sequence,
                            offset: self.tail.offset + start as u64,
                            length: (encoder.out.len() - start) as u32,
                            crc_before,
                        };
                        placed.push((entry.position.index, serial, place));
                        self.tail.last = entry.position;
                    }
                }
                Job::Vote(vote) => {
                    encoder.vote(vote);
                    self.vote = Some(*vote);
                }
                Job::Snapshot(upto) => {
                    encoder.snapshot(*upto);
                    self.purged = *upto;
                    if upto.index > self.tail.last.index {
                        self.tail.last = *upto;
                    }
                }
                Job::Truncate(last) => {
                    encoder.truncate(last.index);
                    self.tail.last = *last;
                }
            }
        }
        encoder.committed(self.committed);

        // The mark says that the group is synced, so it must not reach the disk any earlier.
        self.group_unsynced = true;
        let observer = Arc::clone(&self.shared.options.observer);
        observer.wrote(placed.len(), encoder.out.len());
        self.write(&encoder)?;
        if !self.shared.options.unsafe_no_fsync {
            self.sync_segment()?;
            self.write_mark()?;
        }
        Ok(placed)
    }

    fn write(&mut self, encoder: &Encoder) -> Result<(), StorageError> {
        self.write_at(&encoder.out, self.tail.offset)?;
        self.tail.offset += encoder.out.len() as u64;
        self.tail.crc = encoder.crc;
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        let segment = &self.tail.segment;
        let mut result = Ok(());
        self.shared.options.observer.around_write(&mut || {
            result = segment.file.write_all_at(bytes, offset);
        });
        result.map_err(|error| StorageError::io("write", &segment.path, error))
    }

    fn sync_segment(&mut self) -> Result<(), StorageError> {
        let segment = &self.tail.segment;
        let mut result = Ok(());
        self.shared.options.observer.around_sync(&mut || {
            result = segment.file.sync_data();
        });
        self.mark_unsynced = false;
        self.group_unsynced &= result.is_err();
        result.map_err(|error| StorageError::io("sync", &segment.path, error))
    }

    /// Fills the next stretch of the segment with zeros, if that is due and no write waits.
    fn fill_ahead(&mut self) -> Result<(), StorageError> {
        let (options, tail) = (&self.shared.options, self.tail.offset);
        if !self.filler.is_due(tail)
            || options.unsafe_no_fsync
            || !self.shared.state.lock().queue.is_empty()
        {
            return Ok(());
        }
        let Some(stretch) = (self.filler).advance(tail, options.segment_bytes, clock::now()) else {
            return Ok(());
        };

        // After one large write, Linux would cache the stretch as one unit, and count all of it as
        // written again with each record.
        for start in stretch.clone().step_by(ZERO_PAGE.len()) {
            let bytes = ZERO_PAGE.len().min((stretch.end - start) as usize);
            self.write_at(&ZERO_PAGE[..bytes], start)?;
        }
        self.sync_segment()
    }

    /// Records in the segment and in the sidecar that everything up to the tail is synced.
    fn write_mark(&mut self) -> Result<(), StorageError> {
        let synced = self.tail.offset;
        let mut encoder = Encoder::new(self.tail.crc);
        encoder.mark(self.tail.segment.metadata.nonce, synced);
        self.write(&encoder)?;
        self.mark_unsynced = true;
        self.write_sidecar(synced, false)
    }

    fn write_sidecar(&self, offset: u64, clean: bool) -> Result<(), StorageError> {
        let segment = &self.tail.segment;
        let file_bytes = if clean {
            let metadata = segment.file.metadata();
            metadata
                .map_err(|error| StorageError::io("stat", &segment.path, error))?
                .len()
        } else {
            0
        };
        self.tail.sidecar.write(&Synced {
            nonce: segment.metadata.nonce,
            sequence: segment.metadata.sequence,
            offset,
            file_bytes,
            crc: self.tail.crc,
            clean,
        })
    }

    /// Records the entries' locations, deletes purged segments and runs the callbacks, in that
    /// order.
    fn publish(&mut self, placed: &Placed, group: Vec<Queued>) {
        assert_in_tests!(
            !self.group_unsynced || self.shared.options.unsafe_no_fsync,
            "a group is synced before it is acknowledged"
        );

        // An entry may have been truncated during the write, and its index given to another.
        {
            let mut state = self.shared.state.lock();
            for (index, serial, place) in placed {
                if let Some(slot) = state.slot(*index) {
                    let entry = &mut state.entries[slot];
                    if entry.serial == *serial {
                        entry.place = Some(*place);
                    }
                }
            }
            state.shrink_cache(self.shared.options.cache_bytes);
        }
        self.shared
            .synced_index
            .store(self.tail.last.index, Ordering::Release);

        if group
            .iter()
            .any(|queued| matches!(queued.job, Job::Snapshot(_)))
        {
            self.delete_segments();
        }

        for queued in group {
            if let Some(done) = queued.done {
                done(Ok(()));
            }
        }
    }

    /// Deletes the oldest fully purged segments while there are more than `max_wals`.
    fn delete_segments(&mut self) {
        let keep = self.shared.max_wals.load(Ordering::Relaxed);
        let mut gone = Vec::new();
        {
            let mut state = self.shared.state.lock();
            while keep > 0
                && state.segments.len() > keep.max(1)
                && state.segments[1].metadata.previous.index <= self.purged.index
            {
                // The segments' headers have chosen this one. The entries' own places must agree.
                let oldest = state.segments[0].metadata.sequence;
                let needed = state.entries.front().and_then(|entry| entry.place);
                assert_always!(
                    needed.is_none_or(|place| place.sequence > oldest),
                    "only purged segments are deleted: {oldest} would go, but {needed:?} is needed"
                );
                gone.extend(state.segments.pop_front());
            }
        }

        // The oldest goes first, because recovery takes a gap between segments for damage.
        for segment in &gone {
            // A leftover segment is deleted by the first purge after a restart.
            if let Err(error) = std::fs::remove_file(&segment.path) {
                tracing::warn!(path = %segment.path.display(), %error, "failed to purge WAL file; check the directory's permissions");
            }
        }

        if !gone.is_empty() {
            // Free the blocks on another thread, so that appends do not wait. If the spawn fails,
            // dropping the files frees them at once.
            let freeing = std::thread::Builder::new().name("wal-free".to_owned());
            drop(freeing.spawn(move || {
                for segment in gone.into_iter().filter_map(Arc::into_inner) {
                    files::free(&segment.file, |time| {
                        std::thread::sleep(time);
                        true
                    });
                }
            }));
        }
    }

    fn half_full(&self) -> bool {
        self.tail.offset > self.shared.options.segment_bytes / 2
    }

    /// Preallocates the next segment once the current one is half full, and updates
    /// `Wal::has_room`.
    fn prepare_next(&mut self) {
        let options = &self.shared.options;
        if self.next.is_none() && self.half_full() {
            match segment::prepare(&options.dir, options.segment_bytes) {
                Ok(file) => {
                    self.next = Some(file);
                    self.next_failed = false;
                }
                Err(error) => {
                    if !self.next_failed {
                        tracing::warn!(%error, "failed to preallocate the next WAL segment; free disk space");
                    }
                    self.next_failed = true;
                    self.next_retry_groups = RETRY_GROUPS;
                }
            }
        }
        self.publish_room();
    }

    fn publish_room(&self) {
        let options = &self.shared.options;
        let reserve = options.segment_bytes / 4;
        let room = self.next.is_some() || self.tail.offset + reserve < options.segment_bytes;
        if self.shared.room.swap(room, Ordering::AcqRel) != room {
            if room {
                tracing::warn!(room, "WAL has space again; accepting writes");
            } else {
                tracing::warn!(
                    room,
                    "WAL is out of space; refusing writes until disk space is freed"
                );
            }
        }
    }

    /// Syncs the last mark, so that it survives a power cut too.
    fn go_idle(&mut self) -> Result<(), StorageError> {
        self.write_committed()?;
        if self.mark_unsynced {
            self.sync_segment()?;
        }
        self.prepare_next();
        Ok(())
    }

    /// Writes the commit index if it has changed. It becomes durable with the next sync.
    fn write_committed(&mut self) -> Result<(), StorageError> {
        {
            let mut state = self.shared.state.lock();
            if !std::mem::take(&mut state.committed_unwritten) {
                return Ok(());
            }
            self.committed = state.committed;
        }
        let mut encoder = Encoder::new(self.tail.crc);
        encoder.committed(self.committed);
        self.write(&encoder)
    }

    fn finish_segment(&mut self) -> Result<(), StorageError> {
        let mut encoder = Encoder::new(self.tail.crc);
        encoder.seal();
        self.write(&encoder)?;
        self.sync_segment()?;
        self.begin_segment()
    }

    /// Starts the next segment. The current one must be sealed and synced.
    fn begin_segment(&mut self) -> Result<(), StorageError> {
        let options = &self.shared.options;
        let file = match self.next.take() {
            Some(file) => file,
            None => segment::prepare(&options.dir, options.segment_bytes)?,
        };

        // The position and the checksum chain the segments, so recovery notices a foreign one.
        let metadata = Metadata {
            format: FORMAT,
            identity: options.identity,
            nonce: files::nonce(),
            sequence: self.tail.segment.metadata.sequence + 1,
            previous: self.tail.last,
            previous_crc: self.tail.crc,
        };
        let beginning = Beginning {
            vote: self.vote,
            committed: self.committed,
            purged: self.purged,
        };
        let (segment, offset, crc) = begin(options, file, metadata, &beginning)?;

        self.tail.segment = Arc::clone(&segment);
        self.tail.offset = offset;
        self.tail.crc = crc;
        self.filler = Filler::new(offset, clock::now());
        self.shared.state.lock().segments.push_back(segment);
        Ok(())
    }

    fn close(&mut self) -> Result<(), StorageError> {
        self.write_committed()?;
        // Sync first, so that a log with `unsafe_no_fsync` also closes cleanly.
        self.sync_segment()?;
        self.write_mark()?;
        self.sync_segment()?;
        self.write_sidecar(self.tail.offset, true)?;
        self.tail.sidecar.sync()?;
        drop(self.next.take());
        // The file holds no records, and a leftover is truncated before reuse.
        drop(std::fs::remove_file(self.shared.options.dir.join(TMP_NAME)));
        Ok(())
    }
}

impl Shared {
    /// Stops the log permanently and fails all waiting callbacks.
    fn fail(&self, error: StorageError, group: Vec<Queued>) {
        let error = Arc::new(error);
        tracing::error!(%error, "failed to write the WAL, stopping; check the disk before restarting");
        let (queued, call) = {
            let mut state = self.state.lock();
            state.failed = Some(Arc::clone(&error));
            let queued: Vec<Queued> = group.into_iter().chain(state.queue.drain(..)).collect();
            (queued, state.on_failure.take())
        };
        if let Some(call) = call {
            call(Arc::clone(&error));
        }
        let callbacks: Vec<Done> = queued.into_iter().filter_map(|q| q.done).collect();
        for done in callbacks {
            done(Err(Arc::clone(&error)));
        }
    }
}

/// The state that each segment repeats at its beginning, so that older segments can be deleted.
pub(crate) struct Beginning {
    pub(crate) vote: Option<WalVote>,
    pub(crate) committed: LogPosition,
    pub(crate) purged: LogPosition,
}

/// Writes and syncs a segment's first records, then renames the file. Returns the segment, its end
/// offset and its last checksum.
pub(crate) fn begin(
    options: &WalOptions,
    file: File,
    metadata: Metadata,
    beginning: &Beginning,
) -> Result<(Arc<Segment>, u64, u32), StorageError> {
    let mut encoder = Encoder::new(0);
    encoder.metadata(&metadata);
    encoder.snapshot(beginning.purged);
    encoder.committed(beginning.committed);
    if let Some(vote) = &beginning.vote {
        encoder.vote(vote);
    }

    // The file gets its name after the sync, so a segment always has a whole beginning.
    let tmp = options.dir.join(TMP_NAME);
    file.write_all_at(&encoder.out, 0)
        .map_err(|error| StorageError::io("write", &tmp, error))?;
    file.sync_all()
        .map_err(|error| StorageError::io("sync", &tmp, error))?;
    let path = options.dir.join(segment::name(
        metadata.sequence,
        metadata.previous.index + 1,
    ));
    std::fs::rename(&tmp, &path).map_err(|error| StorageError::io("rename", &tmp, error))?;
    crate::dirs::sync(&options.dir)?;

    let offset = encoder.out.len() as u64;
    let segment = Arc::new(Segment {
        path,
        file,
        metadata,
    });
    Ok((segment, offset, encoder.crc))
}
