//! Extracts a pod's state and the scheduler's and kubelet's messages from its status. Pure.
//!
//! Containers are looked up by name, because a service mesh may inject sidecars at any position,
//! and those may never exit.

use k8s_openapi::api::core::v1::{Container, ContainerStateTerminated, ContainerStatus, Pod};

/// The pod's phase; Pending if it has no status yet.
pub fn phase(pod: &Pod) -> &str {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    phase.unwrap_or("Pending")
}

/// Whether the pod is in a terminal phase, in which no container is restarted.
pub fn has_terminated(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Whether the pod's Ready condition is True.
pub fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten());
    conditions.any(|c| c.type_ == "Ready" && c.status == "True")
}

/// Whether Kubernetes has ended the pod, as by an eviction, a preemption or a node's shutdown.
pub fn is_disrupted(pod: &Pod) -> bool {
    let mut conditions = pod
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten());
    conditions.any(|c| c.type_ == "DisruptionTarget" && c.status == "True")
}

/// When the pod last became ready or not ready.
pub fn ready_transition(pod: &Pod) -> Option<i64> {
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    let time = conditions
        .find(|c| c.type_ == "Ready")?
        .last_transition_time
        .as_ref()?;
    Some(time.0.as_second())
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

/// Whether the container has exited with status 0.
pub fn has_succeeded(pod: &Pod, name: &str) -> bool {
    exit(pod, name).is_some_and(|exit| exit.exit_code == 0)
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
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    let refused = conditions.find(|c| c.type_ == "PodScheduled" && c.status == "False")?;
    let why = refused.message.as_deref().unwrap_or("no reason given");
    Some(format!("the pod cannot be scheduled: {why}"))
}

/// Why a container fails or cannot start, or why the kubelet terminated the pod.
pub fn failure(pod: &Pod) -> Option<String> {
    let evicted = pod
        .status
        .as_ref()?
        .message
        .clone()
        .filter(|_| has_terminated(pod));
    evicted.or_else(|| statuses(pod).find_map(container_failure))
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

fn last_exit(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    let mut states = status.state.iter().chain(&status.last_state);
    states.find_map(|state| state.terminated.as_ref())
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
