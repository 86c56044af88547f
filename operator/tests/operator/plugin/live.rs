//! Tests the commands that ask members, with a script for kubectl and gRPC servers on loopback.

use std::fs;

use axum::extract::Request;
use axum::response::IntoResponse;
use ballast_api::MemberId;
use ballast_api::ballast::v1::slowness::Cause;
use ballast_api::ballast::v1::{
    Mismatches, PrefixUsage, Timings, UsageResponse, Writer, WritersResponse,
};
use ballast_api::etcdserverpb::{ResponseHeader, StatusResponse};
use ballast_api::supervision::status::{MISMATCHES, TIMINGS};
use prost::Message as _;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic_prost::ProstCodec;

use super::{assert_has, folder_with_kubectl, run, run_with};
use crate::mismatch::lower;
use crate::slow::slowness;
use crate::support::backup;
use crate::support::world::{BACKUPS, CLAIMS, PODS, World};

/// Forwards to the port in the file that is named after the pod.
const KUBECTL: &str = r#"#!/bin/sh
port=$(cat "$(dirname "$0")/${6#pod/}") || { echo 'error: pod is not running' >&2; exit 1; }
echo "Forwarding from 127.0.0.1:$port -> 2379"
"#;

/// A member at this revision reports a slow name look-up.
const SLOW_REVISION: i64 = 77;
/// A member at this revision reports that `sample-0` lacks writes.
const LOWER_REVISION: i64 = 78;

/// A store of three members in plain text, of which none is reachable yet.
struct Store {
    world: World,
    folder: TempDir,
}

impl Store {
    async fn new() -> Self {
        let folder = folder_with_kubectl(KUBECTL);
        let world = World::replicated(json!({ "tls": { "mode": "Disabled" } })).await;
        let for_backups = json!({ "metadata": { "name": "sample-backup" } });
        world.kube.put(CLAIMS, for_backups);
        Self { world, folder }
    }

    async fn serve(&self, member: &str, cluster_id: u64, revision: i64) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        fs::write(self.folder.path().join(member), port.to_string()).unwrap();
        let header = ResponseHeader {
            cluster_id,
            revision,
            ..ResponseHeader::default()
        };
        let router = axum::Router::new().fallback(move |request| answer(header, request));
        tokio::spawn(async { axum::serve(listener, router).await });
    }

    async fn run(&self, line: &str) -> Result<String, String> {
        let output = run_with(&self.world, &self.folder.path().join("kubectl"), line).await?;
        let line = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n";
        Ok(output.lines().map(line).collect())
    }
}

async fn answer(header: ResponseHeader, request: Request) -> axum::response::Response {
    let (header, window_seconds) = (Some(header), 2.0);
    match request.uri().path() {
        "/etcdserverpb.Maintenance/Status" => {
            let status = StatusResponse {
                header,
                db_size: 5 << 10,
                db_size_in_use: 3 << 10,
                db_size_quota: 1 << 30,
                ..StatusResponse::default()
            };
            let mut response = respond(request, status).await;
            if header.is_some_and(|header| header.revision == SLOW_REVISION) {
                let timings = Timings {
                    slow: vec![slowness(Cause::NameLookup, "sample-2", 1200)],
                    ..Timings::default()
                };
                let mut metadata = MetadataMap::new();
                metadata.insert_bin(TIMINGS, MetadataValue::from_bytes(&timings.encode_to_vec()));
                response.headers_mut().extend(metadata.into_headers());
            }
            if header.is_some_and(|header| header.revision == LOWER_REVISION) {
                let reported = Mismatches {
                    mismatches: vec![lower(0, 2)],
                    stopped: true,
                    ..Mismatches::default()
                };
                let value = MetadataValue::from_bytes(&reported.encode_to_vec());
                let mut metadata = MetadataMap::new();
                metadata.insert_bin(MISMATCHES, value);
                response.headers_mut().extend(metadata.into_headers());
            }
            response
        }
        "/ballast.v1.Insight/Usage" => {
            let events = PrefixUsage {
                prefix: "/events\n/".into(),
                bytes: 2 << 20,
                keys: 7,
                revisions: 900,
                writes: 10,
                ..PrefixUsage::default()
            };
            let (total, prefixes) = (Some(events.clone()), vec![events]);
            respond(
                request,
                UsageResponse {
                    header,
                    total,
                    prefixes,
                    window_seconds,
                    ..UsageResponse::default()
                },
            )
            .await
        }
        _ => {
            let writer = |name: &str, bytes| Writer {
                host: "10.0.0.1".to_owned(),
                common_name: name.to_owned(),
                requests: 4,
                bytes,
                ..Writer::default()
            };
            let writers = vec![writer("runaway", 2048), writer("calm", 10)];
            respond(
                request,
                WritersResponse {
                    header,
                    writers,
                    others: None,
                    window_seconds,
                },
            )
            .await
        }
    }
}

async fn respond<M>(request: Request, message: M) -> axum::response::Response
where
    M: prost::Message + Clone + 'static,
{
    let service = tower::service_fn(move |_: tonic::Request<()>| {
        std::future::ready(Ok::<_, tonic::Status>(tonic::Response::new(
            message.clone(),
        )))
    });
    let mut grpc = tonic::server::Grpc::new(ProstCodec::<M, ()>::default());
    grpc.unary(service, request).await.into_response()
}

#[tokio::test]
async fn status_shows_the_revisions_lag_and_sizes_that_the_members_report_now() {
    let store = Store::new().await;
    store.serve("sample-0", 0xabc, 1200).await;
    store.serve("sample-1", 0xabc, 1170).await;
    let uid = store.world.cluster()["metadata"]["uid"].take();
    let uid = uid.as_str().unwrap();
    for (name, day, succeeded) in [("a", 3, true), ("b", 2, true), ("c", 1, false)] {
        let mut object = json!(backup(name, uid, Some(succeeded)));
        object["status"]["completionTime"] = json!(format!("2026-03-0{day}T00:00:00Z"));
        store.world.kube.put(BACKUPS, object);
    }
    store.world.settle().await;
    let status = store.run("status sample").await.unwrap();
    for fragment in [
        "Revision: 1200, largest lag 30\n",
        "Database: 5.0 KiB of 1.0 GiB quota, 3.0 KiB in use",
        &format!("Backups kept: 2 in pvc://sample-backup/{uid}/\n"),
        "Oldest backup: b, revision 1000",
        "200 revisions behind",
        " 1200 0 5.0 KiB 3.0 KiB ",
        " 1170 30 5.0 KiB 3.0 KiB ",
        " - - 200.0 MiB* 190.0 MiB* ",
        "* Not current",
        "No figures from sample-2: error: pod is not running",
    ] {
        assert_has(&status, fragment);
    }
    let members = store.run("members sample -o json").await.unwrap();
    let members: Value = serde_json::from_str(&members).unwrap();
    assert_eq!(members[1]["live"]["lag"], 30);
}

#[tokio::test]
async fn status_counts_no_revisions_across_a_restore() {
    let store = Store::new().await;
    let floor = ballast_operator::agent::revision_floor(ballast_operator::clock::now().0);
    store.serve("sample-0", 0xabc, floor).await;
    let uid = store.world.cluster()["metadata"]["uid"].take();
    let earlier = backup("b", uid.as_str().unwrap(), Some(true));
    store.world.kube.put(BACKUPS, json!(earlier));
    store.world.settle().await;

    let status = store.run("status sample").await.unwrap();
    assert_has(&status, "ago, from before the last restore");
}

#[tokio::test]
async fn status_ignores_another_clusters_revision_and_reports_one_ahead_of_the_clock() {
    let store = Store::new().await;
    store.serve("sample-0", 0xdef, 1 << 60).await;
    let status = store.run("status sample").await.unwrap();
    assert_has(&status, "Revision: unknown");
    assert_has(&status, "Database: 200.0 MiB*");
    assert_has(&status, "sample-0: it has the data of another cluster");
    assert!(!status.contains("RevisionAheadOfClock"));
    store.serve("sample-0", 0xabc, 1 << 60).await;
    assert_has(
        &store.run("status sample").await.unwrap(),
        "RevisionAheadOfClock",
    );
}

#[tokio::test]
async fn status_names_what_is_slow_from_the_members_or_else_from_the_condition() {
    let store = Store::new().await;
    let slow = vec![slowness(Cause::Disk, "", 450)];
    store.world.store.state().slow.insert(MemberId(2), slow);
    store.world.settle().await;
    let status = store.run("status sample").await.unwrap();
    assert_has(&status, "SlowDisk: the disk of sample-1 is slow\n");
    store.serve("sample-0", 0xabc, SLOW_REVISION).await;
    assert_has(
        &store.run("status sample").await.unwrap(),
        "SlowNameLookup: sample-0 is slow to look up the name of sample-2: a look-up takes \
         1200 ms; check the name server\n",
    );
}

#[tokio::test]
async fn status_names_both_sides_of_a_mismatch_once_with_or_without_the_operator() {
    const FINDING: &str = "sample-0 lacks writes that sample-2 has: at log index 9 they had \
                           revisions 3 and 700, and when that was found, 2 and 500 keys";
    let store = Store::new().await;
    store.serve("sample-0", 0xabc, LOWER_REVISION).await;
    let status = store.run("status sample").await.unwrap();
    assert_has(&status, &format!("DataMismatch: {FINDING}\n"));

    store.world.store.state().mismatches = vec![lower(0, 2)];
    store.world.settle().await;
    let status = store.run("status sample").await.unwrap();
    assert_has(
        &status,
        &format!("DataMismatch: {FINDING}; sample-2 may hold"),
    );
    assert_eq!(status.matches(FINDING).count(), 1, "{status}");
}

#[tokio::test]
async fn a_member_without_a_volume_has_no_sizes() {
    let world = &World::replicated(json!({})).await;
    world.store.set_report(None);
    world.kube.force_delete(PODS, "sample-1");
    world.kube.force_delete(CLAIMS, "data-sample-1");
    world.settle().await;
    let members = run(world, "members sample").await.unwrap();
    let has_sizes = members
        .lines()
        .skip(1)
        .take(3)
        .map(|row| row.contains("MiB"));
    assert!(has_sizes.eq([true, false, true]), "{members}");
}

#[tokio::test]
async fn top_shows_the_prefixes_once_and_adds_up_the_writers_of_all_members() {
    let store = Store::new().await;
    assert_has(
        &store.run("top sample").await.unwrap_err(),
        "no member answered",
    );
    store.serve("sample-0", 0xabc, 7).await;
    store.serve("sample-2", 0xabc, 7).await;
    let top = store.run("top sample").await.unwrap();
    assert_has(&top, "3.0 KiB in use (0% of the quota of 1.0 GiB)\n");
    assert_has(
        &top,
        "PREFIX\n2.0 MiB 0 B 7 900 5.0 0 B /events\\n/\n2.0 MiB",
    );
    assert_has(
        &top,
        "WRITER\n4.0 2.0 KiB 10.0.0.1 cn=runaway\n4.0 10 B 10.0.0.1 cn=calm\n",
    );
}
