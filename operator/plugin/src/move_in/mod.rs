//! The `move` command: creates a StoreCluster that mirrors a running store, and cuts over to it.
//!
//! The operator fences the source and switches. It never edits what it does not own, so this
//! command stops the source and moves its Service, with the user's rights (`source.rs`).
//!
//! Promises: each form can be interrupted and run again. A cut-over that fails is aborted, which
//! starts the source again.

mod source;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_operator_core::cluster::quorum::FAULT_TOLERANT_SIZE;
use ballast_operator_core::crd::conditions::{self, MIRRORING};
use ballast_operator_core::crd::labels::STOPPED_SOURCE_ANNOTATION;
use ballast_operator_core::crd::{MirrorPhase, MirrorStatus, StoreCluster};
use ballast_operator_core::objects::request;
use clap::{ArgGroup, Args};
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use super::output::{Output, note};
use super::session::{Session, Store};
use source::Workload;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("step").required(true).args(["from", "cutover", "abort"])))]
pub(super) struct MoveArgs {
    /// Name of the new StoreCluster.
    name: String,
    /// Start to mirror the store with these members: the client URL of each, separated by commas.
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    from: Vec<String>,
    /// The Secret with the source's ca.crt, tls.crt and tls.key, or user and password.
    #[arg(long, requires = "from")]
    secret: Option<String>,
    /// Size of each member's volume, of which the quota is 45%. Defaults to 8Gi.
    #[arg(long, requires = "from")]
    size: Option<String>,
    /// A YAML file with further fields of the spec, such as `replicas` or `tls`.
    #[arg(long, value_name = "FILE", requires = "from")]
    spec: Option<PathBuf>,
    /// Only print the StoreCluster.
    #[arg(long, requires = "from")]
    dry_run: bool,
    /// Make the source refuse writes, and start the new store once the source has stopped.
    #[arg(long)]
    cutover: bool,
    /// Scale this object to 0 at the right moment, such as statefulset/etcd or storecluster/old.
    #[arg(long, value_name = "KIND/NAME", requires = "cutover")]
    stop: Option<String>,
    /// Its namespace, if that is not the new store's.
    #[arg(long, value_name = "NAMESPACE", requires = "stop")]
    stop_namespace: Option<String>,
    /// Its kubeconfig context, if it is in another Kubernetes cluster.
    #[arg(long, value_name = "CONTEXT", requires = "stop")]
    stop_context: Option<String>,
    /// Make this Service of the old store's clients select the new members after the switch.
    #[arg(long, value_name = "NAME", requires = "cutover")]
    service: Option<String>,
    /// Members of the source that do not answer and have stopped for good, separated by commas.
    #[arg(
        long,
        value_name = "NAMES",
        value_delimiter = ',',
        requires = "cutover"
    )]
    stopped: Vec<String>,
    /// Fail if the source still runs after refusing writes for this long. Defaults to 2m.
    #[arg(long, value_parser = super::duration, requires = "cutover")]
    fence_timeout: Option<Duration>,
    /// End a cut-over that has not switched: the source accepts writes again, and is mirrored.
    #[arg(long)]
    abort: bool,
}

pub(super) async fn run(session: &Session<'_>, args: &MoveArgs) -> Result<Output> {
    let name = &args.name;
    let result = if args.cutover {
        Box::pin(cut_over(session, args)).await?
    } else if args.abort {
        Box::pin(abort(session, name)).await?
    } else {
        let resource = ApiResource::erase::<StoreCluster>(&());
        let object = DynamicObject::new(name, &resource).within(session.objects.namespace);
        let given = given_spec(args)?;
        let mut spec = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "replicas": FAULT_TOLERANT_SIZE,
            "storage": { "size": "8Gi" },
            "quota": "45%",
        });
        merge(&mut spec, given.clone());
        let object = object.data(json!({ "spec": spec }));
        if args.dry_run {
            let data = json!(object);
            return Ok(Output { text: None, data });
        }
        Box::pin(start(session, args, &resource, &object, given)).await?
    };
    let store = session.store(name).await?;
    Ok(Output::new(
        format!("store {name}: {result}"),
        json!(store.object),
    ))
}

/// The fields of the spec that the flags name.
fn given_spec(args: &MoveArgs) -> Result<Value> {
    let mut spec = json!({});
    if let Some(path) = &args.spec {
        let failed = || format!("--spec {}", path.display());
        let text = std::fs::read_to_string(path).with_context(failed)?;
        let mut given: Value = serde_yaml_ng::from_str(&text).with_context(failed)?;
        // A whole StoreCluster will do too.
        let given = given.get_mut("spec").map(Value::take).unwrap_or(given);
        ensure!(given.is_object(), "{} holds no fields", failed());
        merge(&mut spec, given);
    }
    if let Some(size) = &args.size {
        spec["storage"]["size"] = json!(size);
    }
    let endpoints = args
        .from
        .iter()
        .map(|url| url.trim())
        .filter(|url| !url.is_empty());
    let endpoints: Vec<_> = endpoints.collect();
    for url in &endpoints {
        let has_port = url
            .trim_end_matches('/')
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        ensure!(
            (url.starts_with("http://") || url.starts_with("https://")) && has_port,
            "--from {url}: write each member's URL in full, as in https://etcd-0.etcd:2379"
        );
    }
    let mut mirror = json!({ "endpoints": endpoints });
    if let Some(secret) = &args.secret {
        mirror["secretRef"] = json!({ "name": secret });
    }
    merge(&mut spec, json!({ "bootstrap": { "mirror": mirror } }));
    Ok(spec)
}

fn merge(target: &mut Value, fields: Value) {
    match fields {
        Value::Object(fields) if target.is_object() => {
            for (key, value) in fields {
                merge(&mut target[key], value);
            }
        }
        value => *target = value,
    }
}

async fn start(
    session: &Session<'_>,
    args: &MoveArgs,
    resource: &ApiResource,
    object: &DynamicObject,
    given: Value,
) -> Result<String> {
    let (name, objects) = (&args.name, &session.objects);
    // A user who may not read it learns of a missing Secret from the pod.
    if let Some(secret) = &args.secret
        && let Ok(None) = objects.get::<Secret>(secret).await
    {
        session.existing::<Secret>(secret).await?;
    }
    let api = Api::namespaced_with(objects.client.clone(), objects.namespace, resource);
    match request::<StoreCluster, _>("create", name, api.create(&PostParams::default(), object))
        .await
    {
        Err(error) if error.is_conflict() => {
            let store = session.store(name).await?;
            ensure!(
                mirror_of(&store).is_ok() && store.object.spec.cutover.is_none(),
                "StoreCluster {name} exists: a move needs a new name"
            );
            // The copy knows its source's cluster ID, so this cannot lead it to another store.
            patch(session, name, json!({ "spec": given })).await?;
        }
        created => {
            let kept = created?.data;
            let fields = object.data["spec"].as_object().into_iter().flatten();
            for (field, _) in fields.filter(|(field, _)| kept["spec"].get(field).is_none()) {
                note(&format!(
                    "warning: a StoreCluster has no field spec.{field}"
                ));
            }
        }
    }
    let shadows = async || {
        let store = session.store(name).await?;
        fail_with_mirror(&store)?;
        let MirrorStatus { revision, .. } = mirror_of(&store)?;
        let result = format!(
            "it equals its source at revision {revision}, and keeps comparing; cut over with \
             `kubectl ballast move {name} --cutover --stop KIND/NAME`"
        );
        Ok(store.progress(is_shadowing(&store), session.scoped(&result)))
    };
    session.wait(shadows).await
}

async fn cut_over(session: &Session<'_>, args: &MoveArgs) -> Result<String> {
    let name = &args.name;
    ensure!(
        session.options.wait || (args.stop.is_none() && args.service.is_none()),
        "--stop and --service act later, and need --wait"
    );
    let store = session.active_store(name).await?;
    let mut workload = Workload::recorded(&store)?;
    if let Some(service) = &args.service {
        source::check_service(session, service, &store).await?;
    }
    if !mirror_of(&store)?.phase.has_switched() {
        let place = (args.stop_namespace.clone(), args.stop_context.clone());
        match (&args.stop, &workload) {
            (Some(object), None) => workload = Some(Workload::find(session, object, place).await?),
            (Some(object), Some(recorded)) => recorded.require_same(object, &place)?,
            (None, _) => {}
        }
        request_cutover(session, args, &store, workload.as_ref()).await?;
    }
    let failure = std::cell::RefCell::new(None);
    let switches = async || {
        let store = session.store(name).await?;
        let phase = mirror_of(&store)?.phase;
        if phase == MirrorPhase::Fenced
            && let Some(workload) = &workload
            && let Err(error) = workload.stop(session).await
        {
            failure.replace(Some(error));
        } else if !phase.has_switched() {
            failure.replace(fail_with_mirror(&store).err());
        }
        let has_ended = phase.has_switched() || failure.borrow().is_some();
        Ok(store.progress(has_ended, String::new()))
    };
    session.wait(switches).await?;
    if let Some(error) = failure.take().filter(|_| session.options.wait) {
        note(&session.scoped(&format!("aborting, because {error:#}")));
        let aborted = abort(session, name).await;
        bail!(
            "the cut-over failed: {error:#}\n{}",
            aborted.unwrap_or_else(|why| format!("{why:#}"))
        );
    }
    if let Some(service) = &args.service {
        source::move_service(session, service, name).await?;
    }
    note("until a second member has joined, new writes are on one disk");
    let is_done = async || {
        let store = session.store(name).await?;
        let MirrorStatus {
            phase, revision, ..
        } = mirror_of(&store)?;
        let endpoint = store.status.endpoint.as_deref().unwrap_or_default();
        let result = format!("moved in at revision {revision}; it serves at {endpoint}");
        Ok(store.progress(phase == MirrorPhase::Done, result))
    };
    session.wait(is_done).await
}

async fn request_cutover(
    session: &Session<'_>,
    args: &MoveArgs,
    store: &Store,
    workload: Option<&Workload>,
) -> Result<()> {
    let recorded = workload.map(|it| json!(it).to_string());
    let mut change =
        json!({ "metadata": { "annotations": { STOPPED_SOURCE_ANNOTATION: recorded } } });
    if store.object.spec.cutover.is_none() {
        fail_with_mirror(store)?;
        ensure!(
            is_shadowing(store),
            "{} does not follow its source yet: {}",
            store.name,
            store.status.message.as_deref().unwrap_or_default()
        );
        let status = mirror_of(store)?;
        change["spec"]["cutover"] = json!({
            "sourceClusterID": status.source_cluster_id,
            "attempt": status.attempts,
            "timeoutSeconds": args.fence_timeout.map(|it| it.as_secs()),
            "stoppedMembers": Some(&args.stopped).filter(|names| !names.is_empty()),
        });
    } else if args.fence_timeout.is_some() || !args.stopped.is_empty() {
        note("a cut-over is under way, and keeps its --stopped and --fence-timeout");
    }
    patch(session, &store.name, change).await
}

async fn abort(session: &Session<'_>, name: &str) -> Result<String> {
    let refuse_switched = |store: &Store| {
        ensure!(
            !mirror_of(store)?.phase.has_switched(),
            "{name} has replaced its source, which may lack writes now: see `ballast mirror back`"
        );
        Ok(())
    };
    let store = session.active_store(name).await?;
    refuse_switched(&store)?;
    let workload = Workload::recorded(&store)?;
    ensure!(
        session.options.wait || workload.is_none(),
        "starting the source needs --wait"
    );
    patch(session, name, json!({ "spec": { "cutover": null } })).await?;
    if let Some(workload) = workload {
        // Until then the pod of the cut-over may still switch.
        let has_ended = async || {
            let store = session.store(name).await?;
            refuse_switched(&store)?;
            Ok(store.progress(
                mirror_of(&store)?.phase != MirrorPhase::Fenced,
                String::new(),
            ))
        };
        session.wait(has_ended).await?;
        workload.start(session).await?;
        let forget = json!({ "metadata": { "annotations": { STOPPED_SOURCE_ANNOTATION: null } } });
        patch(session, name, forget).await?;
    }
    let shadows = async || {
        let store = session.store(name).await?;
        refuse_switched(&store)?;
        let result = "the source accepts writes, and the mirror follows it".to_owned();
        Ok(store.progress(is_shadowing(&store), result))
    };
    session.wait(shadows).await
}

fn mirror_of(store: &Store) -> Result<MirrorStatus> {
    let bootstrap = store.object.spec.bootstrap.as_ref();
    ensure!(
        bootstrap.is_some_and(|it| it.mirror.is_some()),
        "{} mirrors no store: a move begins with --from",
        store.name
    );
    Ok(store.status.mirror.clone().unwrap_or_default())
}

fn is_shadowing(store: &Store) -> bool {
    let condition = conditions::get(&store.status.conditions, MIRRORING);
    store.is_observed() && condition.is_some_and(|it| it.reason == "Shadowing")
}

/// Fails if the mirror cannot go on by itself, or cannot reach its source at all.
fn fail_with_mirror(store: &Store) -> Result<()> {
    match conditions::get(&store.status.conditions, MIRRORING) {
        Some(it) if it.status == "False" && store.is_observed() => bail!("{}", it.message),
        _ => Ok(()),
    }
}

async fn patch(session: &Session<'_>, name: &str, change: Value) -> Result<()> {
    let (api, params) = (session.api::<StoreCluster>(), PatchParams::default());
    let change = Patch::Merge(change);
    request::<StoreCluster, _>("patch", name, api.patch(name, &params, &change)).await?;
    Ok(())
}
