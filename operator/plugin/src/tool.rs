//! Runs `ballast archive` or the agent in a pod, which has the bucket's Secrets and its network.
//!
//! The pod is the user's, not the operator's. It is deleted when the command ends.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ballast_archive::report::Listing;
use ballast_operator_core::clock;
use ballast_operator_core::cluster::build::archive::{ARCHIVE_CONTAINER, Runner};
use ballast_operator_core::cluster::build::backup_file::{add_flags, bucket_flags, mount_bucket};
use ballast_operator_core::cluster::build::helper::{GRACE_SECS, in_operator_image};
use ballast_operator_core::cluster::build::neighbours::skip_in_velero;
use ballast_operator_core::cluster::build::{BACKUP_COMPONENT, COMPONENT_LABEL};
use ballast_operator_core::cluster::desired::pod_settings::PodSettings;
use ballast_operator_core::cluster::desired::{Desired, Settings};
use ballast_operator_core::cluster::helper_pod::create_helper;
use ballast_operator_core::cluster::validate::validate;
use ballast_operator_core::crd::BucketTarget;
use ballast_operator_core::crd::labels::CLUSTER_LABEL;
use ballast_operator_core::objects::request;
use ballast_operator_core::pod_state::{self, Outcome};
use k8s_openapi::api::core::v1::{Container, LocalObjectReference, Pod, PodSpec};
use kube::ResourceExt;
use kube::api::LogParams;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::bucket::Place;
use super::output::note;
use super::session::{POLL_INTERVAL, Session, Store};
use super::{deployment, platform};

/// The kubelet tries a failed pull again after 10, 20 and 40 seconds, so this allows four attempts.
const PULL_PATIENCE: Duration = Duration::from_secs(90);

/// The error after Ctrl-C, upon which a command must not go on without the pod's result.
#[derive(Debug)]
pub(super) struct Interrupted;

impl std::fmt::Display for Interrupted {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("interrupted")
    }
}

/// Whose image, placement and labels a pod gets.
pub(super) struct Tool {
    pub runner: Runner,
    /// None if no store is left to take them from.
    pub store: Option<Desired>,
}

impl Tool {
    pub(super) async fn like(session: &Session<'_>, store: &Store) -> Result<Self> {
        // The status has the image that the store runs, so only its pull secrets can be missing.
        let settings = operator_settings(session).await.unwrap_or_default();
        let desired = validate(&store.object, &settings)?;
        Ok(Self {
            runner: Runner::of(&desired, &store.status),
            store: Some(desired),
        })
    }

    /// Like that store if one is named, and otherwise with the image of the plugin's release and
    /// this ServiceAccount.
    pub(super) async fn new(
        session: &Session<'_>,
        like: Option<&String>,
        image: Option<&String>,
        account: Option<&String>,
    ) -> Result<Self> {
        if let Some(name) = like {
            let mut tool = Self::like(session, &session.store(name).await?).await?;
            tool.runner.image = image.cloned().unwrap_or(tool.runner.image);
            return Ok(tool);
        }
        let settings = operator_settings(session).await;
        let of_release =
            |s: &Settings| format!("{}:{}", s.store_repository, env!("CARGO_PKG_VERSION"));
        let image = image.cloned().or_else(|| settings.as_ref().map(of_release));
        let names = settings.into_iter().flat_map(|s| s.pull_secrets);
        let image =
            image.context("cannot read the operator's Deployment: give the store's --image")?;
        let defaults = PodSettings {
            image_pull_secrets: names.map(|name| LocalObjectReference { name }).collect(),
            service_account_name: account.cloned().unwrap_or_default(),
            ..PodSettings::default()
        };

        let runner = Runner {
            settings: Box::pin(platform::admitted(session, &image, defaults)).await,
            pull_policy: "IfNotPresent".to_owned(),
            image,
        };
        Ok(Self {
            runner,
            store: None,
        })
    }

    /// With the operator's image, which has the agent, and with this ServiceAccount.
    pub(super) async fn of_operator(
        session: &Session<'_>,
        image: Option<&String>,
        account: Option<&String>,
    ) -> Result<Self> {
        let deployed = operator_settings(session)
            .await
            .map(|settings| settings.agent_image);
        let image = image.or(deployed.as_ref().filter(|image| !image.is_empty()));
        let image =
            image.context("cannot read the operator's Deployment: give the operator's --image")?;
        Self::new(session, None, Some(image), account).await
    }

    /// A pod without metadata that runs `agent <verb> <flags>` on the bucket, once.
    pub(super) fn agent_pod(&self, verb: &str, flags: Vec<String>, bucket: &BucketTarget) -> Pod {
        let image = Settings {
            agent_image: self.runner.image.clone(),
            agent_pull_policy: self.runner.pull_policy.clone(),
            ..Settings::default()
        };
        let container = Container {
            name: ARCHIVE_CONTAINER.to_owned(),
            ..in_operator_image(verb, None, &image, &self.runner.settings)
        };
        let mut pod = Pod {
            spec: Some(PodSpec {
                containers: vec![container],
                ..self.runner.settings.spec("Never", GRACE_SECS)
            }),
            ..Pod::default()
        };

        add_flags(&mut pod, flags.into_iter().chain(bucket_flags(bucket)));
        mount_bucket(&mut pod, bucket);
        pod
    }

    /// The archives and the backups below a folder.
    pub(super) async fn list(&self, session: &Session<'_>, place: &Place) -> Result<Listing> {
        let bucket = place.bucket()?;
        let flags = vec![bucket.uri(&place.key), "--json".to_owned()];
        let pod = self.runner.pod("list", flags, &bucket, None);
        self.run(session, "list", pod).await
    }

    /// Runs the pod, and returns the JSON that it printed, whatever its exit status.
    pub(super) async fn run<T: DeserializeOwned>(
        &self,
        session: &Session<'_>,
        verb: &str,
        pod: Pod,
    ) -> Result<T> {
        let timeout = session.options.timeout;
        let printed = self.run_within(session, verb, pod, timeout).await?;
        printed.with_context(|| format!("timed out after {timeout:?}; see --timeout"))
    }

    /// Like [`Self::run`], but returns None if the pod has not ended in that time.
    pub(super) async fn run_within<T: DeserializeOwned>(
        &self,
        session: &Session<'_>,
        verb: &str,
        mut pod: Pod,
        timeout: Duration,
    ) -> Result<Option<T>> {
        self.set_metadata(&mut pod, verb);
        // Ends the pod even if this process is killed.
        let deadline_secs = session.options.timeout.as_secs() as i64;
        pod.spec.get_or_insert_default().active_deadline_seconds = Some(deadline_secs);
        let name = pod.name_any();
        create_helper(&session.objects, &pod).await?;
        note(&format!("waiting for pod {name}, which reaches the bucket"));
        let result = tokio::select! {
            ended = tokio::time::timeout(timeout, Box::pin(output(session, &name))) => {
                ended.ok().transpose()
            }
            _ = tokio::signal::ctrl_c() => Err(anyhow!(Interrupted)),
        };
        if let Err(error) = session.objects.delete(&pod).await {
            note(&format!("warning: {error}"));
        }
        result
    }

    /// The labels are those of a backup pod, which NetworkPolicies let reach the bucket.
    fn set_metadata(&self, pod: &mut Pod, verb: &str) {
        let stem = self.store.as_ref().map_or("ballast", |store| &store.name);
        let unique = clock::now_micros().as_microsecond() & 0xffff_ffff;
        pod.metadata.name = Some(format!("{stem}-{verb}-{unique:08x}"));
        if let Some(store) = &self.store {
            pod.annotations_mut()
                .extend(store.metadata.annotations.clone());
            pod.labels_mut().extend(store.metadata.labels.clone());
            pod.labels_mut()
                .insert(CLUSTER_LABEL.to_owned(), store.name.clone());
        }
        let own = [
            ("app.kubernetes.io/name", "ballast"),
            (COMPONENT_LABEL, BACKUP_COMPONENT),
        ];
        pod.labels_mut()
            .extend(own.map(|(key, value)| (key.to_owned(), value.to_owned())));
        skip_in_velero(&mut pod.metadata);
    }
}

/// Leaves the user to the platform in the spec of a new store, if the spec says nothing about it
/// and the namespace admits no fixed user.
pub(super) async fn choose_user(session: &Session<'_>, spec: &mut Value) {
    let [image, account] =
        ["image", "serviceAccountName"].map(|field| spec[field].as_str().map(str::to_owned));
    if spec["security"].is_null()
        && let Ok(tool) = Box::pin(Tool::new(session, None, image.as_ref(), account.as_ref())).await
        && !tool.runner.settings.security.user.is_fixed()
    {
        note("the namespace admits no fixed user, so the store gets security.user: Platform");
        spec["security"] = json!({ "user": "Platform" });
    }
}

async fn output<T: DeserializeOwned>(session: &Session<'_>, name: &str) -> Result<T> {
    let mut reported = None;
    let mut pull_fails_since = None;
    let exit = loop {
        let pod: Pod = session.existing(name).await?;
        let pending = match pod_state::outcome(&pod, ARCHIVE_CONTAINER) {
            Outcome::Succeeded(exit) | Outcome::Failed(exit) => break exit.clone(),
            Outcome::Blocked(why) if fails_to_pull(&pod) => {
                let since = pull_fails_since.get_or_insert_with(clock::monotonic);
                ensure!(since.elapsed() < PULL_PATIENCE, "pod {name} failed: {why}");
                Some(why)
            }
            Outcome::NoResult(why) | Outcome::Blocked(why) => bail!("pod {name} failed: {why}"),
            Outcome::Unschedulable(why) => Some(why),
            Outcome::InProgress => None,
        };
        if let Some(why) = pending.as_ref().filter(|_| pending != reported) {
            note(why);
        }
        reported = pending;
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let params = LogParams {
        container: Some(ARCHIVE_CONTAINER.to_owned()),
        ..LogParams::default()
    };
    let api = session.objects.api::<Pod>();
    let log = request::<Pod, _>("read the log of", name, api.logs(name, &params)).await?;
    json_in(&log).with_context(|| {
        let message = pod_state::termination_message(&exit);
        // Indented lines, such as a list of choices, belong to the line before them.
        let lines: Vec<&str> = message.lines().collect();
        let start = lines.iter().rposition(|line| !line.starts_with(' '));
        lines[start.unwrap_or(0)..].join("\n")
    })
}

/// Whether the kubelet has failed to pull an image of the pod, and is going to try again.
fn fails_to_pull(pod: &Pod) -> bool {
    let failures = ["ErrImagePull", "ImagePullBackOff", "RegistryUnavailable"];
    pod_state::waiting_reasons(pod).any(|reason| failures.contains(&reason))
}

/// A log mixes the result with the lines of stderr.
fn json_in<T: DeserializeOwned>(log: &str) -> Option<T> {
    let line_starts = [0]
        .into_iter()
        .chain(log.match_indices('\n').map(|(at, _)| at + 1));
    line_starts
        .filter(|start| log[*start..].starts_with('{'))
        .find_map(|start| {
            let mut values = serde_json::Deserializer::from_str(&log[start..]).into_iter();
            values.next()?.ok()
        })
}

/// The operator's defaults for stores, from its Deployment.
async fn operator_settings(session: &Session<'_>) -> Option<Settings> {
    let deployments = deployment::list(session.objects.client).await?;
    let pod = deployments.into_iter().next()?.spec.template.spec?;
    let variable = |name: &str| {
        let mut all = pod.containers.iter().flat_map(|c| c.env.iter().flatten());
        all.find(|variable| variable.name == name)?.value.clone()
    };
    let secrets = variable("STORE_PULL_SECRETS").unwrap_or_default();
    Some(Settings {
        store_repository: variable("STORE_REPOSITORY")?,
        agent_image: variable("OPERATOR_IMAGE").unwrap_or_default(),
        pull_secrets: secrets.split_terminator(',').map(str::to_owned).collect(),
        ..Settings::default()
    })
}
