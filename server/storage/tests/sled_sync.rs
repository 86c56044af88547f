//! Tests that a failed sled sync fails the write and all later ones.
//!
//! This is a separate test binary, because the injected failure affects the whole process.

use ballast_storage::backend::{Batch, EngineKind};
use bytes::Bytes;

fn batch(number: u8) -> Batch {
    let mut batch = Batch::default();
    batch.put("number", vec![number]);
    batch.put(format!("k{number}"), vec![number; 1000]);
    batch
}

#[test]
fn a_failed_sync_ends_the_write_with_an_error_whichever_call_it_is() {
    // A batch takes two or three syncs on several threads. Start the failure at each of them in
    // turn.
    for skipped in 1..=4 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("000001.sled");
        let engine = EngineKind::Sled.open(&path, 1 << 20).unwrap();
        engine.write(&batch(1)).unwrap();
        ballast_sync_shim::fail_from(ballast_sync_shim::calls() + skipped);
        let mut failed = None;
        for number in 2..20 {
            if let Err(error) = engine.write(&batch(number)) {
                failed = Some((number, error.to_string()));
                break;
            }
        }
        let (number, error) = failed.expect("no sync failed");
        assert!(error.contains("000001.sled"), "{error}");
        // Writes must keep failing when syncs work again: the failed sync may have lost data.
        ballast_sync_shim::fail_from(u64::MAX);
        engine.write(&batch(30)).unwrap_err();
        drop(engine);
        let engine = EngineKind::Sled.open(&path, 1 << 20).unwrap();
        let found = engine.get(b"number").unwrap().unwrap()[0];
        // The failed batch is either complete or absent, and no later batch exists.
        assert!(
            found == number - 1 || found == number,
            "{found} of {number}"
        );
        let last = engine.get(format!("k{found}").as_bytes()).unwrap();
        assert_eq!(last, Some(Bytes::from(vec![found; 1000])));
        let further = engine.get(format!("k{}", found + 1).as_bytes()).unwrap();
        assert_eq!(further, None);
    }
}
