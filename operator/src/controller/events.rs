//! Publishes Kubernetes events: one per action or change, never one per pass.
//!
//! kube's recorder merges events of the same reason and keeps the first note. That suits repeated
//! warnings, which share a recorder. Notes of normal events differ, so each gets a new recorder.

use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::Client;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};

use crate::advice::in_namespace;

/// Kubernetes limits an event's note to 1 kB.
const NOTE_BYTES_MAX: usize = 1000;
/// How long a pass waits for an event to be written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The operator's event publisher.
#[derive(Clone)]
pub struct Events {
    client: Client,
    reporter: Reporter,
    shared: Recorder,
}

impl Events {
    /// Reports as `instance`, the operator's pod.
    pub fn new(client: Client, instance: Option<String>) -> Self {
        let reporter = Reporter {
            controller: "ballast.dev/operator".to_owned(),
            instance,
        };
        let shared = Recorder::new(client.clone(), reporter.clone());
        Self {
            client,
            reporter,
            shared,
        }
    }

    /// Publishes a Normal event, which is never merged with an earlier one.
    pub async fn normal(&self, about: &ObjectReference, action: &str, reason: &str, note: &str) {
        let recorder = Recorder::new(self.client.clone(), self.reporter.clone());
        publish(&recorder, about, EventType::Normal, action, reason, note).await;
    }

    /// Publishes a Warning event. Repeats are merged into a series.
    pub async fn warning(&self, about: &ObjectReference, action: &str, reason: &str, note: &str) {
        publish(
            &self.shared,
            about,
            EventType::Warning,
            action,
            reason,
            note,
        )
        .await;
    }
}

/// Only logs a failure: a lost event must not fail the pass.
async fn publish(
    recorder: &Recorder,
    about: &ObjectReference,
    type_: EventType,
    action: &str,
    reason: &str,
    note: &str,
) {
    let note = in_namespace(note, about.namespace.as_deref().unwrap_or("default"));
    let event = Event {
        type_,
        reason: reason.to_owned(),
        note: Some(truncated(&note)),
        action: action.to_owned(),
        secondary: None,
    };
    match tokio::time::timeout(WRITE_TIMEOUT, recorder.publish(&event, about)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(reason, %error, "failed to publish event"),
        Err(_) => tracing::warn!(reason, "timed out publishing event"),
    }
}

/// Never ends inside a quoted command, which would then lack its namespace.
fn truncated(note: &str) -> String {
    let kept = &note[..note.floor_char_boundary(NOTE_BYTES_MAX)];
    let is_in_quote = kept.len() < note.len() && kept.matches('`').count() % 2 == 1;
    match kept.rsplit_once('`') {
        Some((before, _)) if is_in_quote => before.to_owned(),
        _ => kept.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_whole_or_left_out() {
        let (start, command) = ("x".repeat(975), "`kubectl delete pod s-0 -n tenant`");
        assert_eq!(truncated(&format!("{start}{command}")), start);
        assert_eq!(truncated(command), command);
    }
}
