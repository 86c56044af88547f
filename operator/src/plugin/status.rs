//! The `status` and `members` commands.

use anyhow::Result;
use serde_json::json;

use super::output::{Output, relative, table};
use super::problems;
use super::session::{Session, Store, list};
use crate::crd::conditions::{self, BACKUP_READY, ENCRYPTED, READY};
use crate::crd::{MemberStatus, StoreClusterStatus, StoreSizes};
use crate::quantity::human;

pub(super) async fn status(session: &Session<'_>, name: &str) -> Result<Output> {
    let store = session.store(name).await?;
    let (status, namespace) = (&store.status, session.objects.namespace);
    let problems = problems::find(session, &store).await;
    let operations = status.operations.iter().filter(|o| {
        !problems
            .iter()
            .any(|p| p.message.contains(&session.scoped(&o.message)))
    });
    let operations = operations.map(|o| {
        let since = o
            .since
            .as_ref()
            .map(|time| format!(" (began {})", relative(time)));
        format!(
            "{}{}: {}",
            o.reason,
            since.unwrap_or_default(),
            session.scoped(&o.message)
        )
    });
    let sections = [
        section(
            "Problems",
            problems
                .iter()
                .map(|p| format!("{}: {}", p.reason, p.message)),
        ),
        Some(summary(namespace, &store)),
        section("In progress", operations),
        (!status.members.is_empty()).then(|| member_table(&store)),
        certificate_table(status),
    ];
    let text = sections
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join("\n\n");
    let data =
        json!({ "name": name, "namespace": namespace, "problems": problems, "status": status });
    Ok(Output::new(text, data))
}

pub(super) async fn members(session: &Session<'_>, name: &str) -> Result<Output> {
    let store = session.store(name).await?;
    problems::warn_of_operator(session).await;
    Ok(Output::new(
        member_table(&store),
        json!(store.status.members),
    ))
}

fn section(title: &str, lines: impl Iterator<Item = String>) -> Option<String> {
    let lines: Vec<_> = lines.collect();
    (!lines.is_empty()).then(|| format!("{title}:\n  {}", lines.join("\n  ")))
}

fn summary(namespace: &str, store: &Store) -> String {
    let status = &store.status;
    let condition = |type_| conditions::get(&status.conditions, type_);
    let ready = condition(READY).map_or("Unknown", |c| &c.status);
    let sizes = status.sizes.as_ref().map(|s| {
        format!(
            "{} of {} quota, {} in use",
            human(s.db_size),
            human(s.quota),
            human(s.db_size_in_use)
        )
    });
    let backup = status
        .last_backup
        .as_ref()
        .map(|b| format!("{}, revision {}, {}", b.name, b.revision, relative(&b.time)));
    let rows = [
        ("Store:", Some(format!("{namespace}/{}", store.name))),
        (
            "Ready:",
            Some(format!(
                "{ready}, {}/{} members",
                status.ready_replicas, store.object.spec.replicas
            )),
        ),
        ("Leader:", Some(list(status.leader.iter().cloned()))),
        ("Cluster ID:", status.cluster_id.clone()),
        ("Image:", status.image.clone()),
        ("Endpoint:", status.endpoint.clone()),
        ("Client Secret:", status.client_secret_name.clone()),
        (
            "Encryption:",
            condition(ENCRYPTED).map(|c| c.reason.clone()),
        ),
        ("Database:", sizes),
        ("Alarms:", Some(list(status.alarms.iter().cloned()))),
        (
            "Backups:",
            condition(BACKUP_READY).map(|c| c.reason.clone()),
        ),
        ("Last backup:", backup),
        (
            "Next backup:",
            status.next_backup_time.as_ref().map(relative),
        ),
        (
            "Restored from:",
            status.restore.as_ref().map(|r| r.backup_name.clone()),
        ),
    ];
    let lines = rows
        .into_iter()
        .filter_map(|(label, value)| Some(format!("{label:16}{}", value?)));
    lines.collect::<Vec<_>>().join("\n")
}

fn member_table(store: &Store) -> String {
    let row = |member: &MemberStatus| {
        let state = match (member.ready, member.up_to_date) {
            (true, true) => "Ready",
            (true, false) => "Outdated",
            _ if store.fenced().contains(&member.name) => "Fenced",
            _ => "NotReady",
        };
        let size = |pick: fn(&StoreSizes) -> i64| member.sizes.as_ref().map(pick).map(human);
        [
            Some(member.name.clone()),
            member.id.clone(),
            member.role.clone(),
            Some(state.to_owned()),
            member.release.clone(),
            size(|sizes| sizes.db_size),
            size(|sizes| sizes.db_size_in_use),
            Some(member.alarms.join(",")),
            member.node.clone(),
        ]
        .map(Option::unwrap_or_default)
    };
    let header = [
        "MEMBER", "ID", "ROLE", "STATE", "RELEASE", "SIZE", "IN USE", "ALARMS", "NODE",
    ];
    table(header, store.status.members.iter().map(row))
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
