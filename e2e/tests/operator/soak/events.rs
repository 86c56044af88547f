//! Injects what happens to the store in the month, and lists the alerts that each event must raise.
//!
//! A fault lasts until its alerts fire. An event ends its fault even if a check has failed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::kubernetes::operator;
use ballast_e2e::wait::wait_for_blocking;
use ballast_packaging::RELEASE;
use rustix::process::Signal;
use serde_json::Value;

use super::{Soak, WAIT_FACTOR};
use crate::scenarios::world::{is, list, text, until};
use crate::scenarios::{members, updates};

/// How long a fault waits for its effect.
const FAULT_MAX: Duration = Duration::from_mins(4);
const MEMBER_IS_DOWN: &[&str] = &["BallastStoreDegraded", "BallastStoreMemberDown"];

pub(super) struct Event {
    pub name: &'static str,
    /// The days of a whole month that pass before it.
    pub day: u64,
    /// Exactly these must fire.
    pub alerts: &'static [&'static str],
    /// Returns what happened, for the report.
    pub run: fn(&Soak<'_>, &Event) -> Result<String>,
}

pub(super) const EVENTS: &[Event] = &[
    // This comes first, so that all other events meet the working tree.
    Event {
        name: "upgrade",
        day: 0,
        alerts: &[],
        run: upgrade,
    },
    Event {
        name: "growth",
        day: 1,
        alerts: &[],
        run: growth,
    },
    Event {
        name: "runaway",
        day: 8,
        alerts: &["BallastStoreNoSpace"],
        run: runaway,
    },
    Event {
        name: "drain",
        day: 12,
        alerts: MEMBER_IS_DOWN,
        run: drain,
    },
    Event {
        name: "bucket",
        day: 16,
        alerts: &[
            "BallastBackupProofOverdue",
            "BallastBackupTooOld",
            "BallastStoreNotArchiving",
        ],
        run: bucket,
    },
    Event {
        name: "lost-node",
        day: 23,
        alerts: MEMBER_IS_DOWN,
        run: lost_node,
    },
    // The first certificates have expired by now, so each new connection needs a renewed one.
    Event {
        name: "new-image",
        day: 28,
        alerts: &[],
        run: new_image,
    },
];

/// Repeats `step` once a second until it succeeds.
fn each_second(what: &str, mut step: impl FnMut() -> Result<()>) -> Result<()> {
    wait_for_blocking(what, FAULT_MAX, || {
        std::thread::sleep(Duration::from_secs(1));
        step().map(Some)
    })
}

fn all_fire(soak: &Soak<'_>, event: &Event) -> Result<()> {
    let firing = soak.prometheus.firing()?;
    let fires = |alert: &&str| firing.iter().any(|name| name == alert);
    ensure!(event.alerts.iter().all(fires), "firing: {firing:?}");
    Ok(())
}

fn hold(soak: &Soak<'_>, event: &Event) -> Result<()> {
    each_second("its alerts fire", || all_fire(soak, event))
}

fn capacities(soak: &Soak<'_>) -> Result<Vec<String>> {
    let claims = soak.store.get("persistentvolumeclaims")?;
    let capacity = |claim: &Value| text(&claim["status"]["capacity"]["storage"]).to_owned();
    Ok(list(&claims["items"]).iter().map(capacity).collect())
}

/// The tenant fills a namespace until the volumes grow. It then deletes the namespace, which
/// leaves the members something to defragment.
fn growth(soak: &Soak<'_>, _: &Event) -> Result<String> {
    let (store, tenant, before) = (soak.store, &soak.tenant, capacities(soak)?);
    let quota = store.status()?["sizes"]["quota"].as_u64();
    let half_kib = quota.context("the status has no quota")? as usize / 2048;
    tenant.kubectl("create namespace growth")?;
    let (mut written_kib, mut refused) = (0, None);
    let grown = each_second("the volumes grow", || {
        // Near the quota the data must leave the operator time to restart three members.
        let kib = if written_kib < half_kib { 900 } else { 128 };
        match tenant.put("growth", &[format!("data-{written_kib}")], kib) {
            Ok(()) => written_kib += kib,
            Err(error) => refused = Some(error),
        }
        let now = capacities(soak)?;
        ensure!(now.iter().all(|size| !before.contains(size)), "{now:?}");
        Ok(())
    })
    .and_then(|()| {
        store.wait_status("the quota grows", |it| {
            it["sizes"]["quota"].as_u64() > quota
        })?;
        store.settle()
    });
    let full = store.status()?;
    tenant.kubectl("delete namespace growth --timeout=2m")?;
    grown?;
    let ended = |member: &Value| text(&member["lastDefragmentationTime"]).to_owned();
    let last = list(&full["members"]).iter().map(ended).max();
    store.wait_status("all members are defragmented", |status| {
        let members = list(&status["members"]);
        members.iter().all(|member| Some(ended(member)) > last)
    })?;
    refused.map_or(Ok(()), Err).context("a write failed")?;
    Ok(format!(
        "{} MiB grew the volumes from {} to {}; all members defragmented after its deletion",
        written_kib / 1024,
        before[0],
        capacities(soak)?[0]
    ))
}

/// A client rewrites a few ConfigMaps faster than kube-apiserver compacts, whatever it is told.
fn runaway(soak: &Soak<'_>, event: &Event) -> Result<String> {
    let (before, mut named) = (capacities(soak)?, None);
    let names: Vec<String> = (0..6).map(|n| format!("runaway-{n}")).collect();
    each_second("its alerts fire", || {
        // The store refuses them in the end.
        let _ = soak.tenant.put("default", &names, 900);
        let status = soak.store.status()?;
        let conditions = list(&status["conditions"]).iter();
        let mut full = conditions.filter(|it| it["type"] == "NoSpace" && it["status"] == "True");
        if let Some(condition) = full.find(|it| text(&it["message"]).contains("/configmaps")) {
            named = Some(text(&condition["message"]).to_owned());
        }
        all_fire(soak, event)
    })?;
    soak.store
        .wait_status("NOSPACE ends", |status| !is(status, "NoSpace"))?;
    let after = capacities(soak)?;
    ensure!(after == before, "history grew the volumes to {after:?}");
    named.context("the condition NoSpace never named the ConfigMaps")
}

/// Makes the member on the soak's own node the leader, and returns it.
///
/// This move and the member's loss are two changes of the leader, and four in 15 minutes raise an
/// alert. The calendar shrinks more than that window, which may still hold an earlier event's.
fn prepare_leaders_loss(soak: &Soak<'_>) -> Result<Value> {
    let window_secs = 15 * 60 / WAIT_FACTOR;
    let query = format!("changes(etcd_server_leader_changes_seen_total[{window_secs}s]) > 0");
    each_second("the leader has been steady", || {
        let members = soak.prometheus.labels(&query, "instance")?;
        ensure!(members.is_empty(), "{members:?} have seen a change");
        Ok(())
    })?;

    members::lead_from_own_node(soak.store)
}

/// The leader's node is drained. Its volume keeps the member there, until the node is back.
fn drain(soak: &Soak<'_>, event: &Event) -> Result<String> {
    let store = soak.store;
    let member = prepare_leaders_loss(soak)?;
    let node = text(&member["node"]);
    let held = store
        .kubectl(&format!("drain {node} --delete-emptydir-data --timeout=4m"))
        .and_then(|_| hold(soak, event));
    store.kubectl(&format!("uncordon {node}"))?;
    held?;
    store.settle()?;
    store.member("id", text(&member["id"]))?;
    Ok(format!("{} came back with its data", text(&member["name"])))
}

/// The bucket's server accepts connections and answers nothing.
fn bucket(soak: &Soak<'_>, event: &Event) -> Result<String> {
    let (server, from) = (
        soak.store.world.cluster.process("s3")?,
        soak.journal.seconds(),
    );
    server.signal(Signal::STOP)?;
    let held = hold(soak, event);
    server.signal(Signal::CONT)?;
    let back = soak.journal.seconds();
    held?;
    soak.store
        .wait_status("backups and proofs resume", |status| {
            let conditions = ["Archiving", "BackupReady", "BackupVerified"];
            conditions.iter().all(|condition| is(status, condition))
        })?;
    Ok(format!(
        "silent for {:.0} s; archive, backups and proofs were current {:.0} s later",
        back - from,
        soak.journal.seconds() - back
    ))
}

/// The leader's node goes silent with its volume. Later the platform replaces the node.
fn lost_node(soak: &Soak<'_>, event: &Event) -> Result<String> {
    let store = soak.store;
    let member = prepare_leaders_loss(soak)?;
    store.world.cluster.node(text(&member["node"]))?.destroy()?;
    let held = hold(soak, event);
    members::remove_own_nodes(store)?;
    members::add_own_node(store, 4)?;
    members::wait_replaced(store, &member)?;
    held.map(|()| format!("{} was replaced on a new node", text(&member["name"])))
}

/// The store has begun on the previous release.
fn upgrade(soak: &Soak<'_>, _: &Event) -> Result<String> {
    let image = format!("ballast:{RELEASE}");
    soak.store
        .change(&format!("version: {RELEASE}, image: null"))?;
    updates::all_containers_mention(soak.store, &image)?;
    wait_for_archiver(soak, &image)
}

/// The new image is the same build under another tag.
fn new_image(soak: &Soak<'_>, _: &Event) -> Result<String> {
    let store = soak.store;
    for name in members::own_nodes(store)? {
        operator::tag_store_image(&store.world.cluster.node(&name)?, "next")?;
    }
    updates::image(store)?;
    wait_for_archiver(soak, "ballast:next")
}

fn wait_for_archiver(soak: &Soak<'_>, new_image: &str) -> Result<String> {
    until("the archiver has the new image too", || {
        let pod = soak.store.get("pods/store-archive")?;
        let image = &pod["spec"]["containers"][0]["image"];
        ensure!(image == new_image && is(&pod["status"], "Ready"), "{image}");
        Ok(format!("three members and the archiver run {new_image}"))
    })
}
