//! A redb file backend for bulk loads: it coalesces page writes and skips intermediate syncs.
//!
//! redb writes single pages in no particular order. This backend buffers them, and a thread writes
//! one buffer in long runs while the other fills. It uses direct I/O where possible: the page cache
//! costs several times the CPU, and the final sync would flush it all at once and delay other syncs
//! on the same disk.
//!
//! Not here: which commits must be durable (mod.rs).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSlice};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use parking_lot::Mutex;
use redb::BackendError;
use rustix::fs::{Advice, OFlags};
use rustix::io::Errno;

/// The size of each buffer; more than one batch needs.
const BUFFER_BYTES: usize = 4 << 20;
/// The longest write, give or take a page. Syncs of other files on this disk queue behind it, and
/// client writes wait for those syncs.
const WRITE_BYTES_MAX: u64 = 256 << 10;
/// The alignment of direct I/O, in the file and in memory. Few disks need more.
const BLOCK: usize = 4096;

#[derive(Debug)]
pub(super) struct BulkFile {
    file: Arc<File>,
    pages: Mutex<Pages>,
    must_sync: Arc<AtomicBool>,
}

#[derive(Debug)]
struct Pages {
    buffer: Buffer,
    /// The second buffer; None while the writer thread has it.
    other: Option<Buffer>,
    to_write: SyncSender<Buffer>,
    written: Receiver<io::Result<Buffer>>,
    /// The first write error. Once it is set, every sync fails.
    failure: Option<(io::ErrorKind, String)>,
}

/// Non-overlapping pages, by file offset.
#[derive(Debug)]
struct Buffer {
    pages: BTreeMap<u64, Range<usize>>,
    /// The pages' contents in arrival order. The allocation is reused.
    bytes: Vec<u8>,
    /// The first unused offset in `bytes`.
    free: usize,
}

impl BulkFile {
    /// Creates an empty file. Syncs are skipped while `must_sync` is false.
    pub(super) fn create(path: &Path, must_sync: Arc<AtomicBool>) -> io::Result<Self> {
        Self::with_buffer_size(BUFFER_BYTES, path, must_sync)
    }

    fn with_buffer_size(
        bytes_max: usize,
        path: &Path,
        must_sync: Arc<AtomicBool>,
    ) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).create_new(true);
        let file = Arc::new(options.open(path)?);
        let (to_write, next) = sync_channel(1);
        let (done, written) = sync_channel(1);
        let mut writer = Writer {
            file: Arc::clone(&file),
            direct_io: direct_io(path),
        };
        std::thread::Builder::new()
            .name("fill".to_owned())
            .spawn(move || {
                for buffer in next {
                    if done.send(writer.write(buffer)).is_err() {
                        return;
                    }
                }
            })?;
        Ok(Self {
            file,
            pages: Mutex::new(Pages {
                buffer: Buffer::new(bytes_max),
                other: Some(Buffer::new(bytes_max)),
                to_write,
                written,
                failure: None,
            }),
            must_sync,
        })
    }
}

/// Opens the file for direct I/O; None if the file system does not support it.
fn direct_io(path: &Path) -> Option<File> {
    let flags = OFlags::DIRECT.bits().cast_signed();
    let mut options = File::options();
    options.write(true).custom_flags(flags).open(path).ok()
}

impl Pages {
    /// Waits until the submitted buffer has been written.
    fn wait_written(&mut self) -> io::Result<()> {
        if let Some((kind, why)) = &self.failure {
            return Err(io::Error::new(*kind, why.clone()));
        }
        if self.other.is_some() {
            return Ok(());
        }
        let ended = |_| Err(io::Error::other("the bulk writer thread has exited"));
        let written = self.written.recv().unwrap_or_else(ended);
        // redb saw these writes succeed, so the error has to be permanent.
        let written = written.inspect_err(|e| self.failure = Some((e.kind(), e.to_string())))?;
        self.other = Some(written);
        Ok(())
    }

    /// Waits for the previous buffer, then submits the current one to the writer thread.
    fn submit(&mut self) -> io::Result<()> {
        self.wait_written()?;
        if self.buffer.pages.is_empty() {
            return Ok(());
        }
        if let Some(other) = self.other.take() {
            let buffer = std::mem::replace(&mut self.buffer, other);
            // If the thread has exited, the next wait reports it.
            self.to_write.send(buffer).ok();
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.submit()?;
        self.wait_written()
    }
}

impl Buffer {
    fn new(bytes_max: usize) -> Self {
        let mut new = Self {
            pages: BTreeMap::new(),
            bytes: vec![0; bytes_max + BLOCK],
            free: 0,
        };
        new.clear();
        new
    }

    fn clear(&mut self) {
        self.pages.clear();
        self.free = self.bytes.as_ptr().align_offset(BLOCK);
    }

    /// Whether a buffered page overlaps this range without matching it exactly.
    fn overlaps(&self, start: u64, end: u64) -> bool {
        let mut before = self.pages.range(..end).rev();
        before.next().is_some_and(|(at, page)| {
            let page_end = at + page.len() as u64;
            page_end > start && (*at, page_end) != (start, end)
        })
    }

    /// Buffers a page. Returns false if it does not fit.
    fn put(&mut self, at: u64, page: &[u8]) -> bool {
        if let Some(before) = self.pages.get(&at) {
            self.bytes[before.clone()].copy_from_slice(page);
            return true;
        }
        let place = self.free..self.free + page.len();
        let Some(room) = self.bytes.get_mut(place.clone()) else {
            return false;
        };
        room.copy_from_slice(page);
        self.free += page.len().next_multiple_of(BLOCK);
        self.pages.insert(at, place);
        true
    }
}

/// Writes buffers to the file.
struct Writer {
    file: Arc<File>,
    direct_io: Option<File>,
}

impl Writer {
    /// Writes the buffer and returns it empty.
    fn write(&mut self, mut buffer: Buffer) -> io::Result<Buffer> {
        let mut piece: Vec<Range<usize>> = Vec::new();
        let (mut start, mut end) = (0, 0);
        for (&at, page) in &buffer.pages {
            if at != end || end - start >= WRITE_BYTES_MAX {
                self.write_piece(start, end, &buffer.bytes, &piece)?;
                piece.clear();
                start = at;
            }
            end = at + page.len() as u64;
            match piece.last_mut() {
                Some(last) if last.end == page.start => last.end = page.end,
                _ => piece.push(page.clone()),
            }
        }
        self.write_piece(start, end, &buffer.bytes, &piece)?;
        buffer.clear();
        Ok(buffer)
    }

    fn write_piece(
        &mut self,
        start: u64,
        end: u64,
        bytes: &[u8],
        piece: &[Range<usize>],
    ) -> io::Result<()> {
        let parts = || piece.iter().map(|part| IoSlice::new(&bytes[part.clone()]));
        let Some(len) = NonZeroU64::new(end - start) else {
            return Ok(());
        };
        let is_aligned = start.is_multiple_of(BLOCK as u64)
            && piece.iter().all(|part| part.len().is_multiple_of(BLOCK));
        if let Some(file) = self.direct_io.as_ref().filter(|_| is_aligned) {
            match write_all(file, start, &mut parts().collect::<Vec<_>>()) {
                // The disk needs a larger alignment: fall back to buffered I/O.
                Err(Errno::INVAL) => self.direct_io = None,
                written => return written.map_err(Into::into),
            }
        }
        write_all(&self.file, start, &mut parts().collect::<Vec<_>>())?;
        // Start writeback without waiting. If that is unsupported, the final sync does the work.
        rustix::fs::fadvise(&*self.file, start, Some(len), Advice::DontNeed).ok();
        Ok(())
    }
}

fn write_all(file: &File, mut at: u64, mut parts: &mut [IoSlice<'_>]) -> Result<(), Errno> {
    while !parts.is_empty() {
        match rustix::io::pwritev(file, parts, at) {
            Ok(0) => return Err(Errno::IO),
            Ok(taken) => {
                at += taken as u64;
                IoSlice::advance_slices(&mut parts, taken);
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl redb::StorageBackend for BulkFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.pages.lock().flush()?;
        Ok(self.file.read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.pages.lock().flush()?;
        Ok(self.file.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut pages = self.pages.lock();
        pages.submit()?;
        if !self.must_sync.load(Ordering::Acquire) {
            return Ok(());
        }
        pages.wait_written()?;
        Ok(self.file.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut pages = self.pages.lock();
        if pages.buffer.overlaps(offset, offset + data.len() as u64) {
            pages.submit()?;
        }
        if pages.buffer.put(offset, data) {
            return Ok(());
        }
        pages.submit()?;
        if pages.buffer.put(offset, data) {
            return Ok(());
        }
        // The page is larger than the whole buffer.
        pages.wait_written()?;
        Ok(self.file.write_all_at(data, offset)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::prelude::*;
    use redb::StorageBackend;

    /// A buffer size smaller than the longest runs of pages.
    const SMALL_BUFFER_BYTES: usize = 256 << 10;

    /// Mimics redb: long runs of adjacent pages, overwrites, and sometimes a page larger than the
    /// buffer.
    #[test]
    fn the_last_of_overlapping_writes_wins() {
        let seed = ballast_testkit::seed::one();
        let mut rng = StdRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let must_sync = Arc::new(AtomicBool::new(false));
        let bulk_file =
            BulkFile::with_buffer_size(SMALL_BUFFER_BYTES, &path, Arc::clone(&must_sync)).unwrap();
        let mut model = vec![0; 4 << 20];
        bulk_file.set_len(model.len() as u64).unwrap();
        for round in 0..3_000_u32 {
            let (pages, page) = match rng.random_range(0..100) {
                0 => (1, 2 * SMALL_BUFFER_BYTES),
                1..20 => (rng.random_range(10..100), 4096),
                _ => (1, 4096 << rng.random_range(0..4)),
            };
            let blocks = (model.len() - pages * page) / 4096;
            let at = rng.random_range(0..=blocks) * 4096;
            for at in (at..).step_by(page).take(pages) {
                model[at..at + page].fill(round as u8);
                bulk_file.write(at as u64, &model[at..at + page]).unwrap();
            }
            if round % 7 == 0 {
                must_sync.store(rng.random_bool(0.1), Ordering::Release);
                bulk_file.sync_data().unwrap();
            }
            if round % 19 == 0 {
                let at = rng.random_range(0..=model.len() - page);
                let mut out = vec![0; page];
                bulk_file.read(at as u64, &mut out).unwrap();
                assert!(out == model[at..at + page], "seed {seed}, round {round}");
            }
        }
        must_sync.store(true, Ordering::Release);
        bulk_file.sync_data().unwrap();
        assert!(std::fs::read(&path).unwrap() == model, "seed {seed}");
    }

    #[test]
    fn a_failed_write_fails_all_later_syncs() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let bulk_file = BulkFile::create(&path, Arc::default()).unwrap();
        // No file system accepts this offset.
        bulk_file.write(u64::MAX >> 1 & !4095, &[1; 4096]).unwrap();
        bulk_file.sync_data().unwrap();
        for _ in 0..3 {
            bulk_file.write(0, &[1; 4096]).unwrap();
            bulk_file.sync_data().unwrap_err();
        }
    }
}
