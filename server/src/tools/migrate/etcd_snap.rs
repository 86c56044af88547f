//! Reads and writes etcd's `.snap` file, from which releases before 3.7 take the members.
//!
//! Its data is the tree of the v2 store as JSON, with the members under `/0/members`.
//!
//! etcd: server/etcdserver/api/{snap,v2store,membership/storev2.go}.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use ballast_api::MemberId;
use ballast_api::etcdserverpb::Member;
use ballast_storage::LogPosition;
use prost::Message;
use serde_json::{Map, Value, json};

use super::etcd_wal::ConfState;
use crate::tools::offline::target::Target;

#[derive(Message)]
struct Checksummed {
    #[prost(uint32, required, tag = "1")]
    crc: u32,
    #[prost(bytes = "vec", tag = "2")]
    snapshot: Vec<u8>,
}

#[derive(Message)]
struct Snapshot {
    #[prost(string, tag = "1")]
    v2_store: String,
    #[prost(message, required, tag = "2")]
    metadata: Metadata,
}

#[derive(Message)]
struct Metadata {
    #[prost(message, required, tag = "1")]
    members: ConfState,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
}

/// The state after the log entry `index`.
#[derive(Debug)]
pub(super) struct Stored {
    pub(super) index: u64,
    pub(super) members: BTreeSet<u64>,
    pub(super) v2_store: String,
}

/// Reads the newest file in `dir` that is not ahead of the log entry `last`.
pub(super) fn read_newest(dir: &Path, last: u64) -> Result<Option<Stored>> {
    let index_of = |path: &Path| {
        let name = path.file_name()?.to_str()?.strip_suffix(".snap")?;
        u64::from_str_radix(name.split_once('-')?.1, 16).ok()
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("open {}", dir.display()))? {
        let path = entry?.path();
        let index = index_of(&path).filter(|index| *index <= last);
        found.extend(index.map(|index| (index, path)));
    }
    let newest = found.into_iter().max();
    let read = |(_, path): (u64, PathBuf)| read(&path).context(path.display().to_string());
    newest.map(read).transpose()
}

fn read(path: &Path) -> Result<Stored> {
    let Checksummed { crc, snapshot } = Checksummed::decode(&fs::read(path)?[..])?;
    ensure!(crc == crc32c::crc32c(&snapshot), "the checksum is wrong");
    let Snapshot { v2_store, metadata } = Snapshot::decode(&snapshot[..])?;
    let ConfState { voters, learners } = metadata.members;
    Ok(Stored {
        index: metadata.index,
        members: voters.into_iter().chain(learners).collect(),
        v2_store,
    })
}

pub(super) fn encode(target: &Target, LogPosition { term, index }: LogPosition) -> Vec<u8> {
    let members: Map<String, Value> = target.members.iter().map(member_node).collect();
    let root = json!({"Path": "/", "Children": {
        "0": {"Path": "/0", "Children": {"members": {"Path": "/0/members", "Children": members}}},
        "1": {"Path": "/1", "Children": {}},
    }});
    let members = ConfState {
        voters: target.member_ids(),
        learners: Vec::new(),
    };
    let snapshot = Snapshot {
        v2_store: json!({"Root": root}).to_string(),
        metadata: Metadata {
            members,
            index,
            term,
        },
    };
    let snapshot = snapshot.encode_to_vec();
    let crc = crc32c::crc32c(&snapshot);
    Checksummed { crc, snapshot }.encode_to_vec()
}

fn member_node(member: &Member) -> (String, Value) {
    let id = MemberId(member.id).to_string();
    let path = format!("/0/members/{id}");
    let leaf =
        |name, value: Value| json!({"Path": format!("{path}/{name}"), "Value": value.to_string()});
    let children = json!({
        "attributes": leaf("attributes", json!({"name": member.name})),
        "raftAttributes": leaf("raftAttributes", json!({"peerURLs": member.peer_ur_ls})),
    });
    (id, json!({"Path": path, "Children": children}))
}
