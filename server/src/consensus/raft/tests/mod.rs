//! Tests whole members, with a real WAL and store.

mod apply;
mod follower;
mod member;
mod openraft;
mod reads;

use std::path::Path;
use std::sync::Arc;

use ballast_api::etcdserverpb::{InternalRaftRequest, PutRequest};
use ballast_storage::mvcc::{RangeOptions, Store};
use bytes::Bytes;

use crate::consensus::raft::testing::{PutApplier, options, store};
use crate::consensus::raft::{ProposeError, RaftNode, RaftOptions};

struct Member {
    node: Arc<RaftNode>,
    store: Arc<Store>,
}

async fn start(dir: &Path) -> Member {
    start_with(dir, options(dir)).await
}

async fn start_with(dir: &Path, options: RaftOptions) -> Member {
    let store = store(dir);
    let apply = Arc::new(PutApplier(Arc::clone(&store)));
    let node = RaftNode::start(options, Arc::clone(&store), apply)
        .await
        .unwrap();
    Member { node, store }
}

impl Member {
    async fn put(&self, key: &str, value: &str) -> Result<i64, ProposeError> {
        let put = PutRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_bytes()),
            ..PutRequest::default()
        };
        let request = InternalRaftRequest {
            put: Some(put),
            ..InternalRaftRequest::default()
        };
        Ok(self.node.propose(request).await?.revision)
    }

    async fn get(&self, key: &str) -> Option<Bytes> {
        self.node.read_barrier().await.unwrap();
        let view = self.store.view();
        let found = view
            .range(key.as_bytes(), b"", &RangeOptions::default())
            .unwrap();
        found.kvs.first().map(|kv| kv.value.clone())
    }

    async fn stop(self) {
        self.node.shutdown().await;
        self.store.close().unwrap();
    }
}
