//! A member's clients while they move between its main thread and its pool.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::wait::TIMEOUT;
use futures::future::try_join_all;
use pb::request_op::Request;

use crate::harness::{Server, WatchStream, put, txn};

/// Whether a thread of the pool has run for a clock tick.
fn has_used_pool(server: &Server) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{}/task", server.pid())).unwrap();
    let mut stats =
        threads.filter_map(|it| std::fs::read_to_string(it.ok()?.path().join("stat")).ok());
    stats.any(|stat| {
        let fields: Vec<&str> = stat.split_whitespace().collect();
        fields[1] == "(pool)" && fields[13..15] != ["0", "0"]
    })
}

#[tokio::test]
async fn a_busy_member_uses_its_pool_and_an_open_watch_misses_nothing() {
    let server = Server::start();
    let mut watch = WatchStream::open(&server).await;
    let create = pb::WatchCreateRequest {
        key: "0".into(),
        ..Default::default()
    };
    let mut revision = watch.create(create).await.header.unwrap().revision;
    let kv = server.kv().await;
    let puts = txn((0..100).map(|key| Request::RequestPut(put(key.to_string(), "v"))));
    let rounds = async {
        loop {
            let writes = (0..100).map(|_| async { kv.clone().txn(puts.clone()).await });
            let last = revision + try_join_all(writes).await.unwrap().len() as i64;
            while revision < last {
                for event in watch.next().await.events {
                    revision += 1;
                    assert_eq!(event.kv.unwrap().mod_revision, revision);
                }
            }
            if has_used_pool(&server) {
                break;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, rounds).await.unwrap();
}
