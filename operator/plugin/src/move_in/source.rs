//! Stops and starts the workload of a move's source through kubectl.
//!
//! Promises: before anything is fenced, a workload is refused if its data would be lost with its
//! pods, if an abort could not start it again, or if the user may not scale it.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_operator_core::crd::labels::STOPPED_SOURCE_ANNOTATION;
use kube::ResourceExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::process::Command;

use super::comeback;
use super::service::{self, ClientService};
use crate::output::note;
use crate::session::{Progress, Session, Store};

/// The object that runs the source. It is recorded on the StoreCluster, for an abort.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Workload {
    /// `KIND/NAME`.
    object: String,
    namespace: Option<String>,
    context: Option<String>,
    replicas: u64,
    /// Of a StatefulSet, the names of its pods.
    pods: Vec<String>,
    /// Its clients' Service in the new store's namespace, which is closed before the stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    service: Option<String>,
}

impl Workload {
    pub(super) fn recorded(store: &Store) -> Result<Option<Self>> {
        let json = store.object.annotations().get(STOPPED_SOURCE_ANNOTATION);
        let parsed = json.map(|json| serde_json::from_str(json)).transpose();
        parsed.with_context(|| format!("the annotation {STOPPED_SOURCE_ANNOTATION} is invalid"))
    }

    /// `place` is the namespace and the context, where they are not the command's.
    pub(super) async fn find(
        session: &Session<'_>,
        object: &str,
        (namespace, context): (Option<String>, Option<String>),
    ) -> Result<Self> {
        ensure!(
            object.contains('/'),
            "--stop takes KIND/NAME, such as statefulset/{object}"
        );
        let mut workload = Self {
            object: object.to_owned(),
            namespace,
            context,
            replicas: 0,
            pods: Vec::new(),
            service: None,
        };
        let found = workload.read(session).await?;
        let replicas = found["spec"]["replicas"]
            .as_u64()
            .filter(|count| *count > 0);
        workload.replicas =
            replicas.with_context(|| format!("{object} has no replicas to stop"))?;
        refuse_data_loss(&found)
            .with_context(|| format!("scaling {object} down would delete its data"))?;
        let one_way = || {
            format!(
                "an abort may be unable to start {object} again; if you accept that, cut over \
                 without --stop, and stop it yourself once the source refuses writes"
            )
        };
        refuse_one_way_stop(&found).with_context(one_way)?;
        ensure!(
            found["kind"] != "StoreCluster" || found["spec"]["paused"] != true,
            "{object} is paused, so its operator would not stop it: set spec.paused to false first"
        );
        if found["kind"] == "StatefulSet" {
            ensure!(
                starts_under_the_fence(&found["spec"]),
                "after an abort {object} would wait for ever for its first pod, which is not ready \
                 under the fence: delete it with --cascade=orphan, which keeps its pods, and apply \
                 it again with podManagementPolicy: Parallel"
            );
            let name = found["metadata"]["name"].as_str().unwrap_or_default();
            let first = found["spec"]["ordinals"]["start"].as_u64().unwrap_or(0);
            let ordinals = first..first + workload.replicas;
            workload.pods = ordinals
                .map(|ordinal| format!("pod/{name}-{ordinal}"))
                .collect();
        }

        workload.scale_down(session, &["--dry-run=server"]).await?;
        let would_return = comeback::require(session, &workload, &found).await;
        would_return.with_context(one_way)?;
        Ok(workload)
    }

    pub(super) fn require_same(
        &self,
        object: &str,
        (namespace, context): &(Option<String>, Option<String>),
    ) -> Result<()> {
        ensure!(
            (object, namespace, context) == (&self.object, &self.namespace, &self.context),
            "the cut-over under way stops {}: repeat its flags, or end it with --abort first",
            self.object
        );
        Ok(())
    }

    pub(super) fn service(&self) -> Option<&str> {
        self.service.as_deref()
    }

    pub(super) fn close_with_it(&mut self, service: &ClientService) {
        self.service = service.name_to_close().map(str::to_owned);
    }

    pub(super) async fn stop(&self, session: &Session<'_>) -> Result<()> {
        if let Some(name) = &self.service {
            service::close(session, name).await?;
        }
        self.scale_down(session, &[]).await
    }

    async fn scale_down(&self, session: &Session<'_>, flags: &[&str]) -> Result<()> {
        let scale = [&["scale", "--replicas=0"], flags, &["--", &self.object]].concat();
        self.kubectl(session, &scale).await?;
        if self.pods.is_empty() {
            return Ok(());
        }
        // Under the fence no pod is ready, and an ordered StatefulSet then deletes none.
        let mut delete = [
            &["delete", "--wait=false", "--ignore-not-found"],
            flags,
            &["--"],
        ]
        .concat();
        delete.extend(self.pods.iter().map(String::as_str));
        self.kubectl(session, &delete).await.map(drop)
    }

    pub(super) async fn start(&self, session: &Session<'_>) -> Result<()> {
        let replicas = format!("--replicas={}", self.replicas);
        self.kubectl(session, &["scale", &replicas, "--", &self.object])
            .await?;
        if let Some(name) = &self.service {
            service::reopen(session, name).await?;
        }

        // A pod that is still stopping answers for a while, and would pass for a source that is
        // back.
        let has_new_pods = async || {
            let (object, replicas) = (&self.object, self.replicas);
            let found = self.read(session).await?;
            Ok(if is_rolled_out(&found) {
                Progress::Done(format!("{object} has its {replicas} pods again"))
            } else {
                // The source may be in another namespace or cluster than the new store.
                let namespace = self.namespace.iter().map(|name| format!(" -n {name}"));
                let context = self.context.iter().map(|name| format!(" --context={name}"));
                let place: String = namespace.chain(context).collect();
                Progress::Waiting(format!(
                    "waiting for the pods of {object}; if this lasts, see \
                     `kubectl describe {object}{place}`"
                ))
            })
        };
        note(&session.wait(has_new_pods).await?);
        Ok(())
    }

    async fn read(&self, session: &Session<'_>) -> Result<Value> {
        let json = self
            .kubectl(session, &["get", "-ojson", "--", &self.object])
            .await?;
        Ok(serde_json::from_str(&json)?)
    }

    pub(super) async fn kubectl(&self, session: &Session<'_>, args: &[&str]) -> Result<String> {
        let namespace = self
            .namespace
            .as_deref()
            .unwrap_or(session.objects.namespace);
        let context = self.context.iter().map(|name| format!("--context={name}"));
        let flags = session.cluster_flags().into_iter().chain(context);
        kubectl(
            session,
            flags.chain([format!("--namespace={namespace}")]),
            args,
        )
        .await
    }
}

fn refuse_data_loss(object: &Value) -> Result<()> {
    let spec = &object["spec"];
    ensure!(
        spec["persistentVolumeClaimRetentionPolicy"]["whenScaled"] != "Delete",
        "set its persistentVolumeClaimRetentionPolicy.whenScaled to Retain first"
    );
    let pod = &spec["template"]["spec"];
    let lasts = |mount: &Value| {
        let is_named = |name: &Value| *name == mount["name"];
        let mut claims = items(&spec["volumeClaimTemplates"]);
        let mut volumes = items(&pod["volumes"]).filter(|volume| is_named(&volume["name"]));
        claims.any(|claim| is_named(&claim["metadata"]["name"]))
            || volumes.any(|volume| {
                volume["persistentVolumeClaim"].is_object() || volume["hostPath"].is_object()
            })
    };
    let named =
        items(&pod["containers"]).find_map(|container| Some((container, data_dir(container)?)));
    let is_kept = if let Some((container, dir)) = named {
        let path = |mount: &Value| PathBuf::from(mount["mountPath"].as_str().unwrap_or("?"));
        let covering =
            items(&container["volumeMounts"]).filter(|mount| dir.starts_with(path(mount)));
        covering.max_by_key(|mount| path(mount)).is_some_and(lasts)
    } else {
        let has_scratch = items(&pod["volumes"]).any(|volume| volume["emptyDir"].is_object());
        let mut mounts =
            items(&pod["containers"]).flat_map(|container| items(&container["volumeMounts"]));
        !has_scratch && mounts.any(lasts)
    };
    ensure!(
        pod.is_null() || is_kept,
        "its --data-dir is not known to be on a persistent volume; if you accept that, cut over \
         without --stop, and scale it down yourself once the source refuses writes"
    );
    Ok(())
}

/// Fails if the pods might leave their cluster when they stop, as those of Bitnami's older charts
/// do. A member that was removed never starts again on its data.
fn refuse_one_way_stop(object: &Value) -> Result<()> {
    let pod = &object["spec"]["template"]["spec"];
    if pod.is_null() {
        return Ok(());
    }

    // What a hook does cannot be known, because it is usually a script in the image.
    for container in items(&pod["containers"]).chain(items(&pod["initContainers"])) {
        let name = container["name"].as_str().unwrap_or_default();
        let hook = &container["lifecycle"]["preStop"];
        if !hook.is_null() && !only_sleeps(hook) {
            bail!("the preStop hook of container {name} may remove its member: take it out first");
        }

        let script = [&container["command"], &container["args"]]
            .map(line)
            .join(" ");
        if script.contains("trap ") && script.contains("member remove") {
            bail!("the script of container {name} traps its stop, and may remove its member");
        }
    }

    // Pods of an earlier template may still have a hook, and the present one may never have run.
    ensure!(
        is_rolled_out(object),
        "not all of its pods run its current template: finish its rollout first"
    );
    Ok(())
}

/// Whether all pods exist with the current template, as far as the object's kind reports that. Pods
/// that are being deleted do not count.
fn is_rolled_out(object: &Value) -> bool {
    let reports_updates = object["kind"] == "StatefulSet" || object["kind"] == "Deployment";
    let status = &object["status"];
    let is_current = status["observedGeneration"] == object["metadata"]["generation"];
    let updated = status["updatedReplicas"].as_u64().unwrap_or(0);
    !reports_updates || (is_current && Some(updated) >= object["spec"]["replicas"].as_u64())
}

/// Whether the hook is Kubernetes' own sleep, or the command `sleep` with or without a shell.
fn only_sleeps(hook: &Value) -> bool {
    let command = line(&hook["exec"]["command"]);
    let without_folder = |word| str::rsplit(word, '/').next().unwrap_or_default();
    let words: Vec<_> = command.split_whitespace().map(without_folder).collect();

    match words[..] {
        ["sleep", time] | ["sh" | "bash", "-c", "sleep", time] => {
            time.trim_end_matches('s').parse::<f64>().is_ok()
        }
        _ => hook["sleep"].is_object(),
    }
}

/// A list of words as one line.
fn line(words: &Value) -> String {
    let words: Vec<_> = items(words).filter_map(Value::as_str).collect();
    words.join(" ")
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// From the container's flags, which may be in a shell script, or from its variables.
fn data_dir(container: &Value) -> Option<PathBuf> {
    let line = items(&container["command"]).chain(items(&container["args"]));
    let words = line
        .filter_map(Value::as_str)
        .flat_map(|argument| argument.split([' ', '\n', '=', '"', '\'']));
    let flag = words
        .skip_while(|word| *word != "--data-dir")
        .skip(1)
        .find(|word| !word.is_empty());
    let variable = items(&container["env"]).find(|variable| variable["name"] == "ETCD_DATA_DIR");
    let dir = flag.or_else(|| variable?["value"].as_str())?;
    dir.starts_with('/').then(|| dir.into())
}

/// An ordered StatefulSet creates its second pod only when the first is ready.
fn starts_under_the_fence(spec: &Value) -> bool {
    let mut probes = items(&spec["template"]["spec"]["containers"])
        .map(|container| &container["readinessProbe"]);
    spec["replicas"] == 1
        || spec["podManagementPolicy"] == "Parallel"
        || probes.all(|probe| probe.is_null() || probe["tcpSocket"].is_object())
}

pub(super) async fn kubectl(
    session: &Session<'_>,
    place: impl Iterator<Item = String>,
    args: &[&str],
) -> Result<String> {
    let mut command = Command::new(session.kubectl);
    command
        .args(place)
        .args(args)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = command.output().await.context("cannot run kubectl")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "kubectl {}: {}",
        args[0],
        stderr.trim()
    );
    Ok(String::from_utf8(output.stdout)?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A claim at /data, and scratch space at /data/tmp.
    fn spec(mut container: Value) -> Value {
        container["volumeMounts"] = json!([
            { "name": "data", "mountPath": "/data" },
            { "name": "tmp", "mountPath": "/data/tmp/" },
        ]);
        let volumes = json!([{ "name": "tmp", "emptyDir": {} }]);
        json!({
            "template": { "spec": { "containers": [container], "volumes": volumes } },
            "volumeClaimTemplates": [{ "metadata": { "name": "data" } }],
        })
    }

    #[test]
    fn a_workload_is_stopped_only_if_its_data_outlives_its_pods() {
        let is_safe = |spec: &Value| refuse_data_loss(&json!({ "spec": spec })).is_ok();
        let variable = json!([{ "name": "ETCD_DATA_DIR", "value": "/data" }]);
        for (container, expected) in [
            (json!({ "args": ["--data-dir=/data/etcd"] }), true),
            (
                json!({ "command": ["sh", "-c", "etcd --data-dir '/data'"] }),
                true,
            ),
            (json!({ "env": variable }), true),
            (json!({ "args": ["--data-dir", "/data/tmp/etcd"] }), false),
            (json!({ "args": ["--data-dir=/database"] }), false),
            (json!({}), false),
        ] {
            assert_eq!(is_safe(&spec(container.clone())), expected, "{container}");
        }
        let mut unknown = spec(json!({}));
        unknown["template"]["spec"]["volumes"] = json!([]);
        assert!(is_safe(&unknown) && is_safe(&json!({ "storage": {} })));
        unknown["persistentVolumeClaimRetentionPolicy"] = json!({ "whenScaled": "Delete" });
        assert!(!is_safe(&unknown));
    }

    #[test]
    fn a_workload_is_not_stopped_if_its_members_may_leave_their_cluster() {
        let set = |container, updated: u32| {
            let mut spec = spec(container);
            spec["replicas"] = json!(3);
            json!({ "kind": "StatefulSet", "spec": spec, "status": { "updatedReplicas": updated } })
        };
        let hook = |handler: Value| json!({ "lifecycle": { "preStop": handler } });
        let runs = |command: &[&str]| hook(json!({ "exec": { "command": command } }));

        for (container, is_safe) in [
            (json!({}), true),
            (hook(json!({ "sleep": { "seconds": 5 } })), true),
            (runs(&["/bin/sleep", "5"]), true),
            (runs(&["/bin/sh", "-c", "sleep 5"]), true),
            (
                runs(&["sh", "-c", "sleep 5; etcdctl member remove $ID"]),
                false,
            ),
            (runs(&["/opt/bitnami/scripts/etcd/prestop.sh"]), false),
            (hook(json!({ "httpGet": { "path": "/leave" } })), false),
            (
                json!({ "args": ["trap 'etcdctl member remove $ID' TERM"] }),
                false,
            ),
        ] {
            let verdict = refuse_one_way_stop(&set(container.clone(), 3));
            assert_eq!(verdict.is_ok(), is_safe, "{container}");
        }

        assert!(refuse_one_way_stop(&set(json!({}), 2)).is_err());
        assert!(refuse_one_way_stop(&json!({ "kind": "StoreCluster", "spec": {} })).is_ok());
    }

    #[test]
    fn an_ordered_set_with_a_health_probe_would_not_start_again() {
        let mut probed = spec(json!({ "readinessProbe": { "httpGet": {} } }));
        assert!(starts_under_the_fence(&spec(json!({}))) && !starts_under_the_fence(&probed));
        probed["podManagementPolicy"] = json!("Parallel");
        assert!(starts_under_the_fence(&probed));
    }
}
