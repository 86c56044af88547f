//! Extracts a pod's state and the scheduler's and kubelet's messages from its status. Pure.
//!
//! Containers are looked up by name, because a service mesh may inject sidecars at any position,
//! and those may never exit.

use ballast_api::supervision::ExitReason;
use k8s_openapi::api::core::v1::{
    Container, ContainerStateTerminated, ContainerStatus, Pod, PodCondition,
};

/// The words with which every message about a pod without a node begins.
pub const UNSCHEDULABLE: &str = "the pod cannot be scheduled";

/// The volume with the key of encrypted backups.
pub const IDENTITY_VOLUME: &str = "age";

/// What has come of the container that does a helper pod's work.
#[derive(Debug, PartialEq)]
pub enum Outcome<'a> {
    Succeeded(&'a ContainerStateTerminated),
    /// The latest run failed. Under the restart policy `OnFailure` another run follows.
    Failed(&'a ContainerStateTerminated),
    /// The pod ended, or its deadline passed, before the container exited.
    NoResult(String),
    /// The container cannot start, or another container of the pod fails.
    Blocked(String),
    Unschedulable(String),
    /// The container starts or runs.
    InProgress,
}

/// Reads a helper pod's outcome.
pub fn outcome<'a>(pod: &'a Pod, container: &str) -> Outcome<'a> {
    match exit(pod, container) {
        Some(exit) if exit.exit_code == 0 => Outcome::Succeeded(exit),
        Some(exit) => Outcome::Failed(exit),
        None if has_terminated(pod) => {
            Outcome::NoResult(problem(pod).unwrap_or("the pod failed without a message".to_owned()))
        }
        None => (unschedulable(pod).map(Outcome::Unschedulable))
            .or_else(|| failure(pod).map(Outcome::Blocked))
            .unwrap_or(Outcome::InProgress),
    }
}

/// The outcome of a pod that has `secs` from its creation. An exit counts even after that time: the
/// reader may be late.
pub fn outcome_within<'a>(pod: &'a Pod, container: &str, secs: i64, now: i64) -> Outcome<'a> {
    let created = pod.metadata.creation_timestamp.as_ref();
    let is_late = created.is_some_and(|time| now > time.0.as_second() + secs);
    match outcome(pod, container) {
        Outcome::Blocked(_) | Outcome::Unschedulable(_) | Outcome::InProgress if is_late => {
            Outcome::NoResult(problem(pod).unwrap_or_else(|| format!("no result within {secs}s")))
        }
        in_time => in_time,
    }
}

impl Outcome<'_> {
    pub fn has_succeeded(&self) -> bool {
        matches!(self, Self::Succeeded(_))
    }

    /// The container's report, or why there is none. None while a report may still come.
    pub fn result(self) -> Option<Result<String, String>> {
        match self {
            Self::Succeeded(exit) => Some(Ok(termination_message(exit))),
            Self::Failed(exit) => Some(Err(termination_message(exit))),
            Self::NoResult(why) => Some(Err(why)),
            Self::Blocked(_) | Self::Unschedulable(_) | Self::InProgress => None,
        }
    }
}

/// The pod's phase; Pending if it has no status yet.
pub fn phase(pod: &Pod) -> &str {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    phase.unwrap_or("Pending")
}

/// Whether the pod is in a terminal phase, in which no container is restarted.
pub fn has_terminated(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// When the grace period of a terminating pod ends.
pub fn deadline(pod: &Pod) -> Option<i64> {
    Some(pod.metadata.deletion_timestamp.as_ref()?.0.as_second())
}

/// Whether the pod's Ready condition is True.
pub fn is_ready(pod: &Pod) -> bool {
    conditions(pod).any(|c| c.type_ == "Ready" && c.status == "True")
}

/// Whether Kubernetes has ended the pod, as by an eviction, a preemption or a node's shutdown.
pub fn is_disrupted(pod: &Pod) -> bool {
    conditions(pod).any(|c| c.type_ == "DisruptionTarget" && c.status == "True")
}

/// When the pod last became ready or not ready.
pub fn ready_transition(pod: &Pod) -> Option<i64> {
    let ready = conditions(pod).find(|c| c.type_ == "Ready")?;
    Some(ready.last_transition_time.as_ref()?.0.as_second())
}

/// When the container started, if it has passed its startup probe. None on a node that has stopped
/// reporting: Kubernetes then marks the pod as not ready, and leaves the container's status as it
/// was.
pub fn started_at(pod: &Pod, name: &str) -> Option<i64> {
    let status = statuses(pod).find(|c| c.name == name)?;
    let is_stale = status.ready && !is_ready(pod);
    let running = status.state.as_ref()?.running.as_ref()?;
    let time = running.started_at.as_ref()?.0.as_second();
    (status.started == Some(true) && !is_stale).then_some(time)
}

/// Whether the pod's node has stopped reporting, as far as the pod alone shows that. Kubernetes
/// then marks the pod as not ready, and leaves the status of its containers as it was.
pub fn has_stale_status(pod: &Pod) -> bool {
    let containers = (pod.status.as_ref()).and_then(|status| status.container_statuses.as_ref());
    let is_gated = conditions(pod)
        .any(|condition| condition.reason.as_deref() == Some("ReadinessGatesNotReady"));
    containers.is_some_and(|all| all.iter().all(|container| container.ready))
        && !is_ready(pod)
        && !is_gated
}

/// When the scheduler gave the pod its node.
pub fn scheduled_at(pod: &Pod) -> Option<i64> {
    let scheduled = conditions(pod).find(|condition| condition.type_ == "PodScheduled")?;
    let time = scheduled.last_transition_time.as_ref()?;
    (scheduled.status == "True").then(|| time.0.as_second())
}

/// When the container was killed for its memory, if that was its last exit.
pub fn oom_killed_at(pod: &Pod, name: &str) -> Option<i64> {
    let kill = exit(pod, name).filter(|exit| exit.reason.as_deref() == Some("OOMKilled"))?;
    Some(kill.finished_at.as_ref()?.0.as_second())
}

/// Since when the pod has been waiting for Kubernetes to start a container. None while one runs: a
/// pod is also Pending while an init container works.
pub fn unstarted_since(pod: &Pod) -> Option<i64> {
    let states = || statuses(pod).filter_map(|status| status.state.as_ref());
    if phase(pod) != "Pending" || states().any(|state| state.running.is_some()) {
        return None;
    }

    let finished = states().filter_map(|state| state.terminated.as_ref()?.finished_at.as_ref());
    let times = finished.chain(&pod.metadata.creation_timestamp);
    times.map(|time| time.0.as_second()).max()
}

/// The kubelet's words for what containers wait for, such as `ContainerCreating`.
pub fn waiting_reasons(pod: &Pod) -> impl Iterator<Item = &str> {
    statuses(pod).filter_map(|status| status.state.as_ref()?.waiting.as_ref()?.reason.as_deref())
}

/// The claim behind the pod's volume of that name.
pub fn claim<'a>(pod: &'a Pod, volume: &str) -> Option<&'a str> {
    let volume = pod
        .spec
        .as_ref()?
        .volumes
        .iter()
        .flatten()
        .find(|v| v.name == volume)?;
    Some(&volume.persistent_volume_claim.as_ref()?.claim_name)
}

/// The container of that name.
pub fn container<'a>(pod: &'a Pod, name: &str) -> Option<&'a Container> {
    pod.spec
        .as_ref()?
        .containers
        .iter()
        .find(|c| c.name == name)
}

/// The value of `--flag=value` among a container's arguments.
pub fn argument<'a>(pod: &'a Pod, name: &str, flag: &str) -> Option<&'a str> {
    let mut args = container(pod, name)?.args.iter().flatten();
    args.find_map(|arg| arg.strip_prefix(flag)?.strip_prefix('='))
}

/// The container's most recent termination, if any.
pub fn exit<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStateTerminated> {
    statuses(pod).find(|c| c.name == name).and_then(last_exit)
}

/// Whether the container has ended, and the kubelet will not run it again.
pub fn has_finished(pod: &Pod, name: &str) -> bool {
    let status = statuses(pod).find(|container| container.name == name);
    let exit = status.and_then(|status| status.state.as_ref()?.terminated.as_ref());
    let policy = (pod.spec.as_ref()).and_then(|spec| spec.restart_policy.as_deref());
    has_terminated(pod)
        || exit.is_some_and(|exit| match policy {
            Some("Never") => true,
            Some("OnFailure") => exit.exit_code == 0,
            _ => false,
        })
}

/// The container's termination message or, without one, its reason and exit status.
pub fn termination_message(exit: &ContainerStateTerminated) -> String {
    match exit.message.as_deref().map(str::trim) {
        Some(message) if !message.is_empty() => message.to_owned(),
        _ => {
            let reason = exit.reason.as_deref().unwrap_or("Error");
            format!("{reason}, exit status {}", exit.exit_code)
        }
    }
}

/// Why the pod cannot be scheduled.
pub fn unschedulable(pod: &Pod) -> Option<String> {
    let refused = conditions(pod).find(|c| c.type_ == "PodScheduled" && c.status == "False")?;
    let why = refused.message.as_deref().unwrap_or("no reason given");
    Some(format!("{UNSCHEDULABLE}: {why}"))
}

/// Why a container fails or cannot start, or why the kubelet terminated the pod.
pub fn failure(pod: &Pod) -> Option<String> {
    let evicted = pod
        .status
        .as_ref()?
        .message
        .clone()
        .filter(|_| has_terminated(pod));
    let why = evicted.or_else(|| statuses(pod).find_map(container_failure))?;
    Some(naming_key_secret(pod, &why))
}

/// Rewrites what the server says of its key file, which the user knows only as a Secret.
pub fn naming_key_secret(pod: &Pod, message: &str) -> String {
    let rewrite = || {
        let (before, rest) = message.split_once("cannot use the key file ")?;
        let (_path, why) = rest.split_once(": ")?;
        let mut volumes = pod.spec.as_ref()?.volumes.iter().flatten();
        let volume = volumes.find(|volume| volume.name == IDENTITY_VOLUME)?;
        let source = volume.projected.as_ref()?.sources.as_ref()?.first()?;
        let secret = &source.secret.as_ref()?.name;

        Some(match why.split_once("(os error 2)") {
            Some((_, after)) => format!(
                "{before}Secret {secret} does not exist or has no key named identity{after}"
            ),
            None => format!("{before}the identity in Secret {secret} is unusable: {why}"),
        })
    };
    rewrite().unwrap_or_else(|| {
        let secrets = "the store's Secret, or the one that a restore names by --identity-secret \
                       (identitySecretRef), must hold";
        message.replace("--identity must hold", secrets)
    })
}

/// Why the pod cannot be scheduled or is failing.
pub fn problem(pod: &Pod) -> Option<String> {
    unschedulable(pod).or_else(|| failure(pod))
}

fn container_failure(status: &ContainerStatus) -> Option<String> {
    let state = status.state.as_ref()?;
    let crash = last_exit(status).filter(|exit| exit.exit_code != 0);
    let (reason, message) = if let Some(waiting) = &state.waiting {
        let reason = waiting.reason.as_deref()?;
        if matches!(reason, "PodInitializing" | "ContainerCreating") {
            return None;
        }
        let message = crash.map(crash_message).or_else(|| waiting.message.clone());
        (reason, message.unwrap_or_else(|| "no message".to_owned()))
    } else {
        // A crash loop still counts as a failure while the next attempt is starting.
        let looping = status.restart_count > 1 && status.started != Some(true);
        let crash = crash.filter(|_| state.terminated.is_some() || looping)?;
        ("failed", crash_message(crash))
    };
    let (name, restarts) = (&status.name, status.restart_count);
    Some(format!(
        "container {name}: {reason} after {restarts} restarts: {message}"
    ))
}

/// The termination message is often the end of a JSON log, of which only the last line matters.
pub fn crash_message(exit: &ContainerStateTerminated) -> String {
    if exit.reason.as_deref() == Some("OOMKilled") {
        return "OOMKilled: raise the memory limit".to_owned();
    }
    let log = termination_message(exit);
    let last = log.lines().last().unwrap_or_default();
    match serde_json::from_str::<serde_json::Value>(last) {
        Ok(entry) if entry["msg"].is_string() => {
            let parts = ["msg", "error"]
                .iter()
                .filter_map(|key| entry[key].as_str());
            parts.collect::<Vec<_>>().join(": ")
        }
        _ => log,
    }
}

/// The reason that a member has given in its last log line. In the format `console`, only the part
/// after the last tab is JSON.
pub fn exit_reason(exit: &ContainerStateTerminated) -> Option<ExitReason> {
    let last_line = exit.message.as_deref()?.trim_end().lines().last()?;
    let fields: serde_json::Value = last_line.rsplit('\t').next()?.parse().ok()?;
    ExitReason::parse(fields["reason"].as_str()?)
}

fn last_exit(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    let mut states = status.state.iter().chain(&status.last_state);
    states.find_map(|state| state.terminated.as_ref())
}

fn conditions(pod: &Pod) -> impl Iterator<Item = &PodCondition> {
    (pod.status.iter()).flat_map(|status| status.conditions.iter().flatten())
}

fn statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status
        .iter()
        .flat_map(|s| {
            s.init_container_statuses
                .iter()
                .chain(&s.container_statuses)
        })
        .flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A pod that was created at second 0, with a sidecar that never exits.
    fn pod(phase: &str, state: &Value) -> Pod {
        let containers = json!([
            { "name": "proxy", "state": { "running": {} } },
            { "name": "work", "state": state },
        ]);
        let pod = json!({
            "metadata": { "creationTimestamp": "1970-01-01T00:00:00Z" },
            "status": { "phase": phase, "containerStatuses": containers },
        });
        serde_json::from_value(pod).unwrap()
    }

    fn at(pod: &Pod, now: i64) -> Outcome<'_> {
        outcome_within(pod, "work", 60, now)
    }

    #[test]
    fn an_exit_counts_after_the_deadline_and_beside_a_running_sidecar() {
        for (code, expected) in [(0, Ok("text".into())), (1, Err("text".into()))] {
            let state = json!({ "terminated": { "exitCode": code, "message": "text\n" } });
            assert_eq!(at(&pod("Running", &state), 61).result(), Some(expected));
        }
    }

    #[test]
    fn a_pod_without_an_exit_is_awaited_until_it_ends_or_is_late() {
        let no_result = |why: &str| Outcome::NoResult(why.to_owned());
        let running = pod("Running", &json!({ "running": {} }));
        assert_eq!(at(&running, 60), Outcome::InProgress);
        assert_eq!(at(&running, 61), no_result("no result within 60s"));
        let ended = pod("Failed", &json!({}));
        assert_eq!(at(&ended, 0), no_result("the pod failed without a message"));

        let state = json!({ "waiting": { "reason": "ErrImagePull", "message": "denied" } });
        let blocked = pod("Pending", &state);
        let why = "container work: ErrImagePull after 0 restarts: denied";
        assert_eq!(at(&blocked, 60), Outcome::Blocked(why.to_owned()));
        assert_eq!(at(&blocked, 61), no_result(why));
    }
}
