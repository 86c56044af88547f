//! The `top` command: shows which prefixes fill a store, and which clients write to it.
//!
//! A member knows only the writers that are connected to it, so all members are asked.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use ballast_api::ballast::v1::insight_client::InsightClient;
use ballast_api::ballast::v1::{UsageRequest, UsageResponse, WritersRequest, WritersResponse};
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_api::etcdserverpb::{StatusRequest, StatusResponse};
use ballast_operator_core::quantity::human;
use ballast_operator_core::store::{endpoint, root_cause};
use ballast_text::top::{Key, Prefix, Quota, Sort, Space, Writer};
use clap::Args;
use futures::future::join_all;
use serde_json::json;
use tonic::{Code, Status};

use super::forward::{self, Tunnel};
use super::output::{Output, note, table};
use super::session::Session;

/// What a member may take beyond the interval.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest interval that a member accepts.
const INTERVAL_MAX: Duration = Duration::from_mins(1);

#[derive(Debug, Args)]
pub(super) struct TopArgs {
    store: String,
    /// Show only keys with this prefix.
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Group keys by this many segments after PREFIX.
    #[arg(long, default_value_t = 2)]
    depth: u32,
    /// The column to sort by.
    #[arg(long, value_enum, default_value = "size")]
    sort: Sort,
    /// Also list the largest keys; with `--sort revisions`, the most rewritten.
    #[arg(long)]
    keys: bool,
    /// The most rows in each table.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..=5000))]
    limit: u32,
    /// How long writes are counted, up to 1m.
    #[arg(long, default_value = "2s", value_name = "DURATION", value_parser = interval)]
    interval: Duration,
    /// The Secret with the client certificate. Defaults to STORE-client.
    #[arg(long)]
    secret: Option<String>,
}

fn interval(text: &str) -> Result<Duration, &'static str> {
    let valid = super::duration(text).ok().filter(|d| *d <= INTERVAL_MAX);
    valid.ok_or("must be from 1s to 1m")
}

pub(super) async fn top(session: &Session<'_>, args: &TopArgs) -> Result<Output> {
    let store = session.store(&args.store).await?;
    let credentials = forward::client_credentials(session, &store, args.secret.as_ref()).await?;
    let members = &store.status.members;
    let responses = join_all(members.iter().map(async |member| {
        let tunnel = forward::open(session, member, credentials.clone()).await?;
        let timeout = args.interval + RESPONSE_TIMEOUT;
        let response = tokio::time::timeout(timeout, ask(&tunnel, args)).await;
        response.map_err(|_| anyhow!("no response within {timeout:?}"))?
    }))
    .await;
    let (mut answered, mut failures) = (Vec::new(), Vec::new());
    for (member, response) in members.iter().zip(responses) {
        match response {
            Ok(response) => answered.push(response),
            Err(error) => failures.push(format!("{}: {error:#}", member.name)),
        }
    }
    let usages = answered.iter().map(|answer| &answer.usage);
    let Some(usage) = usages.max_by_key(|usage| usage.header.map(|header| header.revision)) else {
        failures.push(format!("see `kubectl ballast status {}`", store.name));
        bail!("no member answered; {}", failures.join("; "));
    };
    for failure in failures {
        note(&format!("warning: its writers are missing: {failure}"));
    }
    let prefixes = Prefix::rows(usage);
    let writers = writers(answered.iter().map(|answer| &answer.writers), args);
    let mut tables = vec![prefix_table(&prefixes)];
    let mut data = json!({ "prefixes": prefixes, "writers": writers });
    let quotas = Quota::rows(usage);
    if !quotas.is_empty() {
        tables.push(table(
            Quota::HEADER,
            quotas.iter().map(|row| row.cells(size)),
        ));
        data["quotas"] = json!(quotas);
    }
    if args.keys {
        let keys = Key::rows(usage);
        tables.push(table(Key::HEADER, keys.iter().map(|row| row.cells(size))));
        data["keys"] = json!(keys);
    }
    tables.push(writer_table(&writers));

    // The fullest member is the one that raises the alarm.
    let statuses = answered.iter().map(|answer| &answer.status);
    if let Some(fullest) = statuses.max_by_key(|status| status.db_size_in_use) {
        let (space, name) = (Space::new(fullest), &store.name);
        tables.push(format!("Database: {}", space.sizes(size)));
        tables.extend(
            space.alarm().map(|alarm| {
                session.scoped(&format!("{alarm}; see `kubectl ballast status {name}`"))
            }),
        );
        data["space"] = json!(space);
    }
    Ok(Output::new(tables.join("\n\n"), data))
}

/// What one member reports.
struct Answer {
    usage: UsageResponse,
    writers: WritersResponse,
    status: StatusResponse,
}

async fn ask(tunnel: &Tunnel, args: &TopArgs) -> Result<Answer> {
    let channel = endpoint(&tunnel.target)?.connect_lazy();
    let mut client = InsightClient::new(channel.clone());
    let (mut second, window_ms) = (client.clone(), args.interval.as_millis() as u32);
    let usage = client.usage(UsageRequest {
        prefix: args.prefix.clone().into(),
        depth: args.depth,
        by_resource: false,
        keys: args.keys,
        order: args.sort.order().into(),
        limit: args.limit,
        window_ms,
    });
    let writers = second.writers(WritersRequest {
        window_ms,
        limit: args.limit,
        by_requests: args.sort == Sort::Writes,
    });
    let (usage, writers) = tokio::try_join!(usage, writers).map_err(|status| explain(&status))?;
    let status = MaintenanceClient::new(channel)
        .status(StatusRequest {})
        .await;
    Ok(Answer {
        usage: usage.into_inner(),
        writers: writers.into_inner(),
        status: status.map_err(|status| explain(&status))?.into_inner(),
    })
}

fn explain(status: &Status) -> anyhow::Error {
    match (status.code(), std::error::Error::source(status)) {
        (_, Some(transport)) => anyhow!(root_cause(transport)),
        (Code::PermissionDenied, _) => anyhow!("permission denied: give root's --secret"),
        _ => anyhow!(status.message().to_owned()),
    }
}

/// Adds up what each client wrote through the several members.
fn writers<'a>(members: impl Iterator<Item = &'a WritersResponse>, args: &TopArgs) -> Vec<Writer> {
    let mut all = BTreeMap::<String, Writer>::new();
    for row in members.flat_map(Writer::rows) {
        let sum = all.entry(row.name.clone()).or_default();
        sum.name = row.name;
        sum.requests_per_second += row.requests_per_second;
        sum.written_bytes_per_second += row.written_bytes_per_second;
    }
    let mut all: Vec<_> = all.into_values().collect();
    // The bits of positive numbers sort like the numbers.
    all.sort_by_key(|one| match args.sort {
        Sort::Writes => Reverse(one.requests_per_second.to_bits()),
        _ => Reverse(one.written_bytes_per_second.to_bits()),
    });
    all.truncate(args.limit as usize);
    all
}

fn prefix_table(rows: &[Prefix]) -> String {
    table(Prefix::HEADER, rows.iter().map(|row| row.cells(size)))
}

fn writer_table(rows: &[Writer]) -> String {
    if rows.is_empty() {
        return "No client wrote during the interval.".to_owned();
    }
    table(Writer::HEADER, rows.iter().map(|row| row.cells(size)))
}

fn size(bytes: u64) -> String {
    human(bytes as i64)
}
