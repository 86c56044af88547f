//! Runs the operator: flags, leader election, the two controllers and shutdown.

use std::collections::BTreeSet;
use std::future::Future;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures::{StreamExt, future};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Service};
use kube::core::DeserializeGuard;
use kube::runtime::controller::{self, Action, Config as ControllerConfig, Controller};
use kube::runtime::reflector::ObjectRef;
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::backup::record;
use crate::cluster::desired::Settings;
use crate::cluster::memory::Memory;
use crate::controller::{Context, Events, Metrics, Reconcile, error_policy, reconcile};
use crate::crd::labels::CLUSTER_LABEL;
use crate::crd::{StoreBackup, StoreCluster, StoreRestore};
use crate::leader::Candidate;
use crate::objects::Kind;
use crate::store::GrpcStoreClient;
use crate::{cluster, http, install};

/// Number of objects that a controller reconciles concurrently.
const CONCURRENCY: u16 = 16;
/// Coalesces the burst of watch events that one change causes. Every pass is delayed by this time,
/// also each of the steps that a store without a serving member is waiting for.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// The namespaces that the operator watches.
#[derive(Args, Clone, Debug)]
pub struct Namespaces {
    /// Namespaces to watch, comma separated; all when empty.
    #[arg(
        long,
        env = "WATCH_NAMESPACES",
        value_delimiter = ',',
        default_value = ""
    )]
    pub watch_namespaces: Vec<String>,
}

impl Namespaces {
    /// Each namespace once, or a single None for all.
    pub fn scopes(&self) -> Vec<Option<&str>> {
        let named = names(&self.watch_namespaces);
        if named.is_empty() {
            return vec![None];
        }
        named.into_iter().map(Some).collect()
    }
}

/// Trims the names of a list such as `a, b,a,`, and drops empty and duplicate ones.
fn names(typed: &[String]) -> BTreeSet<&str> {
    typed.iter().flat_map(|n| n.split_whitespace()).collect()
}

/// Flags of the operator.
#[derive(Args, Clone, Debug)]
pub struct RunArgs {
    #[command(flatten)]
    pub namespaces: Namespaces,
    /// Repository of the store's image; a StoreCluster's version is the tag.
    #[arg(long, env = "STORE_REPOSITORY", default_value = "ballast")]
    pub store_repository: String,
    /// Default pull secrets for the pods of stores, comma separated.
    #[arg(long, env = "STORE_PULL_SECRETS", value_delimiter = ',')]
    pub store_pull_secrets: Vec<String>,
    /// The operator's image, from which backup and restore pods copy the agent.
    #[arg(
        long,
        env = "OPERATOR_IMAGE",
        default_value = "ballast-operator:latest"
    )]
    pub operator_image: String,
    /// Pull policy of the operator's own image in those pods.
    #[arg(long, env = "OPERATOR_PULL_POLICY", default_value = "IfNotPresent")]
    pub operator_pull_policy: String,
    /// Reconcile only while holding the leader election Lease.
    #[arg(long, env = "LEADER_ELECTION", default_value_t = false, action = clap::ArgAction::Set)]
    pub leader_election: bool,
    /// Namespace of the Lease.
    #[arg(long, env = "POD_NAMESPACE", default_value = "default")]
    pub lease_namespace: String,
    /// Name of the Lease.
    #[arg(long, env = "LEASE_NAME", default_value = "ballast-operator")]
    pub lease_name: String,
    /// Name of this instance in the Lease and in events; random by default.
    #[arg(long, env = "POD_NAME", default_value_t = random_identity(), hide_default_value = true)]
    pub identity: String,
    /// This release's ClusterRoleBinding; exit if an older release watches all namespaces.
    #[arg(long, env = "CLUSTER_ROLE_BINDING")]
    pub cluster_role_binding: Option<String>,
    /// Address of /metrics, /healthz and /readyz.
    #[arg(long, env = "LISTEN_ADDRESS", default_value = "0.0.0.0:8080")]
    pub listen_address: SocketAddr,
    /// Longest interval between two reconciliations of a store.
    #[arg(long, env = "RESYNC_SECONDS", default_value_t = 30)]
    pub resync_seconds: u64,
    /// Most backups, proofs and defragmentations at a time, in all stores; 0 for no limit.
    #[arg(long, env = "MAX_CONCURRENT_MAINTENANCE", default_value_t = 3)]
    pub max_concurrent_maintenance: usize,
    /// How long revisions may grow before the status says that nobody compacts.
    #[arg(long, env = "COMPACTION_PATIENCE_SECONDS", default_value_t = 1200)]
    #[arg(value_parser = clap::value_parser!(i64).range(5..))]
    pub compaction_patience_seconds: i64,
    /// How long a pod may wait for a node, as from an autoscaler, before its store is Stalled.
    #[arg(long, env = "NODE_PATIENCE_SECONDS", default_value_t = 600)]
    pub node_patience_seconds: u32,
}

/// Two processes with one identity would both believe that they hold the Lease.
fn random_identity() -> String {
    let random = RandomState::new().hash_one(std::process::id());
    format!("ballast-operator-{random:016x}")
}

/// Runs until a signal, or until leadership is lost.
pub async fn run(args: RunArgs) -> anyhow::Result<()> {
    let mut config = kube::Config::infer().await?;
    let client = Client::try_from(config.clone())?;
    config.default_retry = false;
    let step_client = Client::try_from(config)?;
    let version = client.apiserver_version().await?;
    tracing::info!(kubernetes = %version.git_version, identity = %args.identity, "starting operator");
    // Before /readyz is served, so that a failed rollout leaves the previous operator running.
    install::check_crds(&client).await?;
    if let Some(binding) = &args.cluster_role_binding {
        install::check_sole_release(&client, binding).await?;
    }
    let ctx = Arc::new(context(client, step_client, &args));
    let server = tokio::spawn(http::serve(args.listen_address, ctx.clone()));
    let stop = CancellationToken::new();
    tokio::spawn(stop_on_signal(stop.clone())?);
    let work = async {
        if args.leader_election {
            lead(&ctx, &args, &stop).await
        } else {
            run_controllers(&ctx, &args, &stop).await;
            Ok(())
        }
    };
    tokio::select! {
        result = work => result,
        served = server => Err(anyhow::anyhow!("cannot serve {}: {served:?}", args.listen_address)),
    }
}

async fn lead(ctx: &Arc<Context>, args: &RunArgs, stop: &CancellationToken) -> anyhow::Result<()> {
    let mut candidate = Candidate::new(
        ctx.client.clone(),
        &args.lease_namespace,
        &args.lease_name,
        &args.identity,
    );
    tokio::select! {
        () = candidate.acquire() => {}
        () = stop.cancelled() => return Ok(()),
    }
    tracing::info!(lease = %args.lease_name, "acquired leadership");
    tokio::select! {
        () = run_controllers(ctx, args, stop) => {}
        () = candidate.keep_renewing() => anyhow::bail!("lost leadership: the lease was not renewed"),
    }
    candidate.release().await?;
    Ok(())
}

fn context(client: Client, step_client: Client, args: &RunArgs) -> Context {
    let pull_secrets = names(&args.store_pull_secrets);
    Context {
        store: Arc::new(GrpcStoreClient::default()),
        settings: Settings {
            store_repository: args.store_repository.clone(),
            pull_secrets: pull_secrets.into_iter().map(str::to_owned).collect(),
            agent_image: args.operator_image.clone(),
            agent_pull_policy: args.operator_pull_policy.clone(),
            compaction_patience_secs: args.compaction_patience_seconds,
            node_patience_secs: args.node_patience_seconds.into(),
        },
        events: Events::new(client.clone(), Some(args.identity.clone())),
        metrics: Arc::new(Metrics::new()),
        resync: Duration::from_secs(args.resync_seconds.max(1)),
        memory: Memory::new(args.max_concurrent_maintenance),
        client,
        step_client,
    }
}

/// Runs the controllers of every namespace until `stop`.
async fn run_controllers(ctx: &Arc<Context>, args: &RunArgs, stop: &CancellationToken) {
    let client = &ctx.client;
    let all = args.namespaces.scopes().into_iter().map(|namespace| {
        let scope = Scope { client, namespace };
        future::join3(
            clusters(&scope, ctx, stop),
            drive(backups(&scope, stop), ctx),
            drive(scope.controller::<StoreRestore>(stop), ctx),
        )
    });
    future::join_all(all).await;
    tracing::info!("controllers stopped");
}

struct Scope<'a> {
    client: &'a Client,
    namespace: Option<&'a str>,
}

impl Scope<'_> {
    fn controller<K: Kind + Send + Sync + 'static>(
        &self,
        stop: &CancellationToken,
    ) -> Controller<DeserializeGuard<K>> {
        let config = ControllerConfig::default()
            .debounce(DEBOUNCE)
            .concurrency(CONCURRENCY);
        Controller::new(self.api(), watcher::Config::default())
            .with_config(config)
            .owns(self.api::<Pod>(), labelled())
            .graceful_shutdown_on(stop.clone().cancelled_owned())
    }

    fn api<K: Kind>(&self) -> Api<K> {
        match self.namespace {
            Some(namespace) => Api::namespaced(self.client.clone(), namespace),
            None => Api::all(self.client.clone()),
        }
    }
}

fn labelled() -> watcher::Config {
    watcher::Config::default().labels(CLUSTER_LABEL)
}

fn clusters(
    scope: &Scope<'_>,
    ctx: &Arc<Context>,
    stop: &CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let controller = scope.controller::<StoreCluster>(stop);
    let (known, ctx) = (controller.store(), ctx.clone());
    // Match by label, because retained claims and backup claims have no owner.
    let of_volume = |claim: PersistentVolumeClaim| {
        Some(ObjectRef::new(claim.labels().get(CLUSTER_LABEL)?).within(&claim.namespace()?))
    };
    let of_backup = move |backup: DeserializeGuard<StoreBackup>| {
        let mut stores = known.state();
        stores.retain(|store| matches!((&backup.0, &store.0), (Ok(b), Ok(s)) if concerns(b, s)));
        stores.into_iter().map(|store| ObjectRef::from_obj(&*store))
    };
    let of_restore = |restore: DeserializeGuard<StoreRestore>| {
        let restore = restore.0.ok()?;
        Some(ObjectRef::new(&restore.spec.cluster_ref.name).within(&restore.namespace()?))
    };
    controller
        .owns(scope.api::<Service>(), labelled())
        .watches(scope.api(), labelled(), of_volume)
        .watches(scope.api(), watcher::Config::default(), of_backup)
        .watches(scope.api(), watcher::Config::default(), of_restore)
        .run(reconcile, error_policy, ctx.clone())
        .for_each(move |result| {
            // Every pass requeues, so a store deleted without its finalizer is noticed here.
            if let Err(controller::Error::ObjectNotFound(gone)) = &result {
                ctx.forget_store(gone.namespace.as_deref().unwrap_or_default(), &gone.name);
            }
            record_result(&ctx, result);
            future::ready(())
        })
}

/// Whether `backup` is a backup of `store`, or the one that `store` waits to restore.
fn concerns(backup: &StoreBackup, store: &StoreCluster) -> bool {
    backup.metadata.namespace == store.metadata.namespace
        && (backup.spec.cluster_ref.name == store.name_any()
            || cluster::observe::awaited_backup(store) == backup.metadata.name.as_deref())
}

/// The controller of StoreBackups. It watches all claims, because a user's own has no label.
fn backups(
    scope: &Scope<'_>,
    stop: &CancellationToken,
) -> Controller<DeserializeGuard<StoreBackup>> {
    let controller = scope.controller::<StoreBackup>(stop);
    let known = controller.store();
    let on_claim = move |claim: PersistentVolumeClaim| {
        let mut backups = known.state();
        backups.retain(|guard| {
            guard.0.as_ref().is_ok_and(|backup| {
                backup.metadata.namespace == claim.metadata.namespace
                    && record::claim_name(backup) == claim.metadata.name
            })
        });
        backups
            .into_iter()
            .map(|backup| ObjectRef::from_obj(&*backup))
    };
    controller.watches(scope.api(), watcher::Config::default(), on_claim)
}

/// Runs a controller until it is stopped.
fn drive<K: Reconcile + Send + Sync + 'static>(
    controller: Controller<DeserializeGuard<K>>,
    ctx: &Arc<Context>,
) -> impl Future<Output = ()> + use<K> {
    let ctx = ctx.clone();
    controller
        .run(reconcile, error_policy, ctx.clone())
        .for_each(move |result| {
            record_result(&ctx, result);
            future::ready(())
        })
}

fn record_result<K: Kind, E: std::error::Error>(
    ctx: &Context,
    result: Result<(ObjectRef<K>, Action), controller::Error<E, watcher::Error>>,
) {
    match result {
        Ok((object, _)) => ctx.memory.forget_failures(&object.erase()),
        Err(controller::Error::ObjectNotFound(gone)) => ctx.memory.forget_failures(&gone),
        // The error policy has logged it.
        Err(controller::Error::ReconcilerFailed(..)) => {}
        Err(error) => tracing::warn!(kind = %K::kind(&()), %error, "watch failed; retrying"),
    }
}

fn stop_on_signal(stop: CancellationToken) -> std::io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("received signal; shutting down");
        stop.cancel();
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_are_trimmed_and_watched_once() {
        let typed = |text: &str| Namespaces {
            watch_namespaces: text.split(',').map(str::to_owned).collect(),
        };
        assert_eq!(typed("a, b,a,").scopes(), [Some("a"), Some("b")]);
        assert_eq!(typed("").scopes(), [None]);
    }
}
