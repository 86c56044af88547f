//! The `status` and `members` commands.

use std::collections::BTreeSet;

use anyhow::Result;
use ballast_operator_core::agent::revision_floor;
use ballast_operator_core::cluster::build::backup_file::BackupFile;
use ballast_operator_core::crd::conditions::{self, BACKUP_READY, ENCRYPTED, READY};
use ballast_operator_core::crd::owner;
use ballast_operator_core::crd::{
    LastBackup, MemberStatus, MirrorStatus, PrefixQuotaStatus, Standing, StoreBackup,
    StoreClusterStatus, StoreSizes, UsageStatus,
};
use ballast_operator_core::quantity::human;
use ballast_operator_core::store::MemberReport;
use clap::Args;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::archive::Archive;
use super::live::Live;
use super::output::{Output, Row, relative, summary, table};
use super::session::{Session, Store, list};
use super::{backups, problems, sides, store_restore};

/// Explains the mark on sizes that no member has just reported.
const RECORDED: &str =
    "* Not current: the operator recorded it at the last change of 1 MiB and 5%.";

#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    store: String,
    /// The Secret with the certificate for asking the members. Defaults to STORE-client.
    #[arg(long)]
    secret: Option<String>,
}

/// A backup that can be restored.
struct Kept {
    backup: LastBackup,
    data_time: Time,
    /// The URI of its folder.
    folder: String,
}

impl Kept {
    fn data(&self) -> Value {
        json!({
            "name": self.backup.name,
            "time": self.backup.time,
            "snapshotTime": self.data_time,
            "revision": self.backup.revision,
            "folder": self.folder,
        })
    }
}

pub(super) async fn status(session: &Session<'_>, args: &StatusArgs) -> Result<Output> {
    let (name, store) = (&args.store, session.store(&args.store).await?);
    let (status, namespace) = (&store.status, session.objects.namespace);
    let live = Live::ask(session, &store, args.secret.as_ref()).await;
    let kept = kept_backups(session, name).await;
    let archive = Archive::of(session, &store).await;
    let (restore, restoring) = store_restore::in_progress(session, name).await.unzip();
    let mut problems = problems::find(session, &store).await;
    problems.extend(problems::mismatches(&live, &problems));
    problems.extend(problems::slowness(&store, &live));
    problems.extend(problems::ahead_of_clock(&live));
    let choices = sides::choices(&store, &live);
    let choices: Vec<String> = choices.iter().map(|line| session.scoped(line)).collect();
    let rows = [
        store_rows(namespace, &store, &live),
        backup_rows(status, &live, &kept),
        archive.rows(&store),
        restore_rows(status),
        status.mirror.as_ref().map_or_default(move_rows),
    ];
    let operations = other_operations(session, &store, &problems);
    let sections = [
        section(
            "Problems",
            problems
                .iter()
                .map(|p| format!("{}: {}", p.reason, p.message)),
        ),
        section("Choose a side", choices.iter().cloned()),
        Some(summary(rows.concat())),
        section("In progress", restoring.into_iter().chain(operations)),
        (!status.members.is_empty()).then(|| member_table(&store, &live)),
        certificate_table(status),
    ];
    let text = sections
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join("\n\n");
    let backups: Option<Value> = kept.ok().map(|kept| kept.iter().map(Kept::data).collect());
    let data = json!({
        "name": name,
        "namespace": namespace,
        "problems": problems,
        "choices": choices,
        "status": status,
        "revision": live.revision(),
        "members": member_data(&store, &live),
        "backups": backups,
        "archive": archive.status,
        "storeRestore": restore,
    });
    Ok(Output::new(text, data))
}

/// A line for each pending step or wait that is not among the problems.
fn other_operations(
    session: &Session<'_>,
    store: &Store,
    problems: &[problems::Problem],
) -> Vec<String> {
    let mut lines = Vec::new();
    for operation in &store.status.operations {
        let message = session.scoped(&operation.message);
        if problems
            .iter()
            .all(|problem| !problem.message.contains(&message))
        {
            let since =
                (operation.since.as_ref()).map(|time| format!(" (began {})", relative(time)));
            lines.push(format!(
                "{}{}: {message}",
                operation.reason,
                since.unwrap_or_default()
            ));
        }
    }
    lines
}

pub(super) async fn members(session: &Session<'_>, args: &StatusArgs) -> Result<Output> {
    let store = session.store(&args.store).await?;
    session.warn_of_operator().await;
    let live = Live::ask(session, &store, args.secret.as_ref()).await;
    Ok(Output::new(
        member_table(&store, &live),
        member_data(&store, &live),
    ))
}

/// The sound backups of the stores of this name, oldest first.
async fn kept_backups(session: &Session<'_>, name: &str) -> Result<Vec<Kept>> {
    let mut all = backups::written(session, name).await?;
    all.retain(StoreBackup::is_sound);

    let describe = |backup: &StoreBackup| {
        let status = backup.status.as_ref()?;
        let uri = BackupFile::recorded(status)?.uri();
        let described = LastBackup {
            name: backup.name_any(),
            time: status.completion_time.clone()?,
            revision: status.revision?,
        };
        Some(Kept {
            backup: described,
            data_time: backup.data_time()?.clone(),
            folder: uri[..=uri.rfind('/')?].to_owned(),
        })
    };
    Ok(all.iter().filter_map(describe).collect())
}

fn section(title: &str, lines: impl Iterator<Item = String>) -> Option<String> {
    let lines: Vec<_> = lines.collect();
    (!lines.is_empty()).then(|| format!("{title}:\n  {}", lines.join("\n  ")))
}

/// The sizes that a member has just reported, or else the recorded ones with their mark.
fn sizes(
    report: Option<&MemberReport>,
    recorded: Option<&StoreSizes>,
) -> Option<(StoreSizes, &'static str)> {
    match report {
        Some(report) => Some((report.sizes(), "")),
        None => Some((recorded?.clone(), "*")),
    }
}

fn store_rows(namespace: &str, store: &Store, live: &Live) -> Vec<Row> {
    let status = &store.status;
    let condition = |type_| conditions::get(&status.conditions, type_);
    let ready = condition(READY).map_or("Unknown", |c| &c.status);
    let (members, replicas) = (status.ready_replicas, store.object.spec.replicas);
    let largest = live.reports().max_by_key(|report| report.db_size);
    let database = sizes(largest, status.sizes.as_ref()).map(|(s, mark)| {
        let [size, quota, used] = [s.db_size, s.quota, s.db_size_in_use].map(human);
        format!("{size}{mark} of {quota} quota, {used}{mark} in use, compressed")
    });
    let lag = live.reports().map(|report| live.lag(report)).max();
    let revision = match live.revision().zip(lag) {
        Some((revision, lag)) => format!("{revision}, largest lag {lag}"),
        None => "unknown: no member answered".to_owned(),
    };
    vec![
        ("Store:", Some(format!("{namespace}/{}", store.name))),
        (
            "Ready:",
            Some(format!("{ready}, {members}/{replicas} members")),
        ),
        ("Leader:", Some(list(status.leader.iter().cloned()))),
        ("Revision:", Some(revision)),
        ("Cluster ID:", status.cluster_id.clone()),
        ("Image:", status.image.clone()),
        ("Endpoint:", status.endpoint.clone()),
        ("Client Secret:", status.client_secret_name.clone()),
        (
            "Encryption:",
            condition(ENCRYPTED).map(|c| c.reason.clone()),
        ),
        (
            "Access:",
            condition(conditions::AUTHENTICATED).map(|found| found.message.clone()),
        ),
        ("Database:", database),
        (
            "Volumes:",
            status
                .grown_volume_bytes
                .map(|bytes| format!("grown to {}", human(bytes))),
        ),
        (
            "Compacted by:",
            status
                .compaction
                .as_ref()
                .map(|it| match it.owner.as_str() {
                    owner::NOBODY => {
                        "nobody lately; kube-apiserver does every five minutes".to_owned()
                    }
                    owner => owner.to_owned(),
                }),
        ),
        ("Largest:", status.usage.as_ref().map(largest_prefixes)),
        (
            "Prefix quotas:",
            status.prefix_quotas.as_deref().map(prefix_quotas),
        ),
        ("Alarms:", Some(list(status.alarms.iter().cloned()))),
    ]
}

fn prefix_quotas(quotas: &[PrefixQuotaStatus]) -> String {
    list(
        quotas
            .iter()
            .map(|it| format!("{} ({}% used)", it.prefix, it.used_percent)),
    )
}

fn largest_prefixes(usage: &UsageStatus) -> String {
    let all = usage.prefixes.iter();
    let all = list(all.map(|it| format!("{} ({})", it.name(), human(it.bytes))));
    format!("{all}, as of {}", relative(&usage.time))
}

/// How far the store, which is at `revision`, has moved on since a backup.
fn distance(backup: &LastBackup, revision: i64) -> String {
    // A restore lifts the revision to a floor that rises faster than any store is written to.
    let floor = revision_floor(backup.time.0);
    if backup.revision < floor && floor <= revision {
        return ", from before the last restore or recovery".to_owned();
    }
    match revision - backup.revision {
        lag @ 0.. => format!(", {lag} revisions behind"),
        lag => format!(", {} revisions ahead of the members that answered", -lag),
    }
}

fn backup_rows(status: &StoreClusterStatus, live: &Live, kept: &Result<Vec<Kept>>) -> Vec<Row> {
    let describe = |backup: &LastBackup| {
        let mut all = kept.iter().flatten();
        let when = match all.find(|kept| kept.backup == *backup) {
            Some(kept) => relative(&kept.data_time),
            None => format!("finished {}", relative(&backup.time)),
        };
        format!("{}, revision {}, {when}", backup.name, backup.revision)
    };
    let last = status.last_backup.as_ref().map(|last| {
        let lag = live.revision().map(|revision| distance(last, revision));
        describe(last) + &lag.unwrap_or_default()
    });
    let count = match kept {
        Ok(kept) if kept.is_empty() => "none".to_owned(),
        Ok(kept) => {
            let folders: BTreeSet<_> = kept.iter().map(|kept| kept.folder.clone()).collect();
            format!("{} in {}", kept.len(), list(folders.into_iter()))
        }
        Err(error) => format!("unknown: {error}"),
    };
    let oldest = kept.iter().flatten().next();
    let versioned = status
        .bucket_check
        .as_ref()
        .filter(|check| check.versioned == Some(true));
    let versions = "keeps versions: a deleted backup stays until a lifecycle rule removes it";
    let ready = conditions::get(&status.conditions, BACKUP_READY);
    vec![
        ("Backups:", ready.map(|c| c.reason.clone())),
        ("Backups kept:", Some(count)),
        ("Bucket:", versioned.map(|_| versions.to_owned())),
        ("Oldest backup:", oldest.map(|kept| describe(&kept.backup))),
        ("Last backup:", last),
        (
            "Next backup:",
            status.next_backup_time.as_ref().map(relative),
        ),
    ]
}

fn restore_rows(status: &StoreClusterStatus) -> Vec<Row> {
    let restore = status.restore.as_ref();
    let mut rows = vec![("Restored from:", restore.map(|r| r.backup_name.clone()))];
    if let Some(point) = restore.and_then(|restore| restore.point.as_ref()) {
        let (time, revision) = (point.time.0, point.revision);
        rows.push(("Restored to:", Some(format!("{time}, revision {revision}"))));
        rows.extend(point.warnings.iter().map(|w| ("Warning:", Some(w.clone()))));
    }
    rows
}

fn move_rows(mirror: &MirrorStatus) -> Vec<Row> {
    let MirrorStatus {
        phase,
        revision,
        checks,
        mismatches,
        ..
    } = mirror;
    let source = mirror.source_cluster_id.as_ref();
    let source = source.map(|id| format!(", from cluster {id}, at revision {revision}"));
    let last = mirror.last_check_time.as_ref();
    let last = last.map(|time| format!(", the last {}", relative(time)));
    let [source, last] = [source, last].map(Option::unwrap_or_default);

    vec![
        ("Move:", Some(format!("{phase:?}{source}"))),
        (
            "Comparisons:",
            Some(format!("{checks}, with {mismatches} mismatches{last}")),
        ),
        ("Rehearsal:", mirror.rehearsal.clone()),
    ]
}

fn member_table(store: &Store, live: &Live) -> String {
    let row = |member: &MemberStatus| {
        let state = match (member.ready, member.up_to_date) {
            (true, true) => "Ready",
            (true, false) => "Outdated",
            _ if store.fenced().contains(&member.name) => "Fenced",
            _ if member.mismatch == Some(Standing::Outvoted) => "Outvoted",
            _ => "NotReady",
        };
        let report = live.report(&member.name);
        let sizes = sizes(report, member.sizes.as_ref());
        let size = |pick: fn(&StoreSizes) -> i64| {
            sizes
                .as_ref()
                .map(|(sizes, mark)| human(pick(sizes)) + mark)
        };
        [
            Some(member.name.clone()),
            member.id.clone(),
            member.role.clone(),
            Some(state.to_owned()),
            member.release.clone(),
            report.map(|report| report.revision.to_string()),
            report.map(|report| live.lag(report).to_string()),
            size(|sizes| sizes.db_size),
            size(|sizes| sizes.db_size_in_use),
            Some(member.alarms.join(",")),
            member.node.clone(),
        ]
        .map(Option::unwrap_or_default)
    };
    let header = [
        "MEMBER", "ID", "ROLE", "STATE", "RELEASE", "REVISION", "LAG", "SIZE", "IN USE", "ALARMS",
        "NODE",
    ];
    let mut lines = vec![table(header, store.status.members.iter().map(row))];
    if lines[0].contains('*') || live.revision().is_none() && store.status.sizes.is_some() {
        lines.push(RECORDED.to_owned());
    }
    lines.extend(live.failures());
    lines.join("\n")
}

/// The members of the status, each with its response as `live`.
fn member_data(store: &Store, live: &Live) -> Value {
    let with_live = |member: &MemberStatus| {
        let mut data = json!(member);
        data["live"] = live.data(&member.name);
        data
    };
    store.status.members.iter().map(with_live).collect()
}

fn certificate_table(status: &StoreClusterStatus) -> Option<String> {
    let mut rows = status
        .certificates
        .iter()
        .filter_map(|c| Some([c.name.clone(), relative(c.not_after.as_ref()?)]))
        .peekable();
    rows.peek()?;
    Some(table(["CERTIFICATE", "EXPIRES"], rows))
}
