//! Finds what etcd before 3.6 keeps outside its database: the v2 store, and the current members.
//!
//! Both are in the newest `.snap` file and in the log that follows it. The database's list of
//! members can be stale: a restore by etcd 3.4 leaves the old cluster's in it.
//!
//! Promises: this only informs the import's warnings. A conditional delete of a v2 key is taken to
//! have succeeded, and the TTL of a v2 directory is ignored.
//!
//! etcd: server/etcdserver/apply_v2.go and api/v2store in release 3.5.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result};
use ballast_text::counted;
use prost::Message;
use serde::Deserialize;

use crate::tools::migrate::etcd_snap::Stored;
use crate::tools::migrate::etcd_wal::{Logged, Tail};

/// Where the v2 store keeps the keys of clients, and its own users.
const KEYS: &str = "/1/";
const USERS: &str = "/2/users/";
const NAMES_MAX: usize = 5;

#[derive(Message)]
struct V2Request {
    #[prost(string, tag = "2")]
    method: String,
    /// Not a string, because etcd accepts bytes that are not UTF-8.
    #[prost(bytes = "vec", tag = "3")]
    path: Vec<u8>,
    #[prost(bool, tag = "5")]
    dir: bool,
    #[prost(bytes = "vec", tag = "6")]
    prev_value: Vec<u8>,
    #[prost(uint64, tag = "7")]
    prev_index: u64,
    #[prost(bool, tag = "8")]
    prev_exist: bool,
    /// In nanoseconds since 1970, like `time`; 0 for never.
    #[prost(int64, tag = "9")]
    expiration: i64,
    #[prost(bool, tag = "12")]
    recursive: bool,
    #[prost(int64, tag = "15")]
    time: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Tree {
    root: Node,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    path: String,
    expire_time: Option<String>,
    /// None for a key.
    children: Option<BTreeMap<String, Node>>,
}

/// The state at the end of the log.
#[derive(Debug, Default)]
pub(super) struct OldState {
    pub(super) members: BTreeSet<u64>,
    /// The paths of the v2 store that hold a value, each with its expiration.
    paths: BTreeMap<String, i64>,
    /// The v2 store's clock, which the leader advances through the log.
    time: i64,
}

impl OldState {
    /// Starts from `snapshot`, or from the first entry if there is none.
    pub(super) fn read(snapshot: Option<Stored>, wal_dir: &Path) -> Result<Self> {
        let (mut state, mut after) = (Self::default(), 0);
        if let Some(snapshot) = snapshot {
            let tree: Tree = serde_json::from_str(&snapshot.v2_store)
                .with_context(|| format!("the v2 store at entry {}", snapshot.index))?;
            state.add(tree.root);
            (state.members, after) = (snapshot.members, snapshot.index);
        }
        Tail::read(wal_dir, after)?.replay(|index, logged| {
            logged.change(&mut state.members);
            if let Logged::V2(request) = logged {
                let request = V2Request::decode(request);
                state.apply(index, &request.with_context(|| format!("entry {index}"))?);
            }
            Ok(())
        })?;
        let time = state.time;
        state.paths.retain(|_, end| *end <= 0 || *end > time);
        Ok(state)
    }

    fn add(&mut self, node: Node) {
        if let Some(children) = node.children {
            for child in children.into_values() {
                self.add(child);
            }
            return;
        }
        // Go writes "never" as the year 1, which does not fit.
        let nanoseconds = |text: String| {
            let time: jiff::Timestamp = text.parse().ok()?;
            i64::try_from(time.as_nanosecond()).ok()
        };
        let expiration = node.expire_time.and_then(nanoseconds);
        self.paths.insert(node.path, expiration.unwrap_or(0));
    }

    fn apply(&mut self, index: u64, request: &V2Request) {
        let path = String::from_utf8_lossy(&request.path);
        let path = path.trim_end_matches('/');
        let only_updates =
            request.prev_exist || request.prev_index > 0 || !request.prev_value.is_empty();
        match request.method.as_str() {
            "SYNC" => self.time = request.time,
            "DELETE" => {
                self.paths.remove(path);
                if request.recursive {
                    let below = format!("{path}/")..format!("{path}0");
                    self.paths.extract_if(below, |_, _| true).for_each(drop);
                }
            }
            _ if request.dir => {}
            "PUT" if !only_updates || self.paths.contains_key(path) => {
                self.paths.insert(path.to_owned(), request.expiration);
            }
            // etcd numbers these keys too, though with another counter.
            "POST" => drop(
                self.paths
                    .insert(format!("{path}/{index}"), request.expiration),
            ),
            _ => {}
        }
    }

    /// A line for each kind of v2 data that exists.
    pub(super) fn warnings(&self) -> Vec<String> {
        let below = |root| -> Vec<&str> {
            let paths = self.paths.keys();
            paths.filter_map(|path| path.strip_prefix(root)).collect()
        };
        let (keys, users, mut lines) = (below(KEYS), below(USERS), Vec::new());
        if !keys.is_empty() {
            let tops: BTreeSet<_> = keys.iter().filter_map(|it| it.split('/').next()).collect();
            let names = tops.iter().take(NAMES_MAX);
            let names: Vec<_> = names
                .map(|top| format!("{:?}", format!("/{top}")))
                .collect();
            let more = if tops.len() > NAMES_MAX { ", ..." } else { "" };
            lines.push(format!(
                "warning: did not import {} of the v2 API, under {}{more}; Ballast does not \
                 serve that API, so keep etcd's directory if you need them",
                counted(keys.len(), "key"),
                names.join(", ")
            ));
        }
        if !users.is_empty() {
            let users = counted(users.len(), "user");
            lines.push(format!("warning: did not import {users} of the v2 API"));
        }
        lines
    }
}
