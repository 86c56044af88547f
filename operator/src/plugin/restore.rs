//! The `restore` command: creates a StoreCluster that starts from a backup.
//!
//! The spec is copied as JSON, so that fields which this release does not know are kept.

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, PostParams};
use serde_json::{Map, Value, json};

use super::output::{Output, note};
use super::session::{Progress, Session, Store};
use crate::cluster::quorum::FAULT_TOLERANT_SIZE;
use crate::cluster::wait::Reason;
use crate::crd::conditions::{self, DEGRADED, READY};
use crate::crd::{StoreBackup, StoreCluster};
use crate::objects::{is_terminating, request};

type Fields = Map<String, Value>;

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// Name of the new StoreCluster.
    new_name: String,
    /// The name of a StoreBackup, or s3://BUCKET/KEY.
    #[arg(long)]
    from: String,
    /// The store whose spec is copied. Defaults to the one that the StoreBackup was taken of.
    #[arg(long, value_name = "STORE")]
    like: Option<String>,
    /// Number of members.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..))]
    replicas: Option<u8>,
    /// Size of each member's volume. Required if there is no spec to copy.
    #[arg(long)]
    size: Option<String>,
    /// Image of the new store.
    #[arg(long)]
    image: Option<String>,
    /// Also copy spec.backup if that shares the other store's bucket or claim. Not for a drill.
    #[arg(long)]
    with_backups: bool,
    /// Print the StoreCluster instead of creating it.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "With --from s3://BUCKET/KEY")]
struct BucketArgs {
    /// URL of the service. Defaults to Amazon S3.
    #[arg(long)]
    endpoint: Option<String>,
    /// Region of the bucket.
    #[arg(long)]
    region: Option<String>,
    /// The Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    #[arg(long)]
    credentials_secret: Option<String>,
    /// The ServiceAccount whose identity may read the object.
    #[arg(long)]
    service_account: Option<String>,
    /// The Secret whose ca.crt signed the service's certificate.
    #[arg(long)]
    ca_secret: Option<String>,
    /// URL of the HTTP proxy through which the restore pod reaches the service.
    #[arg(long)]
    proxy: Option<String>,
}

pub(super) async fn restore(session: &Session<'_>, args: &RestoreArgs) -> Result<Output> {
    let (name, objects) = (&args.new_name, &session.objects);
    let resource = ApiResource::erase::<StoreCluster>(&());
    let spec = Box::pin(new_spec(session, args)).await?;
    let object = DynamicObject::new(name, &resource)
        .within(objects.namespace)
        .data(json!({ "spec": spec }));
    if args.dry_run {
        return Ok(Output {
            text: None,
            data: json!(object),
        });
    }
    let api = Api::namespaced_with(objects.client.clone(), objects.namespace, &resource);
    match request::<StoreCluster, _>("create", name, api.create(&PostParams::default(), &object))
        .await
    {
        Err(error) if error.is_conflict() => {
            bail!("StoreCluster {name} exists: a restore needs a new name")
        }
        created => created?,
    };
    let result = session
        .wait(async || progress(&session.store(name).await?))
        .await?;
    Ok(Output::new(
        format!("store {name}: {result}"),
        json!(session.store(name).await?.object),
    ))
}

async fn new_spec(session: &Session<'_>, args: &RestoreArgs) -> Result<Value> {
    let object = args.from.strip_prefix("s3://");
    let backup = match object {
        Some(_) => None,
        None => Some(usable_backup(session, args).await?),
    };
    let like = args
        .like
        .as_ref()
        .or(backup.as_ref().map(|b| &b.spec.cluster_ref.name));
    let original = match like {
        Some(name) => session.objects.get_untyped::<StoreCluster>(name).await?,
        None => None,
    };
    let mut spec = Value::from(match (original, &args.like) {
        (Some(original), _) => copied(&original.data["spec"]),
        (None, Some(like)) => bail!("--like: StoreCluster {like} does not exist"),
        (None, None) if args.size.is_some() => minimal(backup.clone()),
        (None, None) => {
            bail!("there is no store to copy the spec from: give --size, or --like STORE")
        }
    });
    let source = match object {
        Some(path) => object_source(path, &spec["backup"]["storage"]["s3"], &args.bucket)?,
        None => json!({ "backupRef": { "name": args.from } }),
    };
    spec["bootstrap"] = json!({ "restore": source });
    if !args.with_backups {
        drop_shared_backups(&mut spec, backup.as_ref());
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
    if spec["backup"].is_null() {
        note("the new store takes no backups until spec.backup is set");
    }
    Ok(spec)
}

async fn usable_backup(session: &Session<'_>, args: &RestoreArgs) -> Result<StoreBackup> {
    ensure!(
        args.bucket == BucketArgs::default(),
        "the flags for a bucket need --from s3://BUCKET/KEY"
    );
    let name = &args.from;
    ensure!(
        !name.contains(['/', ':']),
        "--from takes the name of a StoreBackup or s3://BUCKET/KEY: upload a local file to a \
         bucket first, and give a service's URL as --endpoint"
    );
    let backup: StoreBackup = session.existing(name).await?;
    ensure!(!is_terminating(&backup), "backup {name} is being deleted");
    ensure!(
        backup.outcome() != Some(false),
        "backup {name} failed; see `kubectl get stb`"
    );
    Ok(backup)
}

/// A store's spec, without the parts that apply only to that store.
fn copied(original: &Value) -> Fields {
    let mut spec = fields(original);
    spec.remove("fenced");
    spec.remove("paused");
    if let Some(Value::Object(tls)) = spec.get_mut("tls")
        && tls.remove("secrets").is_some()
    {
        note("spec.tls.secrets is not copied: its certificates name the other store's hosts");
    }
    spec
}

/// Keeps the new store out of the other store's bucket or claim. What the restore pod would have
/// taken from `spec.backup` is set elsewhere.
fn drop_shared_backups(spec: &mut Value, source: Option<&StoreBackup>) {
    const ROOM: &str = "ephemeral-storage";
    let storage = &spec["backup"]["storage"];
    if storage["s3"].is_null() && storage["pvc"]["claimName"].is_null() {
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
    let current = &backup["storage"]["s3"];
    if let Some(artifact) = source.and_then(|backup| backup.status.as_ref()?.artifact.as_ref())
        && source.and_then(StoreBackup::outcome) == Some(true)
        && let (recorded, Some(key)) = (json!(artifact.s3), &artifact.key)
        && ["endpoint", "bucket"]
            .iter()
            .all(|field| recorded[field] == current[field])
        && recorded != *current
    {
        spec["bootstrap"]["restore"] = json!({ "s3": current, "key": key });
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

/// The `restore` section for `BUCKET/KEY`. The flags override the copied store's bucket settings.
fn object_source(path: &str, inherited: &Value, args: &BucketArgs) -> Result<Value> {
    let parts = path
        .split_once('/')
        .filter(|(bucket, _)| !bucket.is_empty() && !path.ends_with('/'));
    let (bucket, key) = parts.context("--from must name one object: s3://BUCKET/KEY")?;
    let mut s3 = fields(inherited);
    s3.remove("prefix");
    if args.service_account.is_some() {
        s3.remove("credentialsSecretRef");
    }
    let secret = |name: &String| json!({ "name": name });
    let given = fields(&json!({
        "bucket": bucket,
        "endpoint": args.endpoint,
        "region": args.region,
        "serviceAccountName": args.service_account,
        "credentialsSecretRef": args.credentials_secret.as_ref().map(secret),
        "proxy": args.proxy.as_ref().map(|url| json!({ "url": url })),
        "caSecretRef": args.ca_secret.as_ref().map(secret),
    }));
    s3.extend(given.into_iter().filter(|(_, value)| !value.is_null()));
    ensure!(
        s3.contains_key("credentialsSecretRef") || s3.contains_key("serviceAccountName"),
        "give --credentials-secret or --service-account to read the bucket"
    );
    Ok(json!({ "s3": s3, "key": key }))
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
            "{}; the operator keeps trying until you run `kubectl delete stc {name}`",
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
    Ok(store.progress(
        usable,
        format!(
            "restored; connect to {endpoint}{}",
            secret.unwrap_or_default()
        ),
    ))
}
