//! Fuzzes a running member with protobuf and JSON requests.
//!
//! Every request must get a well-formed response, and the member must be able to replay its log.

use ballast_server::serve::rpc::wire::messages::framed;
use ballast_testkit::wait::TIMEOUT;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, Value};
use rand::prelude::*;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::{Fuzzer, NUMBERS};
use crate::harness::{Server, put};

/// Methods and their JSON paths. Membership changes are left out, because the member would dial the
/// generated URLs; so are calls that would make it refuse the remaining requests.
const METHODS: [(&str, &str); 18] = [
    ("etcdserverpb.KV/Range", "kv/range"),
    ("etcdserverpb.KV/RangeStream", "kv/range"),
    ("etcdserverpb.KV/Put", "kv/put"),
    ("etcdserverpb.KV/DeleteRange", "kv/deleterange"),
    ("etcdserverpb.KV/Txn", "kv/txn"),
    ("etcdserverpb.KV/Compact", "kv/compaction"),
    ("etcdserverpb.Watch/Watch", "watch"),
    ("etcdserverpb.Lease/LeaseGrant", "lease/grant"),
    ("etcdserverpb.Lease/LeaseRevoke", "lease/revoke"),
    ("etcdserverpb.Lease/LeaseKeepAlive", "lease/keepalive"),
    ("etcdserverpb.Lease/LeaseTimeToLive", "lease/timetolive"),
    ("etcdserverpb.Maintenance/HashKV", "maintenance/hashkv"),
    ("etcdserverpb.Auth/RoleAdd", "auth/role/add"),
    ("etcdserverpb.Auth/RoleGrantPermission", "auth/role/grant"),
    ("etcdserverpb.Auth/RoleRevokePermission", "auth/role/revoke"),
    ("v3lockpb.Lock/Lock", "lock/lock"),
    ("v3electionpb.Election/Proclaim", "election/proclaim"),
    ("v3electionpb.Election/Resign", "election/resign"),
];

impl Fuzzer {
    /// A message with few distinct keys, so that requests interact, and with extreme numbers.
    fn message(&mut self, kind: &MessageDescriptor, depth: u32) -> DynamicMessage {
        let mut message = DynamicMessage::new(kind.clone());
        for field in kind.fields() {
            let chance = match field.kind() {
                Kind::Message(_) | Kind::Bytes | Kind::String => 0.8 - 0.1 * f64::from(depth),
                _ => 0.3,
            };
            if !self.rng.random_bool(chance.max(0.0)) {
                continue;
            }
            let value = if field.is_list() {
                Value::List(
                    (0..self.rng.random_range(1..3))
                        .map(|_| self.value(&field.kind(), depth))
                        .collect(),
                )
            } else {
                self.value(&field.kind(), depth)
            };
            message.set_field(&field, value);
        }
        message
    }

    fn value(&mut self, kind: &Kind, depth: u32) -> Value {
        let text = *self.pick(&["\0", "a", "a/", "a/1", "b", "z"]);
        match kind {
            Kind::Message(kind) => Value::Message(self.message(kind, depth + 1)),
            Kind::Enum(_) => Value::EnumNumber(self.rng.random_range(-1..6)),
            Kind::Bool => Value::Bool(true),
            Kind::Int64 if self.rng.random() => Value::I64(self.rng.random_range(0..20)),
            Kind::Int64 => Value::I64(*self.pick(&NUMBERS) as i64),
            Kind::Bytes => Value::Bytes(text.into()),
            Kind::String => Value::String(text.into()),
            other => panic!("no generator for {other:?}"),
        }
    }
}

/// Returns whether the request succeeded.
async fn send(channel: &Channel, path: &str, as_json: bool, body: Bytes) -> bool {
    // Watches and contended locks end only at their deadline.
    let waits = path.to_lowercase().ends_with("watch") || path.contains("lock");
    let request = http::Request::post(path)
        .header(
            "content-type",
            if as_json {
                "application/json"
            } else {
                "application/grpc"
            },
        )
        .header("grpc-timeout", if waits { "10m" } else { "1H" });
    let request = request
        .body(tonic::body::Body::new(Full::new(body)))
        .unwrap();
    let (head, body) = match channel.clone().oneshot(request).await {
        Ok(response) => response.into_parts(),
        Err(error) => {
            // The channel enforces the deadline too.
            let status = Status::from_error(error.into());
            assert!(
                waits && status.code() == Code::Cancelled,
                "{path}: {status}"
            );
            return false;
        }
    };
    let body = body.collect().await.expect(path);
    if !as_json {
        let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers));
        return status.expect(path).code() == Code::Ok;
    }
    for line in String::from_utf8(body.to_bytes().into()).unwrap().lines() {
        let response: serde_json::Value = serde_json::from_str(line).expect(line);
        assert_ne!(response["code"], Code::Internal as i32, "{path}: {line}");
    }
    head.status.is_success()
}

async fn run(as_json: bool) {
    let mut fuzzer = Fuzzer::new(1000);
    let mut server = Server::start_with(&["--unsafe-no-fsync"]);
    let channel = server.channel().await;
    let pool = DescriptorPool::decode(ballast_api::DESCRIPTORS).unwrap();
    for _ in 0..fuzzer.cases {
        let (grpc_path, json_path) = fuzzer.pick(&METHODS);
        let (service, name) = grpc_path.split_once('/').unwrap();
        let service = pool.get_service_by_name(service).unwrap();
        let method = service
            .methods()
            .find(|method| method.name() == name)
            .unwrap();
        let message = fuzzer.message(&method.input(), 0);
        let (path, body) = match (as_json, fuzzer.rng.random_range(0..4)) {
            (true, 0) => (json_path, serde_json::to_vec(&message).unwrap()),
            (true, _) => (
                json_path,
                fuzzer.mutate(&serde_json::to_vec(&message).unwrap()),
            ),
            (false, 0) => (
                grpc_path,
                fuzzer.mutate(&framed(false, &message.encode_to_vec())),
            ),
            (false, 1) => (
                grpc_path,
                framed(false, &fuzzer.mutate(&message.encode_to_vec())).into(),
            ),
            (false, _) => (grpc_path, framed(false, &message.encode_to_vec()).into()),
        };
        fuzzer.input.clone_from(&body);
        let path = format!("{}/{path}", if as_json { "/v3" } else { "" });
        let sent = tokio::time::timeout(TIMEOUT, send(&channel, &path, as_json, body.into()));
        fuzzer.record(sent.await.expect(&path));
    }
    assert!(!server.log().contains("panicked"), "{}", server.log());
    server.kill_and_restart();
    server.kv().await.put(put("k", "v")).await.unwrap();
}

#[tokio::test]
async fn every_protobuf_request_is_answered() {
    run(false).await;
}

#[tokio::test]
async fn every_json_request_is_answered() {
    run(true).await;
}
