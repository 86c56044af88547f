//! The commands that ask the operator to act on members.
//!
//! Each checks all of its arguments before it records the first request.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_operator_core::crd::conditions::{self, STALLED};
use ballast_operator_core::crd::labels::{
    DEFRAGMENT_REQUEST, LEAD_REQUEST, REPLACE_REQUEST, RESTART_REQUEST,
};
use ballast_operator_core::crd::{MemberStatus, Standing, StoreCluster};
use ballast_operator_core::pod_state;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use serde_json::json;

use super::output::{Output, note};
use super::session::{Progress, Session, Store, list};

/// How often an edit of the spec is repeated when the operator has written the status meanwhile.
const CONFLICTS_MAX: u32 = 10;

pub(super) async fn move_leader(
    session: &Session<'_>,
    name: &str,
    to: Option<&str>,
) -> Result<Output> {
    let store = session.active_store(name).await?;
    let is_follower = |m: &&MemberStatus| m.ready && store.status.leader.as_ref() != Some(&m.name);
    let member = match to {
        Some(to) => store.member(to)?,
        None => store
            .status
            .members
            .iter()
            .filter(|member| !member.mismatch.is_some_and(Standing::is_wrong))
            .find(is_follower)
            .with_context(|| format!("{name} has no ready follower"))?,
    };
    let to = &member.name;
    ensure!(member.ready, "{to} is not ready, so it cannot lead");
    session.annotate::<Pod>(to, LEAD_REQUEST).await?;
    finish(session, name, async |now| {
        let done = now.status.leader.as_ref() == Some(to)
            && !is_pending(session, to, LEAD_REQUEST).await?;
        Ok(now.progress(done, format!("{to} is the leader")))
    })
    .await
}

pub(super) async fn restart(
    session: &Session<'_>,
    name: &str,
    members: &[String],
) -> Result<Output> {
    let store = session.active_store(name).await?;
    let members = select(&store, members)?;
    let pods = request_all(session, &members, RESTART_REQUEST).await?;
    finish(session, name, async |now| {
        let mut done = true;
        for old in &pods {
            let new = session.objects.get::<Pod>(&old.name_any()).await?;
            done &= new.is_some_and(|new| new.uid() != old.uid() && pod_state::is_ready(&new))
                && now.is_ready(&old.name_any());
        }
        Ok(now.progress(
            done,
            format!("restarted {}", list(pods.iter().map(Pod::name_any))),
        ))
    })
    .await
}

pub(super) async fn defrag(
    session: &Session<'_>,
    name: &str,
    members: &[String],
) -> Result<Output> {
    let store = session.active_store(name).await?;
    let members = select(&store, members)?;
    if let Some(member) = members.iter().find(|member| !member.ready) {
        bail!("{} is not ready: name only members that are", member.name);
    }
    // Only an event reports a failed run. A user who may not list events gets a timeout instead.
    let selector = format!("involvedObject.name={name},reason=DefragmentFailed");
    let earlier = session.events(&selector).await.unwrap_or_default();
    // A run is recognised by its end time, which is in whole seconds.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let pods = request_all(session, &members, DEFRAGMENT_REQUEST).await?;
    finish(session, name, async |now| {
        let failures = session.events(&selector).await.unwrap_or_default();
        if let Some(event) = failures.into_iter().find(|event| !earlier.contains(event)) {
            bail!(
                "the defragmentation failed: {}",
                event.message.unwrap_or_default()
            );
        }
        let mut done = true;
        for old in &members {
            done &= now.member(&old.name)?.last_defragmentation_time
                != old.last_defragmentation_time
                && !is_pending(session, &old.name, DEFRAGMENT_REQUEST).await?;
        }
        Ok(now.progress(
            done,
            format!("defragmented {}", list(pods.iter().map(Pod::name_any))),
        ))
    })
    .await
}

pub(super) async fn replace(session: &Session<'_>, name: &str, member: &str) -> Result<Output> {
    let store = session.active_store(name).await?;
    let old = store.member(member)?;
    let member = &old.name;
    ensure!(
        store.status.leader.is_some(),
        "{name} has no quorum, so no member can be replaced; see `kubectl ballast status {name}`"
    );
    ensure_unfenced(&store, member)?;
    let claim = old.volume.as_ref().with_context(|| {
        format!("{member} has no volume; it is replaced if spec.repair.mode is Automatic")
    })?;
    if old.only_copy == Some(true) {
        note(&format!(
            "warning: the writes that only {member} holds are given up, and the store's revision \
             is not raised: restart the clients that may have seen them"
        ));
    }
    session
        .annotate::<PersistentVolumeClaim>(claim, REPLACE_REQUEST)
        .await?;

    let result = finish(session, name, async |now| {
        if let Some(stalled) = conditions::get(&now.status.conditions, STALLED) {
            let why = &stalled.message;
            ensure!(
                !why.contains(&format!("the successor of {member} ")),
                "{why}"
            );
        }

        let done = now
            .member(member)
            .is_ok_and(|new| new.ready && new.id != old.id);
        Ok(now.progress(done, format!("replaced {member}")))
    })
    .await;

    // A request that stayed would discard the volume as soon as the placement is taken back.
    if result.is_err()
        && let Ok(now) = session.store(name).await
        && awaits_placement(&now, old)
    {
        let change = json!({ "metadata": { "annotations": { REPLACE_REQUEST: null } } });
        session
            .patch::<PersistentVolumeClaim>(claim, change)
            .await?;
        bail!(
            "{member} is not replaced, and keeps its volume: {}",
            session.scoped(now.status.message.as_deref().unwrap_or_default())
        );
    }
    result
}

/// Whether `old` is still a member, and an update or the lack of a node may be why.
fn awaits_placement(store: &Store, old: &MemberStatus) -> bool {
    let message = store.status.message.as_deref().unwrap_or_default();
    store.member(&old.name).is_ok_and(|now| {
        let is_outdated = now.ready && !now.up_to_date;
        now.id == old.id && (is_outdated || message.contains(pod_state::UNSCHEDULABLE))
    })
}

pub(super) async fn fence(
    session: &Session<'_>,
    name: &str,
    member: &str,
    fenced: bool,
) -> Result<Output> {
    let member = &set_fenced(session, name, member, fenced).await?;
    finish(session, name, async |now| {
        Ok(if fenced {
            let stopped = session.objects.get::<Pod>(member).await?.is_none();
            now.progress(stopped && !now.is_ready(member), format!("fenced {member}"))
        } else {
            now.progress(
                now.is_ready(member) || now.member(member).is_err(),
                format!("unfenced {member}"),
            )
        })
    })
    .await
}

/// Edits `spec.fenced`, and returns the member's full name.
async fn set_fenced(
    session: &Session<'_>,
    name: &str,
    member: &str,
    fenced: bool,
) -> Result<String> {
    for _ in 0..CONFLICTS_MAX {
        let store = session.active_store(name).await?;
        let mut all = store.fenced().to_vec();
        // The list may still name a member that was removed.
        let member = match all.iter().find(|listed| *listed == member) {
            Some(listed) => listed.clone(),
            None => store.member(member)?.name.clone(),
        };
        all.retain(|other| *other != member);
        all.extend(fenced.then(|| member.clone()));
        let change = json!({ "spec": { "fenced": (!all.is_empty()).then_some(all) } });
        match session
            .patch_unchanged::<StoreCluster>(&store.object, change)
            .await
        {
            Err(error) if error.is_conflict() => {}
            patched => return Ok(patched.map(|()| member)?),
        }
    }
    bail!("StoreCluster {name} keeps changing; try again")
}

/// The named members or, without names, all that are not fenced. The leader is last, because the
/// operator may act on the first request before it sees the others.
fn select<'a>(store: &'a Store, names: &[String]) -> Result<Vec<&'a MemberStatus>> {
    let mut members = Vec::new();
    for name in names {
        let member = store.member(name)?;
        ensure_unfenced(store, &member.name)?;
        members.push(member);
    }
    if names.is_empty() {
        members.extend(
            store
                .status
                .members
                .iter()
                .filter(|m| !store.fenced().contains(&m.name)),
        );
    }
    ensure!(!members.is_empty(), "{} has no running member", store.name);
    members.sort_by_key(|&m| (store.status.leader.as_ref() == Some(&m.name), &m.name));
    members.dedup();
    Ok(members)
}

fn ensure_unfenced(store: &Store, member: &String) -> Result<()> {
    ensure!(
        !store.fenced().contains(member),
        "{member} is fenced: run `kubectl ballast unfence {} {member}` first",
        store.name
    );
    Ok(())
}

async fn request_all(
    session: &Session<'_>,
    members: &[&MemberStatus],
    request: &str,
) -> Result<Vec<Pod>> {
    for member in members {
        session.existing::<Pod>(&member.name).await?;
    }
    let mut pods = Vec::new();
    for member in members {
        pods.push(session.annotate(&member.name, request).await?);
    }
    Ok(pods)
}

async fn is_pending(session: &Session<'_>, member: &str, request: &str) -> Result<bool> {
    let pod = session.objects.get::<Pod>(member).await?;
    Ok(pod.is_some_and(|pod| pod.annotations().contains_key(request)))
}

/// Waits for the request. The result for programs is the list of members afterwards.
async fn finish(
    session: &Session<'_>,
    name: &str,
    check: impl AsyncFn(&Store) -> Result<Progress>,
) -> Result<Output> {
    let text = session
        .wait(async || check(&session.store(name).await?).await)
        .await?;
    Ok(Output::new(
        text,
        json!(session.store(name).await?.status.members),
    ))
}
