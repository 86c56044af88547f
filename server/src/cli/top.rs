//! `ballast top`: shows a member's space and alarms, its largest prefixes and its busiest writers.

use std::io::{self, IsTerminal};
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballast::v1;
use ballast_api::ballast::v1::insight_client::InsightClient;
use ballast_api::ballast::v1::running_defragment::Phase;
use ballast_api::error::Error;
use ballast_text::escape_controls;
use ballast_text::top::{Key, Prefix, Quota, Sort, Space, Writer};
use serde_json::json;

use super::args::{FormatArgs, duration};
use super::connect::ClientArgs;
use super::output::{human_bytes, print};
use crate::client::{self, ClientError, Connection};

/// Moves the cursor home and erases the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[derive(Debug, clap::Args)]
#[command(
    about = "Shows the quota and alarms, the size and writes of each prefix, and who writes",
    after_help = "On a terminal the text refreshes until Ctrl-C. Otherwise it is printed once."
)]
pub(super) struct Args {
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
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// How long writes are counted for each display.
    #[arg(long, default_value = "2s", value_name = "DURATION", value_parser = window_ms)]
    interval: u32,
    /// Print once, also on a terminal.
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    format: FormatArgs,
    #[command(flatten)]
    client: ClientArgs,
}

fn window_ms(text: &str) -> Result<u32, String> {
    let window = duration(text)?;
    let valid = (Duration::from_millis(1)..=Duration::from_mins(1)).contains(&window);
    valid
        .then_some(window.as_millis() as u32)
        .ok_or_else(|| "must be from 1ms to 1m".to_owned())
}

pub(super) fn run(args: &Args) -> anyhow::Result<String> {
    Ok(client::runtime()?.block_on(show(args))?)
}

/// Returns the only screen, or refreshes a terminal for ever.
async fn show(args: &Args) -> Result<String, ClientError> {
    let connection = args.client.connect().await?;
    loop {
        let report = ask(&connection, args).await?;
        if args.format.is_json() {
            return Ok(report.json(args));
        }

        let screen = report.screen(args, connection.endpoint());
        if args.once || !io::stdout().is_terminal() {
            return Ok(screen);
        }
        print(&format!("{CLEAR_SCREEN}{screen}"));
    }
}

/// What the member reports for one display.
struct Report {
    space: Space,
    defragmentation: v1::DefragmentStatusResponse,
    /// None if the user may not see the prefixes.
    usage: Option<v1::UsageResponse>,
    writers: v1::WritersResponse,
}

async fn ask(connection: &Connection, args: &Args) -> Result<Report, ClientError> {
    let usage = v1::UsageRequest {
        prefix: args.prefix.clone().into(),
        depth: args.depth,
        by_resource: false,
        keys: args.keys,
        order: args.sort.order().into(),
        limit: args.limit,
        window_ms: args.interval,
    };
    let writers = v1::WritersRequest {
        window_ms: args.interval,
        limit: args.limit,
        by_requests: args.sort == Sort::Writes,
    };
    let (usage, writers) = tokio::join!(
        connection.call(async |channel| InsightClient::new(channel).usage(usage.clone()).await),
        connection.call(async |channel| InsightClient::new(channel).writers(writers).await),
    );
    let writers = writers?;
    let usage = match usage {
        // A maintenance certificate may see everything else.
        Err(error) if error.is(Error::PermissionDenied) => None,
        usage => Some(usage?),
    };

    let defragmentation = connection.call(async |channel| {
        let request = v1::DefragmentStatusRequest {};
        InsightClient::new(channel).defragment_status(request).await
    });
    Ok(Report {
        defragmentation: defragmentation.await?,
        space: Space::new(&connection.status().await?),
        usage,
        writers,
    })
}

impl Report {
    fn screen(&self, args: &Args, endpoint: &str) -> String {
        let header = self.defragmentation.header.unwrap_or_default();
        let mut summary = format!(
            "Member {}, revision {}, database {}\nDefragmentation: {}\n",
            MemberId(header.member_id),
            header.revision,
            self.space.sizes(human_bytes),
            describe(&self.defragmentation),
        );
        if let Some(alarm) = self.space.alarm() {
            let doctor = args.client.command("ballast doctor", endpoint);
            summary += &format!("{alarm}; run `{doctor}`\n");
        }

        let prefixes = match &self.usage {
            Some(usage) => usage_tables(usage, args.keys),
            None => "Prefixes: permission denied\n".to_owned(),
        };
        [summary, prefixes, writer_table(&self.writers)].join("\n")
    }

    /// A table that the member does not give is null.
    fn json(&self, args: &Args) -> String {
        let header = self.defragmentation.header.unwrap_or_default();
        let usage = self.usage.as_ref();
        let mut data = json!({
            "memberId": MemberId(header.member_id).to_string(),
            "revision": header.revision,
            "space": self.space,
            "defragmentation": describe(&self.defragmentation),
            "prefixes": usage.map(Prefix::rows),
            "quotas": usage.map(Quota::rows),
            "writers": Writer::rows(&self.writers),
        });
        if args.keys {
            data["keys"] = json!(usage.map(Key::rows));
        }
        escape_controls(data.to_string()) + "\n"
    }
}

fn describe(status: &v1::DefragmentStatusResponse) -> String {
    match (&status.running, &status.last) {
        (Some(run), _) => {
            let phase = match run.phase() {
                Phase::Copy => format!(
                    "copied {}% of {}",
                    run.copied_bytes * 100 / run.total_bytes.max(1),
                    human_bytes(run.total_bytes)
                ),
                Phase::CatchUp => "catching up with new writes".to_owned(),
                Phase::CleanUp => "removing the old database".to_owned(),
            };
            format!("running for {:.0} s ({}), {phase}", run.seconds, run.cause)
        }
        (None, Some(run)) if run.error.is_empty() => format!(
            "finished {:.0} s ago ({}), from {} to {} in {:.1} s",
            run.seconds_ago,
            run.cause,
            human_bytes(run.db_size_before),
            human_bytes(run.db_size_after),
            run.seconds
        ),
        (None, Some(run)) => format!(
            "failed {:.0} s ago ({}): {}",
            run.seconds_ago, run.cause, run.error
        ),
        (None, None) => "none since the member started".to_owned(),
    }
}

fn usage_tables(usage: &v1::UsageResponse, with_keys: bool) -> String {
    let rows = Prefix::rows(usage);
    let mut tables = vec![table(
        Prefix::HEADER,
        rows.iter().map(|row| row.cells(human_bytes)),
    )];
    let quotas = Quota::rows(usage);
    if !quotas.is_empty() {
        tables.push(table(
            Quota::HEADER,
            quotas.iter().map(|row| row.cells(human_bytes)),
        ));
    }
    if with_keys {
        let keys = Key::rows(usage);
        tables.push(table(
            Key::HEADER,
            keys.iter().map(|row| row.cells(human_bytes)),
        ));
    }
    tables.join("\n")
}

fn writer_table(response: &v1::WritersResponse) -> String {
    let [requests, written, _] = Writer::HEADER;
    let header = [requests, written, "WRITER (through this member)"];
    let rows = Writer::rows(response);
    table(header, rows.iter().map(|row| row.cells(human_bytes)))
}

/// The figures have a fixed width and the name comes last, so that a refresh shifts nothing.
fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut text = String::new();
    for row in [header.map(str::to_owned)].into_iter().chain(rows) {
        for figure in &row[..N - 1] {
            text += &format!("{figure:>10} ");
        }
        text += &format!(" {}\n", row[N - 1]);
    }
    text
}
