//! Tests specific to the redb engine; `tests/storage/engine.rs` covers all engines.

use std::assert_matches;
use std::fs;

use super::*;
use crate::backend::batch;

const CACHE: u64 = 1 << 20;

fn summed(engine: &Redb) -> Tally {
    let mut tally = Tally::default();
    tally.add_all(&engine.scan(b"", &[RESERVED_PREFIX], usize::MAX).unwrap());
    tally
}

#[test]
fn the_tally_matches_the_contents_after_overwrites_deletes_and_reopens() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.redb");
    let engine = Redb::open(&path, CACHE).unwrap();
    assert_eq!(engine.tally().unwrap(), Some(Tally::default()));
    engine
        .write(&batch(&[
            ("a", Some(b"1")),
            ("b", Some(b"2")),
            ("a", Some(b"3")),
        ]))
        .unwrap();
    engine
        .write(&batch(&[("b", None), ("c", None), ("d", Some(b""))]))
        .unwrap();
    let tally = engine.tally().unwrap().unwrap();
    assert_eq!((tally.pairs, tally), (2, summed(&engine)));
    drop(engine);
    let engine = Redb::open(&path, CACHE).unwrap();
    assert_eq!(engine.tally().unwrap(), Some(tally));
    assert_eq!(summed(&engine), tally);
    let own = Batch::from(vec![(Bytes::from_static(&TALLY_KEY), None)]);
    engine.write(&own).unwrap_err();
}

/// Simulates a kill by copying the file of the open database.
#[test]
fn a_lazy_write_is_visible_at_once_and_durable_after_the_next_synced_write() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.redb");
    let engine = Redb::open(&path, CACHE).unwrap();
    engine.write(&batch(&[("a", Some(b"1"))])).unwrap();
    let long = vec![7; 300_000];
    let lazily = batch(&[("a", None), ("b", Some(&long))]);
    engine.write_lazily(&lazily).unwrap();
    assert_eq!(engine.get(b"a").unwrap(), None);
    assert_eq!(engine.get(b"b").unwrap().unwrap(), long);
    let killed = |name: &str| {
        let copy = dir.path().join(name);
        fs::copy(&path, &copy).unwrap();
        Redb::open(&copy, CACHE).unwrap()
    };
    let before = killed("before.redb");
    assert_eq!(before.get(b"a").unwrap().unwrap(), &b"1"[..]);
    assert_eq!(before.get(b"b").unwrap(), None);
    assert_eq!(before.tally().unwrap(), Some(summed(&before)));
    engine.write(&batch(&[("c", Some(b"3"))])).unwrap();
    let after = killed("after.redb");
    assert_eq!(after.get(b"a").unwrap(), None);
    assert_eq!(after.get(b"b").unwrap().unwrap(), long);
    assert_eq!(after.get(b"c").unwrap().unwrap(), &b"3"[..]);
    assert_eq!(after.tally().unwrap(), Some(summed(&after)));
}

/// Flips a bit in every occurrence of `part` in the file.
fn flip(path: &Path, part: &[u8]) {
    let mut bytes = fs::read(path).unwrap();
    let places: Vec<usize> = bytes
        .windows(part.len())
        .enumerate()
        .filter(|(_, window)| *window == part)
        .map(|(at, _)| at)
        .collect();
    assert!(!places.is_empty());
    for at in places {
        bytes[at] ^= 1;
    }
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_flipped_bit_in_a_value_or_a_key_is_named_when_it_is_read() {
    for part in [&b"a value of its own"[..], b"key of its own"] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.redb");
        let engine = Redb::open(&path, CACHE).unwrap();
        let ops = [
            ("key of its own", Some(&b"a value of its own"[..])),
            ("other", Some(b"sound")),
        ];
        engine.write(&batch(&ops)).unwrap();
        drop(engine);
        flip(&path, part);
        let engine = Redb::open(&path, CACHE).unwrap();
        let error = engine
            .scan(b"", &[RESERVED_PREFIX], usize::MAX)
            .unwrap_err();
        assert_matches!(error, StorageError::DamagedRecord { .. }, "{error}");
        assert!(error.to_string().contains("ey of its own"), "{error}");
        assert_eq!(engine.get(b"other").unwrap().unwrap(), b"sound"[..]);
        assert!(!matches!(engine.get(b"key of its own"), Ok(Some(_))));
    }
}

#[test]
fn a_file_without_a_tally_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.redb");
    drop(Database::create(&path).unwrap());
    let error = Redb::open(&path, CACHE).unwrap_err().to_string();
    assert!(error.contains("x.redb"), "{error}");
}

/// Swapping two pages leaves every checksum and the tally intact.
#[test]
fn pages_that_changed_places_are_found_by_a_scan() {
    pages_change_places('l');
    pages_change_places('k');
}

fn pages_change_places(table: char) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.redb");
    let engine = Redb::open(&path, CACHE).unwrap();
    let mut all = Batch::default();
    for number in 0..64 {
        all.put(format!("{table}{number:03}"), vec![b'v'; 900]);
    }
    engine.write(&all).unwrap();
    assert_eq!(engine.scan(b"k", b"m", usize::MAX).unwrap().len(), 64);
    drop(engine);
    let mut bytes = fs::read(&path).unwrap();
    let leaf_of = |bytes: &[u8], key: &[u8]| {
        let holds = |page: &[u8], words: &[u8]| page.windows(words.len()).any(|it| it == words);
        let is_it = |page: &&[u8]| holds(page, key) && holds(page, &[b'v'; 900]);
        let pages = bytes.chunks(4096).enumerate();
        let found = pages
            .filter(|(_, page)| is_it(page))
            .map(|(at, _)| at * 4096);
        found.collect::<Vec<_>>()
    };
    let [low, high] = [5, 47].map(|n| leaf_of(&bytes, format!("{table}{n:03}").as_bytes()));
    let (&[low], &[high]) = (&low[..], &high[..]) else {
        panic!("{low:?} {high:?}");
    };
    let (front, back) = bytes.split_at_mut(high);
    front[low..][..4096].swap_with_slice(&mut back[..4096]);
    fs::write(&path, &bytes).unwrap();

    // A defragmentation opens its copy under another name, and keeps it open after the rename.
    let unpublished = dir.path().join("x.redb.new");
    fs::rename(&path, &unpublished).unwrap();
    let engine = Redb::open(&unpublished, CACHE).unwrap();
    let assert_damage_in = |name: &str| {
        let scanned = engine.scan(b"k", b"m", usize::MAX);
        let error = scanned.map(|pairs| pairs.len()).unwrap_err().to_string();
        assert!(error.contains("out of order"), "{error}");
        let mut words = error.split([' ', ':']);
        assert!(words.any(|word| word.ends_with(name)), "{error}");
    };
    assert_damage_in("x.redb.new");
    fs::rename(&unpublished, &path).unwrap();
    assert_damage_in("x.redb");
}

/// A backend that panics on write once `is_closing` is set. redb writes while closing.
#[derive(Debug)]
struct PanickingBackend {
    memory: redb::backends::InMemoryBackend,
    is_closing: Arc<AtomicBool>,
}

impl redb::StorageBackend for PanickingBackend {
    fn len(&self) -> Result<u64, BackendError> {
        self.memory.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.memory.read(offset, out)
    }
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.memory.set_len(len)
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        self.memory.sync_data()
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        assert!(!self.is_closing.load(Ordering::Relaxed), "injected panic");
        self.memory.write(offset, data)
    }
}

#[test]
fn a_panic_during_close_is_contained() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.redb");
    let is_closing = Arc::new(AtomicBool::new(false));
    let backend = || PanickingBackend {
        memory: redb::backends::InMemoryBackend::new(),
        is_closing: Arc::clone(&is_closing),
    };
    for unwinding in [false, true] {
        is_closing.store(false, Ordering::Relaxed);
        let mut engine = Redb::open(&path, CACHE).unwrap();
        engine.database = Some(Database::builder().create_with_backend(backend()).unwrap());
        engine.write(&batch(&[("a", Some(b"1"))])).unwrap();
        is_closing.store(true, Ordering::Relaxed);
        let ended = catch_panic(move || {
            let _engine = engine;
            assert!(!unwinding, "something else panicked");
        });
        let reason = ended.err();
        assert_eq!(reason.is_some(), unwinding, "{reason:?}");
        assert!(reason.is_none_or(|reason| reason.contains("something else")));
    }
}

#[test]
fn a_database_larger_than_its_cache_reuses_the_pages_that_it_has_replaced() {
    const VALUE_BYTES: usize = 100_000;
    let dir = tempfile::tempdir().unwrap();
    let engine = Redb::open(&dir.path().join("x.redb"), CACHE).unwrap();
    let write = |number: u8| {
        let key = format!("key-{}", number % 20);
        let value = vec![number; VALUE_BYTES];
        engine.write(&batch(&[(&key, Some(&value))])).unwrap();
    };

    (0..40).for_each(write);
    assert!(summed(&engine).bytes > CACHE);
    let before = engine.size().unwrap().allocated;

    (40..140).for_each(write);
    let growth = engine.size().unwrap().allocated.saturating_sub(before);
    assert!(growth < 5 * VALUE_BYTES as u64, "{growth}");
}
