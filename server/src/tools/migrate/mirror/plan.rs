//! Checks all that a cut-over needs before it fences the source, and describes it for a person.
//!
//! Promises: nothing is changed, and the mirror may be running.

use std::fmt;
use std::path::Path;
use std::rc::Rc;

use anyhow::{Result, anyhow, ensure};
use ballast_api::etcdserverpb::AuthRoleListRequest;
use ballast_api::etcdserverpb::auth_client::AuthClient;
use ballast_storage::space;

use super::survey::{self, Survey};
use super::write_block::WriteBlock;
use super::{Options, Report};
use crate::consensus::client::{Connection, Endpoints};

/// Room for the first segments of the new member's log, in Ballast or in etcd.
const LOG_BYTES: u64 = 128 << 20;
/// A store that starts fuller than this would soon refuse writes.
const QUOTA_PERCENT_MAX: u64 = 90;

#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) rows: Vec<(&'static str, String)>,
    refusals: Vec<String>,
}

impl Plan {
    /// The plan for the mirror in `data_dir`.
    pub(crate) async fn of(
        data_dir: &Path,
        endpoints: &Endpoints,
        options: &Options,
    ) -> Result<Self> {
        let (report, survey) = (Report::find(data_dir)?, Survey::take(endpoints).await);
        let source = find_source(&survey, &report).await?;
        Self::make(&survey, &source, &report, data_dir, options).await
    }

    pub(super) async fn make(
        survey: &Survey<'_>,
        source: &Connection,
        report: &Report,
        dir: &Path,
        options: &Options,
    ) -> Result<Self> {
        let mut plan = Self::default();
        let roles = async |channel| {
            AuthClient::new(channel)
                .role_list(AuthRoleListRequest {})
                .await
        };
        // It is as restricted as the alarm, and changes nothing.
        let listed = source.call(roles).await;
        listed.map_err(|error| anyhow!("{error}; a cut-over needs a user with the root role"))?;
        plan.add_source(survey, source, report, options).await?;
        plan.add_copy(report, dir, options)?;
        Ok(plan)
    }

    async fn add_source(
        &mut self,
        survey: &Survey<'_>,
        source: &Connection,
        report: &Report,
        options: &Options,
    ) -> Result<()> {
        let status = survey::status(source).await?;
        let (id, revision) = (
            &report.source_cluster_id,
            status.header.unwrap_or_default().revision,
        );
        let text = format!(
            "cluster {id}, version {}, revision {revision}",
            status.version
        );
        self.rows.push(("source", text));
        let members = survey::named(&survey::members(source).await?);
        for (id, name) in &members {
            let answer = survey.answers().find(|it| it.id == *id);
            let place = answer.map_or("no endpoint".to_owned(), |it| it.url.to_string());
            self.rows.push(("member", format!("{name} at {place}")));
        }
        self.refuse(survey.cover(&members, &options.stopped));
        let alarms: Vec<_> = status.errors.iter().map(|it| it.trim()).collect();
        let alarms = Some(alarms.join(", ")).filter(|all| !all.is_empty());
        self.rows.push(("alarms", alarms.unwrap_or("none".into())));
        let write_block = WriteBlock::new(source, report.alarm_id());
        self.refuse(write_block.refuse_corrupt_source().await);
        Ok(())
    }

    fn add_copy(&mut self, report: &Report, dir: &Path, options: &Options) -> Result<()> {
        let (bytes, quota, free) = (report.bytes, options.quota_bytes, space::available(dir)?);
        let mib = |bytes: u64| format!("{} MiB", bytes.div_ceil(1 << 20));
        self.rows
            .push(("quota", format!("{} of {}", mib(bytes), mib(quota))));
        if bytes > quota / 100 * QUOTA_PERCENT_MAX {
            self.refusals.push(format!(
                "the copy of {} leaves no room in a quota of {}: give the new store a larger one, \
                 and name it with --quota-backend-bytes",
                mib(bytes),
                mib(quota)
            ));
        }
        self.rows.push(("free disk", mib(free)));
        self.refuse(space::check(dir, LOG_BYTES).map_err(Into::into));
        let (checks, mismatches) = (report.checks, report.mismatches);
        self.rows
            .push(("checks", format!("{checks}, with {mismatches} mismatches")));
        if mismatches > 0 {
            let why = "the copy has differed from its source: see `ballast mirror report`";
            self.refusals.push(why.to_owned());
        }
        if let Some(check) = &report.last_check {
            let text = format!(
                "{:.1}s; writes pause for that, the source's stop and the new store's start",
                check.seconds
            );
            self.rows.push(("comparison", text));
        }
        Ok(())
    }

    fn refuse(&mut self, checked: Result<()>) {
        self.refusals
            .extend(checked.err().map(|why| format!("{why:#}")));
    }

    pub(crate) fn verdict(&self) -> Result<()> {
        ensure!(self.refusals.is_empty(), "{}", self.refusals.join("; "));
        Ok(())
    }
}

/// A member of the mirror's source that has a quorum. No endpoint may lead to another cluster.
pub(super) async fn find_source(survey: &Survey<'_>, report: &Report) -> Result<Rc<Connection>> {
    for answer in survey.answers() {
        let required = report.require_source(answer.cluster_id);
        required.map_err(|why| why.context(answer.url.to_string()))?;
    }
    survey
        .quorum(|id| report.is_source(id))
        .await
        .ok_or_else(|| {
            let mut why = vec!["no endpoint leads to a member with a quorum".to_owned()];
            why.extend(survey.failures());
            anyhow!(why.join("; "))
        })
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rows = self.rows.iter();
        rows.try_for_each(|(label, text)| writeln!(f, "{:12}{text}", format!("{label}:")))
    }
}
