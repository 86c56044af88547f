//! Looks out for a source that answers again after its cut-over.
//!
//! Such a source refuses writes, but serves stale reads to any client that still reaches it.

use std::time::Duration;

use anyhow::Result;
use ballast_api::ClusterId;
use ballast_text::mirror::Phase;

use super::Monitor;
use super::survey::Survey;
use crate::consensus::client::Endpoints;
use crate::runtime::signals;

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until a signal.
pub(crate) async fn run(source: ClusterId, endpoints: &Endpoints, monitor: &Monitor) -> Result<()> {
    monitor.enter(Phase::Switched);
    monitor.update(|state| state.source_cluster_id = source.to_string());
    let watch = async {
        let mut answered = false;
        loop {
            let survey = Survey::take(endpoints).await;
            let found = survey.answers().find(|it| it.cluster_id == source.0);
            if let Some(answer) = found.as_ref().filter(|_| !answered) {
                tracing::warn!(endpoint = %answer.url, "the old store answers after its cut-over");
            }
            answered = found.is_some();
            let problem = found.map(|it| format!("the old store answers at {}", it.url));
            monitor.update(|state| (state.source_answers, state.problem) = (answered, problem));
            tokio::time::sleep(INTERVAL).await;
        }
    };
    tokio::select! {
        () = watch => Ok(()),
        () = signals::stop_signal()? => Ok(()),
    }
}
