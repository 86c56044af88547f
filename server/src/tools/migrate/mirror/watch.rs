//! Looks out for a source that answers again after its cut-over.
//!
//! Such a source refuses writes, but serves stale reads to any client that still reaches it.

use std::time::Duration;

use anyhow::Result;
use ballast_api::ClusterId;
use ballast_text::mirror::Phase;

use super::Monitor;
use super::survey::Survey;
use crate::client::Endpoints;
use crate::runtime::signals;

const INTERVAL: Duration = Duration::from_secs(5);

/// Looks for the cluster `source` at `endpoints` until a signal, and shows the result on `monitor`.
pub(crate) async fn run(source: ClusterId, endpoints: &Endpoints, monitor: &Monitor) -> Result<()> {
    monitor.enter(Phase::Switched);
    monitor.update(|state| state.source_cluster_id = source.to_string());

    tokio::select! {
        () = keep_looking(source, endpoints, monitor) => Ok(()),
        () = signals::stop_signal()? => Ok(()),
    }
}

/// Never returns. The log gets one warning each time that the source comes back.
async fn keep_looking(source: ClusterId, endpoints: &Endpoints, monitor: &Monitor) {
    let mut answered_last_time = false;
    loop {
        // The new store may have taken over the endpoints, so only the old cluster ID counts.
        let survey = Survey::take(endpoints).await;
        let old_member = survey
            .answers()
            .find(|answer| ClusterId(answer.cluster_id) == source);

        if !answered_last_time && let Some(answer) = &old_member {
            tracing::warn!(endpoint = %answer.url, "the old store answers after its cut-over");
        }
        answered_last_time = old_member.is_some();

        let problem = old_member.map(|answer| format!("the old store answers at {}", answer.url));
        monitor.update(|state| {
            state.source_answers = problem.is_some();
            state.problem = problem;
        });
        tokio::time::sleep(INTERVAL).await;
    }
}
