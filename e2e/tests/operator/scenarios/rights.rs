//! Tries, call by call, what the operator's certificate and ServiceAccount must not be able to do.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::kubernetes::{addons, operator};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use serde_json::{Value, json};
use tonic::Code;

use super::store::Store;
use super::world::until;

pub(crate) fn check(store: &Store<'_>) -> Result<()> {
    // The client's certificate shows that the requests themselves are valid.
    until("the client's calls succeed", || {
        let mut results = try_calls(store, "client")?.into_iter();
        results.try_for_each(|(call, result)| result.context(call))
    })?;
    for (secret, allowed) in [
        (
            "operator-tls",
            ["Status", "MemberList", "Alarm", "HashKV"].as_slice(),
        ),
        ("backup-tls", &["Status", "MemberList", "Snapshot"]),
    ] {
        for (call, result) in try_calls(store, secret)? {
            let expected = (!allowed.contains(&call)).then_some(Code::PermissionDenied);
            ensure!(
                result.as_ref().err().map(tonic::Status::code) == expected,
                "{call} with {secret}: {result:?}"
            );
        }
    }

    let kubeconfig = operator_kubeconfig(store, None)?;
    let kubectl = |line: &str| {
        let arguments: Vec<&str> = ["-n", store.namespace]
            .into_iter()
            .chain(line.split(' '))
            .collect();
        addons::kubectl(&kubeconfig, &arguments, "")
    };
    kubectl("get pods")?;
    for line in [
        "get secrets",
        "get secrets --all-namespaces",
        "get --raw /api/v1/secrets?watch=1&timeoutSeconds=1",
        "exec store-0 -- ballast --version",
    ] {
        let refusal = kubectl(line)
            .err()
            .with_context(|| format!("the operator may {line}"))?;
        ensure!(refusal.to_string().contains("forbidden"), refusal);
    }
    Ok(())
}

fn try_calls(store: &Store<'_>, secret: &str) -> Result<Vec<(&'static str, tonic::Result<()>)>> {
    let channel = store.connect_with(Some(store.tls(&store.credentials(secret)?)))?;
    macro_rules! call {
        ($client:ident.$method:ident($request:expr)) => {
            store
                .call($client::new(channel.clone()).$method($request))
                .map(drop)
        };
    }
    macro_rules! keyed {
        ($request:ident) => {
            pb::$request {
                key: "key".into(),
                ..Default::default()
            }
        };
    }
    let txn = pb::TxnRequest {
        compare: vec![keyed!(Compare)],
        ..Default::default()
    };
    let create = pb::watch_request::RequestUnion::CreateRequest(keyed!(WatchCreateRequest));
    let watch = futures::stream::iter([pb::WatchRequest {
        request_union: Some(create),
    }]);
    let grant = pb::LeaseGrantRequest { id: 1, ttl: 60 };
    let attached = pb::LeaseTimeToLiveRequest { id: 1, keys: true };
    Ok(vec![
        ("Put", call!(KvClient.put(keyed!(PutRequest)))),
        ("Range", call!(KvClient.range(keyed!(RangeRequest)))),
        (
            "RangeStream",
            call!(KvClient.range_stream(keyed!(RangeRequest))),
        ),
        ("Txn", call!(KvClient.txn(txn))),
        (
            "DeleteRange",
            call!(KvClient.delete_range(keyed!(DeleteRangeRequest))),
        ),
        ("Watch", call!(WatchClient.watch(watch))),
        ("LeaseGrant", call!(LeaseClient.lease_grant(grant))),
        (
            "LeaseTimeToLive",
            call!(LeaseClient.lease_time_to_live(attached)),
        ),
        (
            "LeaseRevoke",
            call!(LeaseClient.lease_revoke(pb::LeaseRevokeRequest { id: 1 })),
        ),
        (
            "Snapshot",
            call!(MaintenanceClient.snapshot(pb::SnapshotRequest {})),
        ),
        (
            "Status",
            call!(MaintenanceClient.status(pb::StatusRequest {})),
        ),
        (
            "Alarm",
            call!(MaintenanceClient.alarm(pb::AlarmRequest::default())),
        ),
        (
            "HashKV",
            call!(MaintenanceClient.hash_kv(pb::HashKvRequest::default())),
        ),
        (
            "MemberList",
            call!(ClusterClient.member_list(pb::MemberListRequest::default())),
        ),
    ])
}

/// Writes a kubeconfig for the operator's ServiceAccount, optionally with another server URL.
pub(crate) fn operator_kubeconfig(store: &Store<'_>, server: Option<String>) -> Result<PathBuf> {
    let cluster = &store.world.cluster;
    let token = store.world.kubectl(
        &format!("-n {} create token ballast-operator", operator::NAMESPACE),
        "",
    )?;
    let mut config: Value = yaml_serde::from_slice(&fs::read(cluster.kubeconfig(0))?)?;
    config["users"][0]["user"] = json!({ "token": token.trim() });
    if let Some(server) = server {
        config["clusters"][0]["cluster"]["server"] = server.into();
    }
    let path = cluster
        .state()
        .join(format!("kubeconfig-{}", store.namespace));
    fs::write(&path, config.to_string())?;
    Ok(path)
}
