//! `restore --in-place`: checks the source with which a store's data is to be replaced.

use anyhow::{Result, bail, ensure};
use ballast_archive::point::Point;
use ballast_operator_core::clock;
use ballast_operator_core::crd::conditions::{self, ARCHIVING};
use ballast_operator_core::crd::labels::{CLUSTER_LABEL, RETIRED_ANNOTATION};
use ballast_operator_core::objects::{has_label, is_terminating};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use kube::ResourceExt;
use serde_json::json;

use super::archive::Archive;
use super::bucket::{BucketArgs, is_url};
use super::output::{Output, relative};
use super::restore::{RestoreArgs, archive_source, file_source, usable_backup};
use super::session::{Session, Store};
use super::store_restore::{Plan, Restores, request_of};

pub(super) async fn restore(session: &Session<'_>, args: &RestoreArgs) -> Result<Output> {
    let restores = Restores::of(session, &args.name).await?;
    if args.control.abort {
        return restores.abort(session).await;
    }
    let (request, unfinished) = (request(args), restores.unfinished());
    let is_repeated = |restore: &&_| request.is_empty() || request_of(restore) == Some(&request);
    if let Some(restore) = unfinished.filter(is_repeated) {
        return restores.resume(session, restore, &args.control).await;
    }
    let plan = Box::pin(plan(session, &restores.store, args, request.clone())).await;
    if let Some(restore) = unfinished
        && plan.as_ref().is_ok_and(|p| p.source == restore.spec.source)
    {
        return restores.resume(session, restore, &args.control).await;
    }
    restores.ensure_free()?;
    if !args.again {
        restores.ensure_not_repeated(&request, &args.control)?;
    }
    restores.start(session, &plan?, &args.control).await
}

/// The flags that choose the source, as they were typed.
fn request(args: &RestoreArgs) -> String {
    let flags = [
        ("from", args.from.as_ref()),
        ("at", args.at.as_ref().map(|at| &at.text)),
        ("timeline", args.timeline.as_ref()),
        ("from-volume", args.from_volume.as_ref()),
    ];
    let given = flags.map(|(flag, value)| value.map(|value| format!("--{flag} {value}")));
    given.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

async fn plan(
    session: &Session<'_>,
    store: &Store,
    args: &RestoreArgs,
    request: String,
) -> Result<Plan> {
    let name = &store.name;
    ensure!(
        args.from.as_deref().is_some_and(is_url) || args.bucket == BucketArgs::default(),
        "the flags for a bucket need --from URL"
    );
    let spec = json!(store.object.spec);
    let (mut source, what, lost) = match (&args.from_volume, &args.at, &args.from) {
        (Some(claim), ..) => {
            ensure_old_volume(session, store, claim).await?;
            let source = json!({ "volume": { "claimName": claim } });
            let lost = "since that volume's member was stopped".to_owned();
            (source, format!("that of the volume {claim}"), lost)
        }
        (None, Some(at), from) => {
            let from = from.as_ref().unwrap_or(name);
            let archive = archive_source(session, args, from, at.point, &spec).await?;
            let lost = lost_after(session, from, at.point).await?;
            let folder = archive["folder"].as_str().unwrap_or_default();
            let what = format!("that of the archive {folder} at {}", at.point);
            let mut source = json!({ "archive": archive });
            if from == name {
                (source, what, lost)
            } else if is_url(from) {
                (source, what, lost_unless_foreign(store, from, &lost))
            } else {
                let backup = json!(session.store(from).await?.object.spec.backup);
                source["identitySecretRef"] = backup["encryption"]["identitySecretRef"].clone();
                let (what, lost) = of_another_store(store, from, &what);
                (source, what, lost)
            }
        }
        (None, None, Some(url)) if is_url(url) => {
            let lost = lost_unless_foreign(store, url, "since that backup was taken");
            let source = file_source(args, url, &spec)?;
            (source, format!("that of the backup {url}"), lost)
        }
        (None, None, Some(backup)) => {
            let (what, lost) = describe_backup(session, store, backup).await?;
            (json!({ "backupRef": { "name": backup } }), what, lost)
        }
        (None, None, None) => bail!(
            "no restore of {name} is in progress; to start one, give --at POINT, --from BACKUP or \
             --from-volume CLAIM. `kubectl ballast backups {name}` lists what can be restored"
        ),
    };
    if let Some(secret) = &args.identity_secret {
        source["identitySecretRef"] = json!({ "name": secret });
    }
    for secret in args.identity_secret.iter().chain(args.bucket.secrets()) {
        // A user who may not read Secrets learns of a missing one from the operator.
        let found = session.objects.get_untyped::<Secret>(secret).await;
        ensure!(!matches!(found, Ok(None)), "Secret {secret} does not exist");
    }
    let lines = vec![
        format!("The data of {name} is replaced by {what}."),
        format!("LOST: every write {lost}."),
        "A new volume is filled first. Then the store is closed for about half a minute."
            .to_owned(),
    ];
    Ok(Plan {
        source: serde_json::from_value(source)?,
        request,
        lines,
    })
}

async fn ensure_old_volume(session: &Session<'_>, store: &Store, name: &str) -> Result<()> {
    let claim: PersistentVolumeClaim = session.existing(name).await?;
    let is_retired = claim.annotations().contains_key(RETIRED_ANNOTATION);
    ensure!(
        has_label(&claim, CLUSTER_LABEL, &store.name) && is_retired,
        "{name} is not a former volume of {}: those are the status.oldVolumes in \
         `kubectl get storerestores -o yaml`",
        store.name
    );
    ensure!(!is_terminating(&claim), "claim {name} is being deleted");
    Ok(())
}

/// What the backup holds, and since when writes are lost.
async fn describe_backup(
    session: &Session<'_>,
    store: &Store,
    name: &str,
) -> Result<(String, String)> {
    let backup = usable_backup(session, name).await?;
    let (origin, status) = (&backup.spec.cluster_ref.name, backup.status.as_ref());
    let what = format!("that of the backup {name}");
    if *origin != store.name {
        return Ok(of_another_store(store, origin, &what));
    }
    let taken = status.and_then(|status| status.revision.zip(backup.data_time()));
    let lost = match taken {
        Some((revision, time)) => format!(
            "after revision {revision}, which was saved at {} ({})",
            time.0,
            relative(time)
        ),
        None => "since that backup, which has not finished yet".to_owned(),
    };
    Ok((what, lost))
}

fn of_another_store(store: &Store, origin: &str, what: &str) -> (String, String) {
    (
        format!("{what}, which is of ANOTHER STORE, {origin}"),
        format!("that {} has ever accepted", store.name),
    )
}

/// Only the bucket knows whose data is at a URL other than those of the store's own archives.
fn lost_unless_foreign(store: &Store, url: &str, lost: &str) -> String {
    let present = store.status.archive.iter().map(|archive| &archive.uri);
    let mut own = present.chain(
        store
            .status
            .former_archives
            .iter()
            .map(|former| &former.uri),
    );
    if own.any(|uri| uri.trim_end_matches('/') == url.trim_end_matches('/')) {
        return lost.to_owned();
    }
    let name = &store.name;
    format!("{lost}; or, if that URL is of ANOTHER STORE, all that {name} has ever accepted")
}

/// Since when writes are lost. Fails if the archive of the store `from` is known to lack the point.
async fn lost_after(session: &Session<'_>, from: &str, point: Point) -> Result<String> {
    let mut newest = None;
    if !is_url(from) {
        let store = session.store(from).await?;
        let archive = Archive::of(session, &store).await;
        if let Point::Time(time) = point {
            let advances = conditions::is_true(&store.status.conditions, ARCHIVING);
            archive.ensure_has(time, advances)?;
        }
        newest = archive.status.and_then(|status| status.restorable_to);
    }
    Ok(match (point, newest) {
        (Point::Time(time), _) => {
            format!("after {time} ({})", relative(&clock::at(time.as_second())))
        }
        (Point::Revision(revision), _) => format!("after revision {revision}"),
        (Point::Latest, Some(time)) => format!(
            "after the archive's newest point, which is {} ({}) or later",
            time.0,
            relative(&time)
        ),
        (Point::Latest, None) => "after the archive's newest point".to_owned(),
    })
}
