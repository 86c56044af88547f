//! Tells the program when a call waits for the disk, where the caller cannot know that.
//!
//! Most reads find their data in memory, and most values are dropped without deleting a file.

use std::sync::OnceLock;

/// Must call its argument, which does the waiting.
type Wrapper = fn(&mut dyn FnMut());

static WRAPPER: OnceLock<Wrapper> = OnceLock::new();

/// Sets the wrapper for all stores and logs of this process. Later calls are ignored.
pub fn wrap_with(wrapper: Wrapper) {
    WRAPPER.get_or_init(|| wrapper);
}

pub(crate) fn run<T>(work: impl FnOnce() -> T) -> T {
    let Some(wrapper) = WRAPPER.get() else {
        return work();
    };
    let (mut work, mut result) = (Some(work), None);
    wrapper(&mut || result = work.take().map(|work| work()));
    result.expect("the wrapper calls its argument once")
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use super::*;
    use crate::LogPosition;
    use crate::backend::EngineKind;
    use crate::mvcc::{Store, StoreOptions};
    use crate::revision::Revision;

    thread_local! {
        static READS: Cell<u32> = const { Cell::new(0) };
    }

    #[test]
    fn only_reads_from_the_engine_are_wrapped() {
        wrap_with(|read| {
            READS.set(READS.get() + 1);
            read();
        });
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions {
            dir: dir.path().join("db"),
            engine: EngineKind::Redb,
            value_cache_bytes: 1 << 20,
            engine_cache_bytes: 1 << 20,
            compaction_batch_limit: 1000,
            compaction_sleep: Duration::ZERO,
            batch_interval: Duration::ZERO,
            batch_limit: 1000,
        };
        let is_wrapped = |read: &dyn Fn() -> bool| {
            READS.set(0);
            assert!(read(), "the record is found");
            READS.get() > 0
        };
        let wrapped_reads = |store: &Store| {
            let record = || store.view().record(Revision::new(2, 0)).unwrap().is_some();
            let events = || store.view().events(2, usize::MAX).unwrap().0.len() == 1;
            [is_wrapped(&record), is_wrapped(&events)]
        };
        let store = Store::open(options.clone()).unwrap();
        store.set_log_synced(1);
        let mut txn = store.begin(LogPosition { term: 1, index: 1 });
        txn.put("k".into(), "v".into(), 0).unwrap();
        drop(txn.commit());
        assert_eq!(wrapped_reads(&store), [false, false]);
        store.close().unwrap();
        drop(store);
        assert_eq!(wrapped_reads(&Store::open(options).unwrap()), [true, true]);
    }
}
