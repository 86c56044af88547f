//! Encodes etcd's `.snap` file, from which releases before 3.7 read the members at startup.
//!
//! Its data is the tree of the v2 store as JSON, with the members under `/0/members`.
//!
//! etcd: server/etcdserver/api/{snap,v2store,membership/storev2.go}.

use ballast_api::etcdserverpb::Member;
use ballast_storage::LogPosition;
use prost::Message;
use serde_json::{Map, Value, json};

use crate::cli::etcd_wal::ConfState;
use crate::cli::target::Target;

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

pub(super) fn encode(target: &Target, LogPosition { term, index }: LogPosition) -> Vec<u8> {
    let members: Map<String, Value> = target.members.iter().map(member_node).collect();
    let root = json!({"Path": "/", "Children": {
        "0": {"Path": "/0", "Children": {"members": {"Path": "/0/members", "Children": members}}},
        "1": {"Path": "/1", "Children": {}},
    }});
    let members = ConfState {
        voters: target.member_ids(),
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
    let id = format!("{:x}", member.id);
    let path = format!("/0/members/{id}");
    let leaf =
        |name, value: Value| json!({"Path": format!("{path}/{name}"), "Value": value.to_string()});
    let children = json!({
        "attributes": leaf("attributes", json!({"name": member.name})),
        "raftAttributes": leaf("raftAttributes", json!({"peerURLs": member.peer_ur_ls})),
    });
    (id, json!({"Path": path, "Children": children}))
}
