//! Asks the members for their revisions and sizes, which change too often for a StoreCluster's
//! status.

use std::collections::BTreeMap;

use ballast_operator_core::store::slow::{self, Finding};
use ballast_operator_core::store::{GrpcStoreClient, MemberReport, StoreClient};
use futures::future::join_all;
use serde_json::{Value, json};

use super::forward;
use super::session::{Session, Store};

/// Each member's response, or why there is none.
pub(super) struct Live(BTreeMap<String, Result<MemberReport, String>>);

impl Live {
    pub(super) async fn ask(session: &Session<'_>, store: &Store, secret: Option<&String>) -> Self {
        let members = &store.status.members;
        let credentials = forward::client_credentials(session, store, secret).await;
        let tunnels = join_all(members.iter().map(async |member| {
            let credentials = credentials.as_ref().map_err(|error| format!("{error:#}"))?;
            let tunnel = forward::open(session, member, credentials.clone()).await;
            tunnel.map_err(|error| format!("{error:#}"))
        }))
        .await;
        // All are asked at the same moment, or the writes in between would look like lag.
        let client = GrpcStoreClient::default();
        let reports = join_all(tunnels.iter().map(async |tunnel| {
            let target = &tunnel.as_ref().map_err(String::clone)?.target;
            let report = client.status(target).await.map_err(|error| {
                // The local port would mean nothing to the user.
                error
                    .to_string()
                    .replace(&format!("{}: ", target.address), "")
            })?;
            let id = report.cluster_id.to_string();
            if store
                .status
                .cluster_id
                .as_ref()
                .is_some_and(|own| *own != id)
            {
                return Err(format!("it has the data of another cluster, {id}"));
            }
            Ok(report)
        }))
        .await;
        Self(
            members
                .iter()
                .map(|m| m.name.clone())
                .zip(reports)
                .collect(),
        )
    }

    pub(super) fn report(&self, member: &str) -> Option<&MemberReport> {
        self.0.get(member)?.as_ref().ok()
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = &MemberReport> {
        self.0.values().flatten()
    }

    /// What the members find slow.
    pub(super) fn slow(&self) -> Vec<Finding> {
        let reports = self.0.iter();
        slow::findings(reports.filter_map(|(name, it)| Some((name.as_str(), it.as_ref().ok()?))))
    }

    /// The highest revision that a member has. One that serves no keys counts only if none does.
    pub(super) fn revision(&self) -> Option<i64> {
        let best = self
            .reports()
            .max_by_key(|report| (!report.stopped, report.revision));
        best.map(|report| report.revision)
    }

    /// How many revisions the member lacks.
    pub(super) fn lag(&self, report: &MemberReport) -> i64 {
        self.revision()
            .map_or(0, |highest| (highest - report.revision).max(0))
    }

    /// One sentence for each reason why members gave no response.
    pub(super) fn failures(&self) -> impl Iterator<Item = String> {
        let mut by_reason = BTreeMap::<&str, Vec<&str>>::new();
        for (name, response) in &self.0 {
            if let Err(why) = response {
                by_reason.entry(why).or_default().push(name);
            }
        }
        let reasons = by_reason.into_iter();
        reasons.map(|(why, names)| format!("No figures from {}: {why}", names.join(", ")))
    }

    /// One member's response, for programs.
    pub(super) fn data(&self, member: &str) -> Value {
        match self.0.get(member) {
            Some(Ok(report)) => json!({
                "revision": report.revision,
                "lag": self.lag(report),
                "term": report.term,
                "appliedIndex": report.applied,
                "dbSize": report.db_size,
                "dbSizeInUse": report.db_size_in_use,
                "quota": report.quota,
            }),
            Some(Err(why)) => json!({ "error": why }),
            None => Value::Null,
        }
    }
}
