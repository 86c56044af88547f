//! Checks all that a cut-over needs before it blocks writes, and describes it for a person.
//!
//! Promises: nothing is changed, and the mirror may be running.

use std::fmt;
use std::path::Path;
use std::rc::Rc;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb::AuthRoleListRequest;
use ballast_api::etcdserverpb::auth_client::AuthClient;
use ballast_storage::space;

use super::successor::{Handover, LOG_BYTES};
use super::survey::{self, Survey};
use super::write_block::WriteBlock;
use super::{Options, Report, switched_back, switched_inward};
use crate::client::{Connection, Endpoints};
use crate::tools::offline::target::Target;

/// A store that starts fuller than this would soon refuse writes.
const QUOTA_PERCENT_MAX: u64 = 90;

/// What a cut-over would find. All refusals are collected, so that a person sees them at once.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    rows: Vec<Row>,
    /// The reasons why the cut-over must not begin.
    refusals: Vec<String>,
}

/// One line of the description.
#[derive(Debug)]
struct Row {
    label: &'static str,
    text: String,
}

impl Plan {
    /// Makes the plan for the mirror of `target`, and rehearses the new server for it.
    pub(crate) async fn rehearsed(
        target: &Target,
        endpoints: &Endpoints,
        options: &Options,
    ) -> Result<Self> {
        let dir = &target.data_dir;
        ensure!(
            switched_inward(dir)?.is_none() && switched_back(dir)?.is_none(),
            "{} is cut over already: repeat the cut-over with --await-stop, which says whether the \
             copy is still good",
            dir.display()
        );

        let report = Report::find(dir)?;
        let survey = Survey::take(endpoints).await;
        let source = find_source(&survey, &report).await?;
        let mut plan = Self::make(&survey, &source, &report, dir, options).await?;

        for member in &target.members {
            let urls = member.peer_ur_ls.join(", ");
            plan.add_row(
                "new member",
                format!("{}, for peers at {urls}", member.name),
            );
        }

        let handover = Handover {
            target,
            report: &report,
            endpoints,
        };
        let successor = &options.successor;
        plan.add_trial("rehearsal", successor.rehearse(handover, &source).await);
        plan.add_trial("links", successor.check_links(handover, &source).await);
        Ok(plan)
    }

    /// Fails only if the source or the disk cannot be examined. [`Self::verdict`] has the refusals.
    pub(super) async fn make(
        survey: &Survey<'_>,
        source: &Connection,
        report: &Report,
        dir: &Path,
        options: &Options,
    ) -> Result<Self> {
        require_root_role(source).await?;

        let mut plan = Self::default();
        plan.add_source(survey, source, report, options).await?;
        plan.add_copy(report, dir, options)?;
        Ok(plan)
    }

    /// Describes the source. Refuses a source that is corrupt, or whose stop could not be seen.
    async fn add_source(
        &mut self,
        survey: &Survey<'_>,
        source: &Connection,
        report: &Report,
        options: &Options,
    ) -> Result<()> {
        let status = source.status().await?;
        let revision = status.header.unwrap_or_default().revision;
        let description = format!(
            "cluster {}, version {}, revision {revision}",
            report.source_cluster_id, status.version
        );
        self.add_row("source", description);
        if status.version.starts_with("3.5.") {
            let text = "the keys and users of etcd's v2 API, if the source has any; with \
                        --enable-v2 it lists them at /v2/keys";
            self.add_row("not copied", text.to_owned());
        }

        let members = survey::named(&survey::members(source).await?);
        for (id, name) in &members {
            let place = match survey.answers().find(|answer| answer.id == *id) {
                Some(answer) => answer.url.to_string(),
                None => "no endpoint".to_owned(),
            };
            self.add_row("member", format!("{name} at {place}"));
        }
        self.refuse_on_error(survey.cover(&members, &options.stopped));

        let errors: Vec<_> = status.errors.iter().map(|error| error.trim()).collect();
        let mut alarms = errors.join(", ");
        if alarms.is_empty() {
            alarms.push_str("none");
        }
        self.add_row("alarms", alarms);
        let write_block = WriteBlock::new(source, report.alarm_id());
        self.refuse_on_error(write_block.refuse_corrupt_source().await);
        Ok(())
    }

    /// Describes the copy. Refuses a copy that would leave the new store too little quota or disk,
    /// and one that has ever differed from its source.
    fn add_copy(&mut self, report: &Report, dir: &Path, options: &Options) -> Result<()> {
        let free_bytes = space::available(dir)?;

        let size = mebibytes(report.bytes);
        let quota = mebibytes(options.quota_bytes);
        self.add_row("quota", format!("{size} of {quota}"));
        if report.bytes > options.quota_bytes / 100 * QUOTA_PERCENT_MAX {
            self.refusals.push(format!(
                "the copy of {size} leaves no room in a quota of {quota}: give the new store a \
                 larger --quota-backend-bytes"
            ));
        }

        self.add_row("free disk", mebibytes(free_bytes));
        self.refuse_on_error(space::check(dir, LOG_BYTES).map_err(Into::into));

        let checks = format!("{}, with {} mismatches", report.checks, report.mismatches);
        self.add_row("checks", checks);
        if report.mismatches > 0 {
            let why = "the copy has differed from its source: see `ballast mirror report \
                       --data-dir DIR`, and once the cause is mended, begin again in an empty \
                       directory";
            self.refusals.push(why.to_owned());
        }

        // The cut-over compares once more under the write block, which takes about as long.
        if let Some(check) = &report.last_check {
            let estimate = format!(
                "{:.1}s; writes pause for that, the source's stop and the new store's start",
                check.seconds
            );
            self.add_row("comparison", estimate);
        }
        Ok(())
    }

    /// Adds a line to the description. It has no effect on the verdict.
    pub(crate) fn add_row(&mut self, label: &'static str, text: String) {
        self.rows.push(Row { label, text });
    }

    /// Describes something that was tried, if it has a result, and refuses its failure.
    fn add_trial(&mut self, label: &'static str, tried: Result<Option<String>>) {
        match tried {
            Ok(result) => self.rows.extend(result.map(|text| Row { label, text })),
            Err(why) => {
                self.add_row(label, "failed".to_owned());
                self.refusals.push(format!("{why:#}"));
            }
        }
    }

    fn refuse_on_error(&mut self, checked: Result<()>) {
        if let Err(why) = checked {
            self.refusals.push(format!("{why:#}"));
        }
    }

    /// Fails with all refusals, if there are any.
    pub(crate) fn verdict(&self) -> Result<()> {
        ensure!(self.refusals.is_empty(), "{}", self.refusals.join("; "));
        Ok(())
    }
}

/// Fails unless the user has the root role, with which the alarm can be raised. Listing the roles
/// needs that role too, and changes nothing.
async fn require_root_role(source: &Connection) -> Result<()> {
    let list_roles = async |channel| {
        AuthClient::new(channel)
            .role_list(AuthRoleListRequest {})
            .await
    };
    if let Err(error) = source.call(list_roles).await {
        bail!("{error}; a cut-over needs a user with the root role");
    }
    Ok(())
}

fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

/// Returns a member of the mirror's source that has a quorum. Fails if there is none, or if any
/// endpoint leads to another cluster.
pub(super) async fn find_source(survey: &Survey<'_>, report: &Report) -> Result<Rc<Connection>> {
    for answer in survey.answers() {
        report
            .require_source(answer.cluster_id)
            .with_context(|| answer.url.to_string())?;
    }

    let is_source = |cluster_id| report.is_source(cluster_id);
    let Some(source) = survey.quorum(is_source).await else {
        // A member that refuses the password says nothing about its quorum.
        let mut reasons = survey.failures();
        let wrong_password = EtcdError::AuthFailed.text();
        if !reasons.iter().any(|why| why.contains(wrong_password)) {
            reasons.push("no endpoint leads to a member with a quorum".to_owned());
        }
        bail!(reasons.join("; "));
    };
    Ok(source)
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Row { label, text } in &self.rows {
            writeln!(f, "{:12}{text}", format!("{label}:"))?;
        }
        Ok(())
    }
}
