//! Compresses each record with zstd, using dictionaries trained on earlier records.
//!
//! Kubernetes objects repeat each other more than themselves, but a read must not have to
//! decompress a record's neighbours. Dictionaries solve both. The first is trained after
//! [`FIRST_PERIOD_BYTES`], and the period doubles each time, so there are few of them.
//!
//! Not here: where records and dictionaries are stored (records.rs).

use std::cell::RefCell;
use std::sync::OnceLock;

use ballast_api::mvccpb::KeyValue;
use bytes::Bytes;
use prost::Message;
use zstd::zstd_safe::{self, CCtx, CDict, DCtx, DDict};

const LEVEL: i32 = 1;
/// Shorter records are not worth compressing.
const RECORD_BYTES_MIN: usize = 192;
/// A sample of this size has 101 +/- 4 distinct bytes if random, about 45 if text or protobuf.
const PROBED_BYTES: usize = 128;
const DISTINCT_BYTES_MAX: u32 = 84;

/// The last dictionary is trained after a terabyte. Number 0 means no dictionary.
const DICTIONARIES_MAX: usize = 24;
const FIRST_PERIOD_BYTES: u64 = 128 << 10;
/// A bulk load leaves out every other dictionary before this one, whose period is 128 MiB. Most of
/// the earlier ones take longer to train than their periods take to compress.
const BULK_LOAD_SKIPS_BEFORE: u8 = 10;
/// Bytes sampled evenly over a period. Training on them takes the committer tens of milliseconds.
const SAMPLES_BYTES: u64 = 512 << 10;
const SAMPLE_BYTES_MAX: usize = 16 << 10;
const SAMPLED_PER_DICTIONARY_BYTE: u64 = 8;
/// A dictionary is this much smaller than a power of two, so that it fits its page.
const PAGE_SPARE_BYTES: u64 = 64;

thread_local! {
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// A database's decompression dictionaries, by number.
#[derive(Default)]
pub(super) struct Dictionaries([OnceLock<DDict<'static>>; DICTIONARIES_MAX]);

impl Dictionaries {
    /// Returns None if the dictionary is invalid or its number is taken.
    pub(super) fn add(&self, number: u8, dictionary: &[u8]) -> Option<()> {
        let place = self.0.get(usize::from(number))?;
        place.set(DDict::try_create(dictionary)?).ok()
    }

    /// Decompresses into `out`, replacing its contents. Returns None if the frame does not match
    /// the dictionary.
    pub(super) fn decompress(&self, number: u8, frame: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let len = zstd_safe::get_frame_content_size(frame).ok()??;
        out.clear();
        out.try_reserve(usize::try_from(len).ok()?).ok()?;
        DECOMPRESSOR.with_borrow_mut(|context| {
            if number == 0 {
                return context.decompress(out, frame).ok();
            }
            let dictionary = self.0.get(usize::from(number))?.get()?;
            context.decompress_using_ddict(out, frame, dictionary).ok()
        })
    }
}

/// The writer's side: the newest dictionary, and samples for the next.
#[derive(Default)]
pub(super) struct Compressor {
    context: CCtx<'static>,
    number: u8,
    dictionary: Option<CDict<'static>>,
    /// Bytes eligible for sampling since the last training or the open.
    seen: u64,
    samples: Vec<u8>,
    sample_lens: Vec<usize>,
    pub(super) is_bulk_load: bool,
}

impl Compressor {
    /// Compresses with this dictionary from now on. Returns None if it is invalid.
    pub(super) fn adopt(&mut self, number: u8, dictionary: &[u8]) -> Option<()> {
        self.dictionary = Some(CDict::try_create(dictionary, LEVEL)?);
        self.number = number;
        Some(())
    }

    /// Compresses into the empty `out` and returns the dictionary's number, or None if the record
    /// should be stored uncompressed.
    pub(super) fn compress(&mut self, record: &Bytes, out: &mut Vec<u8>) -> Option<u8> {
        if record.len() < RECORD_BYTES_MIN || looks_random(record) || is_filler(record) {
            return None;
        }
        self.sample(record);
        out.reserve(zstd_safe::compress_bound(record.len()));
        let len = match &self.dictionary {
            Some(dictionary) => self.context.compress_using_cdict(out, record, dictionary),
            None => self.context.compress(out, record, LEVEL),
        };
        (len.ok()? < record.len() - record.len() / 16).then_some(self.number)
    }

    fn period(&self) -> u64 {
        FIRST_PERIOD_BYTES << self.number
    }

    fn sample(&mut self, record: &[u8]) {
        let sample = &record[..record.len().min(SAMPLE_BYTES_MAX)];
        self.seen += sample.len() as u64;
        let due = self.seen.min(self.period()) * SAMPLES_BYTES / self.period();
        if (self.samples.len() as u64) < due {
            self.samples.extend_from_slice(sample);
            self.sample_lens.push(sample.len());
        }
    }

    /// At the end of a period, trains the next dictionary and returns it with its number.
    pub(super) fn train(&mut self) -> Option<(u8, Vec<u8>)> {
        if self.seen < self.period() || usize::from(self.number) + 1 == DICTIONARIES_MAX {
            return None;
        }
        self.seen = 0;
        let samples = std::mem::take(&mut self.samples);
        let lens = std::mem::take(&mut self.sample_lens);
        let bytes = self.period().min(SAMPLES_BYTES) / SAMPLED_PER_DICTIONARY_BYTE;
        // If training fails, the current dictionary stays in use.
        let trained =
            zstd::dict::from_continuous(&samples, &lens, (bytes - PAGE_SPARE_BYTES) as usize);

        let skips_one = self.is_bulk_load && self.number + 1 < BULK_LOAD_SKIPS_BEFORE;
        Some((self.number + 1 + u8::from(skips_one), trained.ok()?))
    }
}

/// Guesses from a sample whether the record is encrypted or already compressed. This is far cheaper
/// than trying to compress it.
fn looks_random(record: &[u8]) -> bool {
    let mut seen = [0_u64; 4];
    // Sample from the end, because a record starts with its key.
    let probed = record.iter().rev().step_by(record.len() / PROBED_BYTES);
    for byte in probed.take(PROBED_BYTES) {
        seen[usize::from(byte >> 6)] |= 1 << (byte & 63);
    }
    seen.iter().map(|bits| bits.count_ones()).sum::<u32>() > DISTINCT_BYTES_MAX
}

/// Whether the value is one repeated byte. Quota drills and capacity tests write such values to use
/// up space, so they stay uncompressed, as in etcd.
fn is_filler(record: &Bytes) -> bool {
    let value = KeyValue::decode(record.clone()).map_or_else(|_| record.clone(), |kv| kv.value);
    value
        .split_first()
        .is_some_and(|(_, rest)| value.starts_with(rest))
}
