//! Compresses records one by one with zstd, by dictionaries that are trained on the records before them.
//!
//! Objects of Kubernetes have more in common with each other than within themselves, and a read must not unpack a record's neighbours: hence
//! dictionaries. The first is trained after [`FIRST_PERIOD_BYTES`], each further one after twice as much as the last, so they stay few.
//!
//! Not here: where records and dictionaries are stored (records.rs).

use std::cell::RefCell;
use std::sync::OnceLock;

use ballast_api::mvccpb::KeyValue;
use bytes::Bytes;
use prost::Message;
use zstd::zstd_safe::{self, CCtx, CDict, DCtx, DDict};

const LEVEL: i32 = 1;
/// A shorter record saves too little for the time.
const RECORD_BYTES_MIN: usize = 192;
/// Of so many random bytes 101 differ, give or take 4; of text or protobuf about 45.
const PROBED_BYTES: usize = 128;
const DISTINCT_BYTES_MAX: u32 = 84;

/// The last is trained after a terabyte. Number 0 is the empty dictionary.
const DICTIONARIES_MAX: usize = 24;
const FIRST_PERIOD_BYTES: u64 = 128 << 10;
/// Taken evenly from the records of a period. Training on them takes the committer some tens of milliseconds.
const SAMPLES_BYTES: u64 = 512 << 10;
const SAMPLE_BYTES_MAX: usize = 16 << 10;
const SAMPLED_PER_DICTIONARY_BYTE: u64 = 8;
/// A dictionary is so much less than a power of two, to fit its page.
const PAGE_SPARE_BYTES: u64 = 64;

thread_local! {
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// The dictionaries of a database, by number, for its readers.
#[derive(Default)]
pub(super) struct Dictionaries([OnceLock<DDict<'static>>; DICTIONARIES_MAX]);

impl Dictionaries {
    /// None when it is no dictionary, or its number is not free.
    pub(super) fn add(&self, number: u8, dictionary: &[u8]) -> Option<()> {
        let place = self.0.get(usize::from(number))?;
        place.set(DDict::try_create(dictionary)?).ok()
    }

    /// Replaces what is in `out`. None when the frame was not made with this dictionary.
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
    /// Bytes that could have been samples since the last training, or the open.
    seen: u64,
    samples: Vec<u8>,
    sample_lens: Vec<usize>,
}

impl Compressor {
    /// Compresses with this dictionary from now on. None when it is no dictionary.
    pub(super) fn adopt(&mut self, number: u8, dictionary: &[u8]) -> Option<()> {
        self.dictionary = Some(CDict::try_create(dictionary, LEVEL)?);
        self.number = number;
        Some(())
    }

    /// Puts a frame into the empty `out` and answers its dictionary's number. None when the record is better stored as it is.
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

    /// The next dictionary and its number, once a period is over.
    pub(super) fn train(&mut self) -> Option<(u8, Vec<u8>)> {
        if self.seen < self.period() || usize::from(self.number) + 1 == DICTIONARIES_MAX {
            return None;
        }
        self.seen = 0;
        let samples = std::mem::take(&mut self.samples);
        let lens = std::mem::take(&mut self.sample_lens);
        let bytes = self.period().min(SAMPLES_BYTES) / SAMPLED_PER_DICTIONARY_BYTE;
        // Samples that give no dictionary leave the present one in use.
        let trained =
            zstd::dict::from_continuous(&samples, &lens, (bytes - PAGE_SPARE_BYTES) as usize);
        Some((self.number + 1, trained.ok()?))
    }
}

/// Encrypted or compressed already, to judge by bytes from all over it. Far cheaper than to try.
fn looks_random(record: &[u8]) -> bool {
    let mut seen = [0_u64; 4];
    // From the end: a record begins with its key.
    let probed = record.iter().rev().step_by(record.len() / PROBED_BYTES);
    for byte in probed.take(PROBED_BYTES) {
        seen[usize::from(byte >> 6)] |= 1 << (byte & 63);
    }
    seen.iter().map(|bits| bits.count_ones()).sum::<u32>() > DISTINCT_BYTES_MAX
}

/// A value of one repeated byte is written to take up room, in quota drills and capacity tests. It does so here as in etcd.
fn is_filler(record: &Bytes) -> bool {
    let value = KeyValue::decode(record.clone()).map_or_else(|_| record.clone(), |kv| kv.value);
    value
        .split_first()
        .is_some_and(|(_, rest)| value.starts_with(rest))
}
