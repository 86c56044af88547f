//! The `move` command: creates a StoreCluster that mirrors a running store, and cuts over to it.
//!
//! The operator fences the source and switches. It never edits what it does not own, so this
//! command stops the source (`source.rs`) and moves its Service (`service.rs`), with the user's
//! rights.
//!
//! Promises: each form can be interrupted and run again. A cut-over that fails is aborted, which
//! starts the source again.

mod comeback;
mod service;
mod source;
mod spec;

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use ballast_operator_core::clock;
use ballast_operator_core::crd::conditions::{self, MIRRORING};
use ballast_operator_core::crd::labels::STOPPED_SOURCE_ANNOTATION;
use ballast_operator_core::crd::{CutoverSpec, MirrorPhase, MirrorStatus, StoreCluster};
use clap::{ArgGroup, Args};
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use super::output::{Output, note};
use super::restore::ensure_no_kept_volumes;
use super::session::{Session, Store};
use super::tool::choose_user;
use service::ClientService;
use source::Workload;

/// Writes are paused while this command has not noticed the fence, so it looks often.
const SWITCH_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A source that still runs after this time is stopped again. Its controller may have replaced a
/// deleted pod before it saw the new number of replicas.
const STOP_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("step").required(true).args(["from", "cutover", "abort"])))]
pub(super) struct MoveArgs {
    /// Name of the new StoreCluster.
    pub name: String,
    /// Start to mirror the store with these members: the client URL of each, separated by commas.
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    from: Vec<String>,
    /// The Secret with the source's ca.crt, tls.crt and tls.key, or user and password.
    #[arg(long, requires = "from")]
    secret: Option<String>,
    /// Size of each member's volume, of which the quota is 45%. Defaults to 8Gi.
    #[arg(long, requires = "from", value_parser = super::volume_size)]
    size: Option<String>,
    /// A YAML file with further fields of the spec, such as `replicas` or `tls`.
    #[arg(long, value_name = "FILE", requires = "from")]
    spec: Option<PathBuf>,
    /// Only print the StoreCluster.
    #[arg(long, requires = "from")]
    pub dry_run: bool,
    /// Make the source refuse writes, and start the new store once the source has stopped.
    #[arg(long)]
    cutover: bool,
    /// Scale this object to 0 at the right moment, such as statefulset/etcd or storecluster/old.
    #[arg(long, value_name = "KIND/NAME", requires = "cutover")]
    stop: Option<String>,
    /// The namespace of the --stop object, if that is not the new store's.
    #[arg(long, value_name = "NAMESPACE", requires = "stop")]
    stop_namespace: Option<String>,
    /// The kubeconfig context of the --stop object, if it is in another Kubernetes cluster.
    #[arg(long, value_name = "CONTEXT", requires = "stop")]
    stop_context: Option<String>,
    /// Make this Service of the old store's clients select the new members after the switch.
    #[arg(long, value_name = "NAME", requires = "cutover")]
    service: Option<String>,
    #[command(flatten)]
    rehearsal: RehearsalArgs,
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

#[derive(Debug, Args)]
struct RehearsalArgs {
    /// The URLs by which the source's clients will reach the new store, for the rehearsal. Defaults
    /// to the names of --service that the source's certificate has.
    #[arg(long, value_name = "URLS", value_delimiter = ',', requires = "cutover")]
    client_endpoints: Vec<String>,
    /// For emergencies: block the source's writes without first testing the new member and a
    /// client.
    #[arg(long, requires = "cutover", conflicts_with = "client_endpoints")]
    skip_rehearsal: bool,
}

pub(super) async fn run(session: &Session<'_>, args: &MoveArgs) -> Result<Output> {
    let name = &args.name;
    let result = if args.cutover {
        Box::pin(cut_over(session, args)).await?
    } else if args.abort {
        Box::pin(abort(session, name)).await?
    } else {
        let given = spec::given(args)?;
        let mut manifest = spec::manifest(session, name, given.clone());
        choose_user(session, &mut manifest["spec"]).await;
        if args.dry_run {
            return Box::pin(dry_run(session, args, manifest)).await;
        }
        Box::pin(start(session, args, manifest, given)).await?
    };
    let store = session.store(name).await?;
    Ok(Output::new(
        format!("store {name}: {result}"),
        json!(store.object),
    ))
}

/// Returns the manifest. A spec file is validated first, if the user may create a StoreCluster.
async fn dry_run(session: &Session<'_>, args: &MoveArgs, manifest: Value) -> Result<Output> {
    if args.spec.is_some()
        && let Err(error) = session.try_to_create::<StoreCluster>(&manifest).await
        && !error.is_conflict()
    {
        ensure!(!error.is_invalid(), error);
        note(&format!("warning: --spec is not validated: {error}"));
    }

    Ok(Output {
        text: None,
        data: manifest,
    })
}

async fn start(
    session: &Session<'_>,
    args: &MoveArgs,
    manifest: Value,
    given: Value,
) -> Result<String> {
    let (name, objects) = (&args.name, &session.objects);
    // A user who may not read it learns of a missing Secret from the pod.
    if let Some(secret) = &args.secret
        && let Ok(None) = objects.get::<Secret>(secret).await
    {
        session.existing::<Secret>(secret).await?;
    }
    ensure_no_kept_volumes(session, name).await?;
    match session.create::<StoreCluster>(manifest).await {
        Err(error) if error.is_conflict() => {
            let store = session.store(name).await?;
            ensure!(
                mirror_of(&store).is_ok() && store.object.spec.cutover.is_none(),
                "StoreCluster {name} exists: a move needs a new name"
            );
            // The copy knows its source's cluster ID, so this cannot lead it to another store.
            patch(session, name, json!({ "spec": given })).await?;
        }
        created => created?,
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
    let store = session.active_store(name).await?;
    let mut workload = Workload::recorded(&store)?;
    let acts_later = args.stop.is_some() || args.service.is_some() || workload.is_some();
    ensure!(
        session.options.wait || !acts_later,
        "--stop and --service act later, and need --wait"
    );

    // A Service that an interrupted command has closed must be handed over, or it would stay
    // closed.
    let recorded_service = workload.as_ref().and_then(Workload::service);
    if let (Some(given), Some(recorded)) = (&args.service, recorded_service) {
        ensure!(
            given == recorded,
            "the cut-over under way moves Service {recorded}: repeat its flags, or end it with \
             --abort first"
        );
    }
    let service = match args.service.as_deref().or(recorded_service) {
        Some(service) => Some(ClientService::find(session, service, name).await?),
        None => None,
    };

    if !mirror_of(&store)?.phase.has_switched() {
        let place = (args.stop_namespace.clone(), args.stop_context.clone());
        match (&args.stop, &workload) {
            (Some(object), None) => workload = Some(Workload::find(session, object, place).await?),
            (Some(object), Some(recorded)) => recorded.require_same(object, &place)?,
            (None, _) => {}
        }
        if let (Some(workload), Some(service)) = (&mut workload, &service) {
            workload.close_with_it(service);
        }

        let mut change = json!({});
        if store.object.spec.cutover.is_none() {
            change["spec"]["cutover"] =
                new_request(session, args, &store, service.as_ref()).await?;
        }
        let recorded = workload
            .as_ref()
            .map(|workload| json!(workload).to_string());
        change["metadata"]["annotations"][STOPPED_SOURCE_ANNOTATION] = json!(recorded);
        patch(session, name, change).await?;
    }
    if let Some(earlier) = &store.object.spec.cutover {
        warn_of_ignored_flags(args, earlier);
    }

    if let Some(error) = await_switch(session, name, workload.as_ref()).await? {
        note(&session.scoped(&format!("aborting, because {error:#}")));
        let aborted = abort(session, name).await;
        let outcome = aborted.unwrap_or_else(|why| format!("{why:#}"));
        bail!("{}\n{outcome}", describe_failure(&error));
    }

    if let Some(service) = &service {
        service.hand_over(session, name).await?;
    }
    let rehearsal = mirror_of(&session.store(name).await?)?.rehearsal;
    if let Some(result) = rehearsal.filter(|_| session.options.wait) {
        note(&format!("rehearsal: {result}"));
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

/// The section `spec.cutover` for a store that follows its source.
async fn new_request(
    session: &Session<'_>,
    args: &MoveArgs,
    store: &Store,
    service: Option<&ClientService>,
) -> Result<Value> {
    fail_with_mirror(store)?;
    ensure!(
        is_shadowing(store),
        "{} does not follow its source yet: {}",
        store.name,
        store.status.message.as_deref().unwrap_or_default()
    );

    let status = mirror_of(store)?;
    let mut request = json!({
        "sourceClusterID": status.source_cluster_id,
        "attempt": status.attempts,
        "timeoutSeconds": args.fence_timeout.map(|timeout| timeout.as_secs()),
        "stoppedMembers": Some(&args.stopped).filter(|names| !names.is_empty()),
    });

    if args.rehearsal.skip_rehearsal {
        request["skipRehearsal"] = json!(true);
    } else if !args.rehearsal.client_endpoints.is_empty() {
        request["clientEndpoints"] = json!(spec::urls(
            "--client-endpoints",
            &args.rehearsal.client_endpoints
        )?);
    } else if let Some(service) = service {
        let endpoints = service.client_endpoints(session, store).await;
        note(&format!(
            "rehearsing with clients of {}; if yours use other URLs, give --client-endpoints",
            endpoints.join(", ")
        ));
        request["clientEndpoints"] = json!(endpoints);
    }
    Ok(request)
}

/// Says what a repeated command cannot change about the request of an earlier one.
fn warn_of_ignored_flags(args: &MoveArgs, earlier: &CutoverSpec) {
    let changes_rehearsal =
        args.rehearsal.skip_rehearsal || !args.rehearsal.client_endpoints.is_empty();
    if args.fence_timeout.is_some() || !args.stopped.is_empty() || changes_rehearsal {
        note("a cut-over is under way, and keeps its --stopped, --fence-timeout and rehearsal");
    }
    if let Some(service) = args
        .service
        .as_ref()
        .filter(|_| earlier.client_endpoints.is_none())
    {
        note(&format!(
            "warning: the cut-over was requested without rehearsing the clients of Service {service}"
        ));
    }
}

/// Waits for the switch, and stops the source when it is fenced. Returns why the cut-over has
/// failed, if it must be aborted.
async fn await_switch(
    session: &Session<'_>,
    name: &str,
    workload: Option<&Workload>,
) -> Result<Option<anyhow::Error>> {
    let failure = RefCell::new(None);
    let next_stop = Cell::new(clock::monotonic());
    let switches = async || {
        let store = session.store(name).await?;
        let phase = mirror_of(&store)?.phase;

        if phase == MirrorPhase::Fenced
            && let Some(workload) = workload
            && clock::monotonic() >= next_stop.get()
        {
            failure.replace(workload.stop(session).await.err());
            next_stop.set(clock::monotonic() + STOP_INTERVAL);
        }
        if !phase.has_switched() && failure.borrow().is_none() {
            failure.replace(fail_with_mirror(&store).err().map(with_flag));
        }

        let has_ended = phase.has_switched() || failure.borrow().is_some();
        Ok(store.progress(has_ended, String::new()))
    };

    session.wait_every(SWITCH_POLL_INTERVAL, switches).await?;
    Ok(failure.take())
}

/// Says once that the cut-over has failed, and leaves out the status's advice to abort it.
fn describe_failure(error: &anyhow::Error) -> String {
    const FAILED: &str = "the cut-over failed";

    let words = format!("{error:#}");
    let clauses = words
        .split("; ")
        .filter(|clause| !clause.starts_with("go on shadowing"));
    let why = clauses.collect::<Vec<_>>().join("; ");
    if why.starts_with(FAILED) {
        why
    } else {
        format!("{FAILED}: {why}")
    }
}

/// Adds this command's flag to the mirror's report of its timeout.
fn with_flag(error: anyhow::Error) -> anyhow::Error {
    if error.to_string().contains("timeout has expired") {
        return anyhow!("{error}; --fence-timeout allows more time");
    }
    error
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
        bootstrap.is_some_and(|bootstrap| bootstrap.mirror.is_some()),
        "{} mirrors no store: a move begins with --from",
        store.name
    );
    Ok(store.status.mirror.clone().unwrap_or_default())
}

fn is_shadowing(store: &Store) -> bool {
    let condition = conditions::get(&store.status.conditions, MIRRORING);
    store.is_observed() && condition.is_some_and(|mirroring| mirroring.reason == "Shadowing")
}

/// Fails if the mirror cannot go on by itself, or cannot reach its source at all.
fn fail_with_mirror(store: &Store) -> Result<()> {
    match conditions::get(&store.status.conditions, MIRRORING) {
        Some(mirroring) if mirroring.status == "False" && store.is_observed() => {
            bail!("{}", mirroring.message)
        }
        _ => Ok(()),
    }
}

async fn patch(session: &Session<'_>, name: &str, change: Value) -> Result<()> {
    session.patch::<StoreCluster>(name, change).await?;
    Ok(())
}
