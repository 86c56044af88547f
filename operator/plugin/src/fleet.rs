//! The `fleet` command: one row for each store, worst first, from a single list of their statuses.

use std::cmp::Reverse;

use anyhow::Result;
use ballast_operator_core::crd::conditions::{
    self, ARCHIVING, BACKUP_READY, BACKUP_VERIFIED, COMPACTING, DEGRADED, NO_SPACE, READY, reason,
};
use ballast_operator_core::crd::{StoreCluster, StoreClusterStatus};
use ballast_operator_core::objects::request;
use ballast_operator_core::quantity::human;
use clap::Args;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::ListParams;
use kube::core::DeserializeGuard;
use kube::{Api, ResourceExt};
use serde::Serialize;
use serde_json::json;

use super::output::{Output, relative, table};
use super::session::Session;

#[derive(Debug, Args)]
pub(super) struct FleetArgs {
    /// List the stores of all namespaces.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// List only the stores that match this label selector.
    #[arg(short = 'l', long)]
    selector: Option<String>,
}

/// How a store is, worst first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
enum Health {
    #[default]
    NotReady,
    NoSpace,
    Degraded,
    MembersMissing,
    /// Its backups, its archive or their proofs fail.
    Unprotected,
    NotCompacting,
    Fine,
    Hibernated,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    namespace: String,
    name: String,
    health: Health,
    ready: Option<String>,
    members: Option<String>,
    quota_used_percent: Option<i64>,
    reclaimable_bytes: Option<i64>,
    compaction_owner: Option<String>,
    archiving: Option<bool>,
    /// While the archive is current, the status has this up to five minutes late.
    restorable_to: Option<Time>,
    last_proof_time: Option<Time>,
    status: String,
}

pub(super) async fn fleet(session: &Session<'_>, args: &FleetArgs) -> Result<Output> {
    let (api, scope): (Api<DeserializeGuard<StoreCluster>>, _) = if args.all_namespaces {
        let all = Api::all(session.objects.client.clone());
        (all, "in any namespace".to_owned())
    } else {
        let scope = format!("in namespace {}", session.objects.namespace);
        (session.objects.api(), scope)
    };
    let params = ListParams {
        label_selector: args.selector.clone(),
        ..ListParams::default()
    };
    let stores = request::<StoreCluster, _>("list", &scope, api.list(&params)).await?;
    let mut rows: Vec<Row> = stores.iter().map(row).collect();
    // The API server lists by namespace and name, which the stable sort keeps among equals.
    rows.sort_by_key(|row| (row.health, Reverse(row.quota_used_percent)));
    let header = [
        "NAMESPACE",
        "NAME",
        "READY",
        "MEMBERS",
        "QUOTA USED",
        "RECLAIMABLE",
        "COMPACTION",
        "ARCHIVE LAG",
        "LAST PROOF",
        "STATUS",
    ];
    let text = if rows.is_empty() {
        format!("no stores {scope}")
    } else {
        table(header, rows.iter().map(cells))
    };
    Ok(Output::new(text, json!(rows)))
}

fn row(store: &DeserializeGuard<StoreCluster>) -> Row {
    let named = |status: &str| Row {
        namespace: store.namespace().unwrap_or_default(),
        name: store.name_any(),
        status: status.to_owned(),
        ..Row::default()
    };
    let Ok(StoreCluster { spec, status, .. }) = &store.0 else {
        return named("this plugin cannot read the object");
    };
    let Some(status) = status else {
        return named("the operator has not seen it");
    };
    let condition = |type_| conditions::get(&status.conditions, type_);
    let (sizes, archive) = (status.sizes.as_ref(), status.archive.as_ref());
    let short = status.columns.as_ref().and_then(|it| it.status.as_deref());
    Row {
        health: health(status, spec.replicas),
        ready: condition(READY).map(|it| it.status.clone()),
        members: Some(format!("{}/{}", status.ready_replicas, spec.replicas)),
        quota_used_percent: sizes
            .and_then(|it| it.db_size.saturating_mul(100).checked_div(it.quota)),
        reclaimable_bytes: sizes.map(|it| (it.db_size - it.db_size_in_use).max(0)),
        compaction_owner: status.compaction.as_ref().map(|it| it.owner.clone()),
        archiving: condition(ARCHIVING).map(|it| it.status == "True"),
        restorable_to: archive.and_then(|it| it.restorable_to.clone()),
        last_proof_time: status.last_proof_time.clone(),
        ..named(short.unwrap_or_default())
    }
}

fn health(status: &StoreClusterStatus, replicas: i32) -> Health {
    let is = |type_| conditions::is_true(&status.conditions, type_);
    let fails = |type_| {
        conditions::get(&status.conditions, type_).is_some_and(|it| {
            it.status == "False"
                && ![reason::NOT_CONFIGURED, reason::SUSPENDED].contains(&it.reason.as_str())
        })
    };
    let is_unprotected = fails(BACKUP_READY) || fails(ARCHIVING) || fails(BACKUP_VERIFIED);
    let worst_first = [
        (Health::NotReady, !is(READY) && replicas > 0),
        (Health::NoSpace, is(NO_SPACE)),
        (Health::Degraded, is(DEGRADED)),
        (Health::Hibernated, replicas == 0),
        (Health::MembersMissing, status.ready_replicas < replicas),
        (Health::Unprotected, is_unprotected),
        (Health::NotCompacting, fails(COMPACTING)),
    ];
    let found = worst_first.into_iter().find(|(_, applies)| *applies);
    found.map_or(Health::Fine, |(health, _)| health)
}

fn cells(row: &Row) -> [String; 10] {
    let lag = match (row.archiving, &row.restorable_to) {
        (None, _) => None,
        (Some(true), _) => Some("current".to_owned()),
        (Some(false), Some(time)) => Some(relative(time).replace(" ago", "")),
        (Some(false), None) => Some("unknown".to_owned()),
    };
    [
        Some(row.namespace.clone()),
        Some(row.name.clone()),
        row.ready.clone(),
        row.members.clone(),
        row.quota_used_percent.map(|percent| format!("{percent}%")),
        row.reclaimable_bytes.map(human),
        row.compaction_owner.clone(),
        lag,
        row.last_proof_time.as_ref().map(relative),
        Some(row.status.clone()),
    ]
    .map(Option::unwrap_or_default)
}
