//! Answers /health, /livez and /readyz.
//!
//! etcd: server/etcdserver/api/etcdhttp/health.go.

use std::fmt::Write;
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use bytes::Bytes;
use http::StatusCode;
use tokio::time::{Instant, timeout_at};

use super::{Http, Reply, not_found, text};
use crate::consensus::raft::DiskFault;
use crate::request::read::HEALTH_KEY;
use crate::request::startup::Startup;
use crate::runtime::clock;
use crate::telemetry::metrics;
use crate::transport::net::account::Account;

/// A probe does not wait for a disk that hangs.
const FILE_CHECK_TIMEOUT: Duration = Duration::from_millis(100);

/// The checks of /livez and /readyz, in the order in which they are reported.
pub(super) const LIVEZ: [Check; 1] = [Check::SerializableRead];

pub(super) const READYZ: [Check; 5] = [
    Check::DataCorruption,
    Check::Disk,
    Check::LinearizableRead,
    Check::NonLearner,
    Check::SerializableRead,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    DataCorruption,
    Disk,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    const fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::Disk => "disk",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }
}

/// The query parameters of the health endpoints.
#[derive(Debug, Default)]
pub(super) struct Query {
    excluded: Vec<String>,
    serializable: bool,
    verbose: bool,
}

impl Query {
    pub(super) fn of(query: &str) -> Self {
        let mut found = Query::default();
        for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
            match name.as_ref() {
                "exclude" if !value.is_empty() => found.excluded.push(value.into_owned()),
                "serializable" => found.serializable = value == "true",
                "verbose" => found.verbose = true,
                _ => {}
            }
        }
        found
    }
}

impl Http {
    pub(super) async fn health(&self, query: &Query) -> Reply {
        let reason = self.unhealthy(query).await;
        if reason.is_empty() {
            metrics::HEALTH_SUCCESS.inc();
        } else {
            metrics::HEALTH_FAILURES.inc();
            tracing::warn!(output = %health_body(&reason), "/health error");
        }
        health_reply(&reason)
    }

    pub(super) async fn checks(&self, kind: &str, checks: &[Check], query: &Query) -> Reply {
        let chosen: Vec<Check> = checks
            .iter()
            .copied()
            .filter(|check| !query.excluded.iter().any(|name| name == check.name()))
            .collect();
        self.run(kind, &chosen, query).await
    }

    pub(super) async fn one_check(
        &self,
        kind: &str,
        checks: &[Check],
        name: &str,
        query: &Query,
    ) -> Reply {
        match checks.iter().find(|check| check.name() == name) {
            Some(check) => self.run(kind, &[*check], query).await,
            None => not_found(),
        }
    }

    /// The reason why /health fails, or an empty string.
    async fn unhealthy(&self, query: &Query) -> String {
        for alarm in self.context.alarms.get(pb::AlarmType::None as i32) {
            let name =
                pb::AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |alarm| alarm.as_str_name());
            if !query.excluded.iter().any(|excluded| excluded == name) {
                return format!("ALARM {name}");
            }
        }
        // With `serializable` this is a liveness probe, and a restart would mend neither of these.
        if !query.serializable {
            if let Some(refusal) = self.context.refusal_of_keys() {
                return refusal.message().to_owned();
            }
            if let Some(fault @ DiskFault::FilesGone) = self.disk_fault().await {
                return fault.to_string();
            }
        }
        if !query.serializable && self.context.raft.status().leader.is_none() {
            return "RAFT NO LEADER".to_owned();
        }
        match self.read(query.serializable).await {
            Ok(()) => String::new(),
            Err(why) => format!("RANGE ERROR:{why}"),
        }
    }

    /// Looks for the member's files first, so that their loss shows at once.
    async fn disk_fault(&self) -> Option<DiskFault> {
        let raft = &self.context.raft;
        let _ = tokio::time::timeout(FILE_CHECK_TIMEOUT, raft.check_files()).await;
        raft.disk.fault()
    }

    async fn read(&self, serializable: bool) -> Result<(), String> {
        if !serializable && let Some(wait) = self.startup.wait() {
            return Err(wait.to_string());
        }
        // Such a member may never get a leader, and a probe would give up before it learns why.
        let is_stopped = self.context.mismatch_refusal().is_some();
        if !serializable && is_stopped && self.context.raft.status().leader.is_none() {
            return Err("not tried, because of a data mismatch".to_owned());
        }

        let request = pb::RangeRequest {
            key: Bytes::from_static(HEALTH_KEY),
            keys_only: true,
            limit: 1,
            serializable,
            ..Default::default()
        };
        if !serializable && self.context.raft.has_stalled_links() {
            return Err("the links to the followers pass heartbeats, but no data".to_owned());
        }
        let deadline = Instant::from_std(clock::now()) + self.request_timeout;
        let account = Account::default();
        let read = timeout_at(deadline, self.context.range(&request, &account)).await;
        read.map_err(|_| "etcdserver: request timed out")?
            .map_err(|status| status.message().to_owned())?;
        // The read uses only connections that this member opened. In etcd it needs the others' too.
        if !serializable {
            let reached = timeout_at(deadline, self.context.raft.wait_until_reachable()).await;
            reached.map_err(|_| "the other members cannot connect to this one")?;
        }
        Ok(())
    }

    async fn run(&self, kind: &str, checks: &[Check], query: &Query) -> Reply {
        let mut report = String::new();
        let mut all_ok = true;
        let mut disk = Ok(());
        if checks.contains(&Check::Disk)
            && let Some(fault) = self.disk_fault().await
        {
            disk = Err(fault.to_string());
        }
        for check in checks {
            let outcome = match check {
                Check::SerializableRead => self.read(true).await,
                // The read would wait for the disk longer than a probe waits for the answer.
                Check::LinearizableRead if disk.is_err() => Err("not tried".to_owned()),
                Check::LinearizableRead => self.read(false).await,
                Check::Disk => disk.clone(),
                Check::DataCorruption if self.context.alarms.corrupt() => {
                    Err("alarm activated: CORRUPT".to_owned())
                }
                Check::DataCorruption if let Some(refusal) = self.context.refusal_of_keys() => {
                    Err(refusal.message().to_owned())
                }
                Check::NonLearner if self.context.raft.status().is_learner => {
                    Err("not supported for learner".to_owned())
                }
                Check::DataCorruption | Check::NonLearner => Ok(()),
            };
            let name = check.name();
            metrics::count_health_check(kind, name, outcome.is_ok());
            // Writing to a string cannot fail.
            let _ = match &outcome {
                Ok(()) => writeln!(report, "[+]{name} ok"),
                Err(why) => writeln!(report, "[-]{name} failed: {why}"),
            };
            all_ok &= outcome.is_ok();
        }
        if !all_ok {
            tracing::error!(path = kind, reason = %report, "Health check error");
            return text(StatusCode::SERVICE_UNAVAILABLE, format!("{report}\n"));
        }
        if !query.verbose {
            report.clear();
        }
        report.push_str("ok\n");
        text(StatusCode::OK, report)
    }
}

/// Answers a probe while the member has no data to check. It is alive then, but not ready.
pub(super) fn while_starting(startup: &Startup, path: &str, query: &Query) -> Reply {
    let asks_if_alive = match path {
        "/livez" | "/livez/serializable_read" => true,
        "/health" => query.serializable,
        _ => false,
    };
    let reason = if asks_if_alive {
        startup.check_alive().err()
    } else {
        let wait = startup.wait().map(|wait| wait.to_string());
        Some(wait.unwrap_or_else(|| "this member is not ready".to_owned()))
    };

    match reason {
        reason if path == "/health" => health_reply(&reason.unwrap_or_default()),
        Some(reason) => text(StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
        None => text(StatusCode::OK, "ok\n".to_owned()),
    }
}

/// The reason is empty if the member is healthy.
fn health_body(reason: &str) -> serde_json::Value {
    serde_json::json!({
        "health": reason.is_empty().to_string(),
        "reason": reason,
    })
}

fn health_reply(reason: &str) -> Reply {
    let body = health_body(reason);
    if !reason.is_empty() {
        return text(StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n"));
    }

    let mut reply = text(StatusCode::OK, body.to_string());
    reply.headers_mut().remove("x-content-type-options");
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_query_is_read_as_etcd_reads_it() {
        let query = Query::of("exclude=NOSPACE&exclude=CORRUPT&exclude=&serializable=true&verbose");
        assert_eq!(query.excluded, ["NOSPACE", "CORRUPT"]);
        assert!(query.serializable && query.verbose);
        assert!(!Query::of("serializable=1").serializable);
    }
}
