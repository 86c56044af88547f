//! The `restore` command: creates a StoreCluster that starts from a backup or an archive.
//!
//! The spec is copied as JSON, so that fields which this release does not know are kept.
//! `--in-place` shares the flags and the sources, and is in `in_place.rs`.

use anyhow::{Context as _, Result, bail, ensure};
use ballast_archive::point::Point;
use ballast_operator_core::agent::{ArchiveNote, newest_archive};
use ballast_operator_core::clock;
use ballast_operator_core::cluster::build::COMPONENT_LABEL;
use ballast_operator_core::cluster::quorum::FAULT_TOLERANT_SIZE;
use ballast_operator_core::cluster::wait::Reason;
use ballast_operator_core::crd::conditions::{self, DEGRADED, READY, RETAINED};
use ballast_operator_core::crd::labels::CLUSTER_LABEL;
use ballast_operator_core::crd::{StoreBackup, StoreCluster};
use ballast_operator_core::objects::is_terminating;
use clap::Args;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use kube::api::{ApiResource, DynamicObject};
use serde_json::{Map, Value, json};

use super::archive::{ensure_not_in_former, of_all_namesakes};
use super::bucket::{BucketArgs, KINDS, Place, is_url};
use super::clients::advice_after_restore;
use super::output::{Output, note};
use super::session::{Progress, Session, Store, list};
use super::store_restore::ControlArgs;
use super::tool::{Interrupted, Tool, choose_user};

type Fields = Map<String, Value>;

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// Name of the new StoreCluster or, with --in-place, of the existing one.
    pub name: String,
    /// Replace the store's data. It keeps its name, Secrets and endpoints.
    #[arg(long, conflicts_with_all = ["like", "replicas", "size", "image", "with_backups"])]
    pub in_place: bool,
    /// A StoreBackup, or the s3://, gs:// or az:// URL of a backup. With --at: a store, or the URL
    /// of its archive.
    #[arg(long, required_unless_present_any = ["in_place", "at"], conflicts_with = "abort")]
    pub from: Option<String>,
    /// With --in-place: a volume that an earlier restore has left, to undo that restore.
    #[arg(long, value_name = "CLAIM", conflicts_with_all = ["from", "at", "abort"])]
    pub from_volume: Option<String>,
    /// With --in-place and --yes: repeat the restore that gave the store its data within a day.
    #[arg(long, requires = "in_place")]
    pub again: bool,
    /// The point of an archive: latest, an age such as 10m-ago, a time, or revision:N.
    #[arg(long, value_name = "POINT", value_parser = At::parse)]
    pub at: Option<At>,
    /// The archive's timeline, if several timelines contain the point.
    #[arg(long, requires = "at")]
    pub timeline: Option<String>,
    /// The Secret whose `identity` decrypts. Defaults to that of the copied spec.
    #[arg(long, value_name = "SECRET")]
    pub identity_secret: Option<String>,
    /// The store whose spec is copied. Defaults to the one that the backup was taken of.
    #[arg(long, value_name = "STORE")]
    like: Option<String>,
    /// Number of members.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..))]
    replicas: Option<u8>,
    /// Size of each member's volume. Required if neither a store nor an archive has a spec to copy.
    #[arg(long, value_parser = super::volume_size)]
    size: Option<String>,
    /// Image of the new store.
    #[arg(long)]
    image: Option<String>,
    /// Also copy spec.backup if that shares the other store's bucket or PVC. Not for a drill.
    #[arg(long)]
    with_backups: bool,
    #[command(flatten)]
    pub control: ControlArgs,
    #[command(flatten)]
    pub bucket: BucketArgs,
}

/// The value of `--at`.
#[derive(Clone, Debug)]
pub(super) struct At {
    pub point: Point,
    pub text: String,
}

impl At {
    fn parse(text: &str) -> Result<Self, String> {
        let (point, text) = (text.parse()?, text.to_owned());
        Ok(Self { point, text })
    }
}

pub(super) async fn restore(session: &Session<'_>, args: &RestoreArgs) -> Result<Output> {
    ensure!(
        !args.control.is_for_in_place(),
        "--yes, --stopped and --abort need --in-place"
    );
    let from = args.from.as_deref();
    let from =
        from.context("add --in-place to roll this store back, or --from STORE for a new one")?;
    let (name, objects) = (&args.name, &session.objects);
    let resource = ApiResource::erase::<StoreCluster>(&());
    let spec = Box::pin(new_spec(session, args, from)).await?;
    let object = DynamicObject::new(name, &resource)
        .within(objects.namespace)
        .data(json!({ "spec": spec }));
    if args.control.dry_run {
        return Ok(Output {
            text: None,
            data: json!(object),
        });
    }
    ensure_no_kept_volumes(session, name).await?;
    match session.create::<StoreCluster>(json!(object)).await {
        Err(error) if error.is_conflict() => {
            bail!("StoreCluster {name} exists: a restore needs a new name, or --in-place")
        }
        created => created?,
    }
    let result = session
        .wait(async || progress(&session.store(name).await?))
        .await?;

    let (store, mut text) = (
        session.store(name).await?,
        format!("store {name}: {result}"),
    );
    let bootstrap = store.object.spec.bootstrap.as_ref();
    let source = bootstrap.and_then(|bootstrap| bootstrap.restore.as_ref());
    if let Some(advice) = advice_after_restore(session, &store, source).await {
        text += &format!("\n{advice}");
    }
    Ok(Output::new(text, json!(store.object)))
}

/// Fails if a deleted store of this name has left its members' claims. A new StoreCluster would
/// take them, with their old data in place of the data that it is to get.
pub(super) async fn ensure_no_kept_volumes(session: &Session<'_>, name: &str) -> Result<()> {
    let objects = &session.objects;
    let selector = format!("{CLUSTER_LABEL}={name},{COMPONENT_LABEL}=store");
    let claims = match objects.list::<PersistentVolumeClaim>(&selector).await {
        // A user who may not list claims may still create a store.
        Err(error) if error.is_refusal() => return Ok(()),
        listed => listed?,
    };

    ensure!(
        claims.iter().all(is_terminating)
            || objects.get_untyped::<StoreCluster>(name).await?.is_some(),
        "a deleted store {name} has left its volumes. Choose another name, or give up their data \
         with `kubectl delete pvc -l {selector}`"
    );
    Ok(())
}

async fn new_spec(session: &Session<'_>, args: &RestoreArgs, from: &str) -> Result<Value> {
    ensure!(
        is_url(from) || args.bucket == BucketArgs::default(),
        "the flags for a bucket need --from URL"
    );
    let is_backup = !is_url(from) && args.at.is_none();
    let backup = if is_backup {
        Some(usable_backup(session, from).await?)
    } else {
        None
    };
    let mut spec = model(session, args, from, backup.as_ref()).await?;
    let source = match &args.at {
        Some(at) => {
            json!({ "archive": archive_source(session, args, from, at.point, &spec).await? })
        }
        None if is_backup => json!({ "backupRef": { "name": from } }),
        None => file_source(args, from, &spec)?,
    };
    spec["bootstrap"] = json!({ "restore": source });

    // A StoreBackup names its own key, unless that Secret has been renamed since.
    let names_key = is_backup && !has_lost_key_secret(session, backup.as_ref()).await;
    let inherited = spec["backup"]["encryption"].get("identitySecretRef");
    let given = args.identity_secret.as_ref().map(|n| json!({ "name": n }));
    let identity = given.or_else(|| inherited.filter(|_| !names_key).cloned());
    if !args.with_backups {
        drop_shared_backups(&mut spec, backup.as_ref());
    }
    if let Some(secret) = identity {
        spec["bootstrap"]["restore"]["identitySecretRef"] = secret;
    }
    let copied_replicas = spec["replicas"].as_u64().filter(|count| *count > 0);
    spec["replicas"] = json!(
        args.replicas
            .map(u64::from)
            .or(copied_replicas)
            .unwrap_or(FAULT_TOLERANT_SIZE.into())
    );
    if let Some(size) = &args.size {
        spec["storage"]["size"] = json!(size);
    }
    if let Some(image) = &args.image {
        spec["image"] = json!(image);
    }
    choose_user(session, &mut spec).await;
    if spec["backup"].is_null() {
        note("the new store takes no backups until spec.backup is set");
    }
    Ok(spec)
}

async fn has_lost_key_secret(session: &Session<'_>, backup: Option<&StoreBackup>) -> bool {
    let Some(keys) = backup.and_then(|backup| backup.status.as_ref()?.encryption.as_ref()) else {
        return false;
    };
    let name = &keys.identity_secret_ref.name;
    matches!(session.objects.get_untyped::<Secret>(name).await, Ok(None))
}

/// The spec from which the new store's is made.
async fn model(
    session: &Session<'_>,
    args: &RestoreArgs,
    from: &str,
    backup: Option<&StoreBackup>,
) -> Result<Value> {
    let archived = (args.at.is_some() && !is_url(from)).then_some(from);
    let of_backup = backup.map(|backup| backup.spec.cluster_ref.name.as_str());
    let original = match args.like.as_deref().or(of_backup).or(archived) {
        Some(name) => session.objects.get_untyped::<StoreCluster>(name).await?,
        None => None,
    };
    Ok(Value::from(match (original, &args.like) {
        (Some(original), _) => copied(&original.data),
        (None, Some(like)) => bail!("--like: StoreCluster {like} does not exist"),
        (None, None) if archived.is_some() => bail!(
            "with --at, --from names a store or its archive's URL, and there is no store {from}: \
             find the URL with `kubectl ballast backups --from s3://BUCKET`"
        ),
        (None, None) if args.at.is_some() => match recorded(session, args, from).await {
            Err(error) if args.size.is_some() && !error.is::<Interrupted>() => {
                note(&format!("warning: the old spec cannot be read: {error:#}"));
                default_spec(None)
            }
            spec => spec?,
        },
        (None, None) if args.size.is_some() => default_spec(backup),
        (None, None) => {
            bail!("there is no store to copy the spec from: give --size, or --like STORE")
        }
    }))
}

fn default_spec(backup: Option<&StoreBackup>) -> Fields {
    note(
        "the new store gets the default spec: if the old one had more, such as auth, clients or a \
         quota, add that to what --dry-run prints",
    );
    minimal(backup.cloned())
}

/// The spec that the operator has recorded in the archive.
async fn recorded(session: &Session<'_>, args: &RestoreArgs, from: &str) -> Result<Fields> {
    let place = args.bucket.place(from, &Value::Null)?;
    let tool = Tool::new(
        session,
        None,
        args.image.as_ref(),
        args.bucket.service_account.as_ref(),
    )
    .await?;
    let listing = Box::pin(tool.list(session, &place)).await?;
    let mut archives: Vec<_> = listing.archives.iter().collect();
    archives.retain(|archive| archive.restorable_to.is_some());
    ensure!(
        !archives.is_empty(),
        "there is no archive with a point in {from}"
    );
    let archive = newest_archive(&archives).map_err(anyhow::Error::msg)?;
    let recorded = ArchiveNote::all_of(archive).last();
    let recorded = recorded.filter(|note| note.spec["storage"]["size"].is_string());
    let recorded = recorded.context("the archive records no spec: give --size, or --like STORE")?;
    let mut spec = minimal(None);
    let recorded = fields(&recorded.spec);
    note(&format!(
        "of the old spec the archive records only {}: if the store had more, such as tls, clients, \
         options or a placement, add that to what --dry-run prints",
        list(recorded.keys().cloned())
    ));
    if recorded
        .get("auth")
        .is_some_and(|auth| auth["mode"] == "Enabled")
    {
        note(
            "under spec.auth, the operator deletes the users of the old clients, and keeps their \
             keys: list the clients in the new store's spec.clients to give them access again",
        );
    }
    spec.extend(recorded);

    // The Secrets have been made anew, and may have other names than the recorded ones.
    if let Some(backup) = spec.get_mut("backup") {
        args.bucket.adapt(backup, &place);
        let identity = backup.pointer_mut("/encryption/identitySecretRef/name");
        if let Some((identity, given)) = identity.zip(args.identity_secret.as_ref()) {
            *identity = json!(given);
        }
    }
    Ok(spec)
}

/// The bucket and the key of a backup's file.
pub(super) fn file_source(args: &RestoreArgs, url: &str, spec: &Value) -> Result<Value> {
    ensure!(
        !url.ends_with('/') && url.matches('/').count() >= 3,
        "--from must name one object, as in s3://BUCKET/KEY; an archive needs --at"
    );
    let Place {
        kind,
        settings,
        key,
    } = args.bucket.place(url, &spec["backup"])?;
    Ok(json!({ kind: settings, "key": key }))
}

/// The section `archive`. An age has become a time, so that a repeated attempt restores the same.
pub(super) async fn archive_source(
    session: &Session<'_>,
    args: &RestoreArgs,
    from: &str,
    point: Point,
    spec: &Value,
) -> Result<Value> {
    let mut source = if is_url(from) {
        let place = args.bucket.place(from, &spec["backup"])?;
        json!({ "storage": place.storage(), "folder": from })
    } else {
        let store = session.store(from).await?;
        if let Point::Time(time) = point {
            ensure_not_in_former(&store, time)?;
        } else {
            for former in store.status.former_archives.iter().rev() {
                let (uri, until) = (&former.uri, former.until.0);
                note(&format!("for a point before {until}, give --from {uri}"));
            }
        }

        let backup = store.object.spec.backup.as_ref();
        let found = backup.and_then(|b| b.archive_bucket().zip(store.status.archive.as_ref()));
        let (bucket, archive) = found.with_context(|| {
            format!("{from} has no archive; see `kubectl ballast backups {from}`")
        })?;
        if let (Point::Time(time), Some(oldest)) = (point, &archive.restorable_from) {
            let oldest = oldest.0;
            ensure!(
                time.as_second() >= oldest.as_second(),
                "{time} is before the oldest point of {from}, {oldest}. If a StoreCluster of that \
                 name was deleted, its archive is still there: give --from {}. If the bucket or the \
                 prefix was changed, give that URL with the earlier ones",
                of_all_namesakes(&archive.uri)
            );
        }
        json!({ "storage": { bucket.kind(): bucket }, "folder": archive.uri })
    };
    match point {
        Point::Latest => {}
        Point::Revision(revision) => source["revision"] = json!(revision),
        Point::Time(time) => {
            ensure!(
                time.as_second() <= clock::now().0.as_second(),
                "{time} is in the future; give --at latest"
            );
            source["time"] = json!(time);
        }
    }
    if let Some(timeline) = &args.timeline {
        source["timeline"] = json!(timeline);
    }
    Ok(source)
}

pub(super) async fn usable_backup(session: &Session<'_>, name: &str) -> Result<StoreBackup> {
    ensure!(
        !name.contains(['/', ':']),
        "--from takes the name of a StoreBackup or s3://BUCKET/KEY: upload a local file to a \
         bucket first, and give a service's URL as --endpoint"
    );
    let found = session.existing::<StoreBackup>(name).await;
    if found.is_err() && session.store(name).await.is_ok() {
        bail!("{name} is a store: give --at latest, or another point of its archive");
    }
    let backup = found?;
    ensure!(!is_terminating(&backup), "backup {name} is being deleted");
    ensure!(
        backup.outcome() != Some(false) || backup.is_unconfirmed(),
        "backup {name} failed, or its file is gone; see `kubectl get stb -o wide`"
    );
    Ok(backup)
}

/// A store's spec, without the parts that apply only to that store.
fn copied(original: &Value) -> Fields {
    let mut spec = fields(&original["spec"]);
    let grown = original["status"]["grownVolumeBytes"].as_i64();
    if let Some((storage, bytes)) = spec.get_mut("storage").zip(grown) {
        storage["size"] = json!(ballast_operator_core::quantity::exact(bytes));
    }

    // An older store's `Delete` may be only the old default, which a new store would obey.
    let status = &original["status"];
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let is_deletion_meant =
        conditions.any(|condition| condition["type"] == RETAINED && condition["status"] == "False");
    if let Some(Value::Object(storage)) = spec.get_mut("storage")
        && !is_deletion_meant
    {
        storage.remove("whenDeleted");
    }

    // Only a store that is founded empty is closed by default.
    if status["closedByDefault"] == true {
        spec.entry("auth").or_insert(json!({ "mode": "Enabled" }));
    }

    spec.remove("cutover");
    spec.remove("fenced");
    spec.remove("paused");
    if let Some(Value::Object(tls)) = spec.get_mut("tls")
        && tls.remove("secrets").is_some()
    {
        note("spec.tls.secrets is not copied: its certificates name the other store's hosts");
    }
    spec
}

/// Keeps the new store out of the other store's bucket or PVC. What the restore pod would have
/// taken from `spec.backup` is set elsewhere.
fn drop_shared_backups(spec: &mut Value, source: Option<&StoreBackup>) {
    const ROOM: &str = "ephemeral-storage";
    let (storage, archive) = (&spec["backup"]["storage"], &spec["backup"]["archive"]);
    let kind = KINDS
        .iter()
        .map(|(_, kind, _)| *kind)
        .find(|kind| !storage[kind].is_null());
    if kind.is_none() && storage["pvc"]["claimName"].is_null() && archive.is_null() {
        return;
    }
    let Some(backup) = spec.as_object_mut().and_then(|spec| spec.remove("backup")) else {
        return;
    };
    note(
        "spec.backup is not copied, so that a drill writes nothing beside the real backups; \
          give --with-backups if the new store replaces the old one",
    );
    for kind in ["requests", "limits"] {
        if let Some(room) = backup["resources"][kind].get(ROOM)
            && !spec["resources"]["limits"][ROOM].is_null()
        {
            spec["resources"][kind][ROOM] = room.clone();
        }
    }
    // The settings that the StoreBackup recorded may name a Secret that has been replaced.
    if let Some(source) = source.filter(|backup| backup.outcome() == Some(true))
        && let Some(kind) = kind
        && let status = json!(source.status)
        && let (recorded, current) = (&status["artifact"][kind], &backup["storage"][kind])
        && ["endpoint", "bucket", "account", "container"]
            .iter()
            .all(|field| recorded[field] == current[field])
        && recorded != current
    {
        let restore = &mut spec["bootstrap"]["restore"];
        *restore = json!({ kind: current, "key": status["artifact"]["key"] });
        if let Some(secret) = status["encryption"].get("identitySecretRef") {
            restore["identitySecretRef"] = secret.clone();
        }
    }
}

/// A spec with the user and the placement that can read the backup.
fn minimal(backup: Option<StoreBackup>) -> Fields {
    let mut spec = fields(
        &backup
            .and_then(|b| b.status?.pod_settings)
            .unwrap_or_default(),
    );
    // They are those of the backup pod.
    spec.remove("resources");
    spec.insert("version".to_owned(), json!(env!("CARGO_PKG_VERSION")));
    // The default quota could be smaller than the data. This one leaves room to defragment.
    spec.insert("quota".to_owned(), json!("45%"));
    spec
}

fn fields(object: &Value) -> Fields {
    object.as_object().cloned().unwrap_or_default()
}

fn progress(store: &Store) -> Result<Progress> {
    let (name, status) = (&store.name, &store.status);
    if let Some(degraded) = conditions::get(&status.conditions, DEGRADED)
        && status.cluster_id.is_none()
        && [Reason::PodFailing, Reason::VolumeNotEmpty]
            .map(Reason::name)
            .contains(&degraded.reason.as_str())
    {
        bail!(
            "{}; the operator keeps trying until you run `kubectl delete stc {name}`. Its volumes \
             stay, so try again under another name, or first give up their data with `kubectl \
             delete pvc -l {CLUSTER_LABEL}={name},{COMPONENT_LABEL}=store`",
            degraded.message
        );
    }
    // The Secret may follow Ready, and a single member in plain text may get none.
    let secret = status
        .client_secret_name
        .as_ref()
        .map(|name| format!(" with Secret {name}"));
    let usable = conditions::is_true(&status.conditions, READY)
        && (secret.is_some() || status.operations.is_empty());
    let endpoint = status.endpoint.as_deref().unwrap_or_default();
    let point = status.restore.as_ref().and_then(|r| r.point.as_ref());
    let as_of = point.map(|point| format!(" as of {}, revision {}", point.time.0, point.revision));
    let [as_of, secret] = [as_of, secret].map(Option::unwrap_or_default);
    let mut result = format!("restored{as_of}; connect to {endpoint}{secret}");
    for warning in point.iter().flat_map(|point| &point.warnings) {
        result += &format!("\nwarning: {warning}");
    }
    Ok(store.progress(usable, result))
}
