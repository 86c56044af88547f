//! One small archive that is written once, and of which each test gets a copy to read or to damage.
//!
//! Each revision adds one key, and has a segment of its own. No base is proved.

use std::sync::LazyLock;

use ballast_archive::layout::Object;

use super::bucket::{Bucket, Objects};
use super::{Archiver, NO_PROOFS};
use crate::harness::Cluster;

pub(super) const FIRST_BASE: i64 = 2;
pub(super) const SECOND_BASE: i64 = 4;
pub(super) const LAST: i64 = 9;

static OBJECTS: LazyLock<Objects> = LazyLock::new(|| {
    // The caller may be inside a runtime already.
    let thread = std::thread::spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(write()));
    thread.join().unwrap()
});

async fn write() -> Objects {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    assert_eq!(member.put("first", "v").await.unwrap(), FIRST_BASE);
    let mut last_base = None;
    // Another note brings another base.
    for (note, base, last) in [("a", FIRST_BASE, SECOND_BASE), ("b", SECOND_BASE, LAST)] {
        let mut archiver = Archiver::spawn(&bucket, [member], &[NO_PROOFS, "--note", note]);
        last_base = archiver
            .until("a base", |it| it.last_base > last_base)
            .await
            .last_base;
        for revision in base + 1..=last {
            member.put(&format!("k{revision}"), "v").await.unwrap();
            archiver.reaches(revision).await;
        }
        archiver.stop().await;
    }
    bucket.objects()
}

pub(super) fn copy() -> Bucket {
    Bucket::with(&OBJECTS)
}

/// The key of the segment that holds `revision`.
pub(super) fn segment(bucket: &Bucket, revision: i64) -> String {
    let holds = |object| match object {
        Object::Segment(it) => it.from.revision < revision && revision <= it.to.revision,
        _ => false,
    };
    bucket.find(holds).remove(0)
}

/// The keys of the data of both bases.
pub(super) fn bases(bucket: &Bucket) -> [String; 2] {
    let keys = bucket.find(|object| matches!(object, Object::BaseData { .. }));
    keys.try_into().unwrap()
}
