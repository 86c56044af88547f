//! `ballast top`: shows a member's largest prefixes, its busiest writers and its defragmentation.

use std::io::{self, IsTerminal};
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballast::v1::insight_client::InsightClient;
use ballast_api::ballast::v1::running_defragment::Phase;
use ballast_api::ballast::v1::{self, usage_request::Order};
use ballast_api::error::Error;
use clap::ValueEnum;

use super::args::duration;
use super::connect::ClientArgs;
use super::output::{human_bytes, print};
use crate::client::{self, ClientError, Connection};

/// Moves the cursor home and erases the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[derive(Debug, clap::Args)]
#[command(
    about = "Shows the size and write rate of each key prefix, and the biggest writers",
    after_help = "On a terminal the display refreshes until Ctrl-C. Otherwise it is printed once."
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
    /// The most rows in each table.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// How long writes are counted for each display.
    #[arg(long, default_value = "2s", value_parser = window_ms)]
    interval: u32,
    /// Print once, also on a terminal.
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Sort {
    Size,
    Keys,
    Revisions,
    Writes,
    Written,
}

fn window_ms(text: &str) -> Result<u32, &'static str> {
    let window = duration(text)?;
    let valid = (Duration::from_millis(1)..=Duration::from_mins(1)).contains(&window);
    valid
        .then_some(window.as_millis() as u32)
        .ok_or("must be from 1ms to 1m")
}

pub(super) fn run(args: &Args) -> anyhow::Result<String> {
    Ok(client::runtime()?.block_on(show(args))?)
}

/// Returns the only screen, or refreshes a terminal for ever.
async fn show(args: &Args) -> Result<String, ClientError> {
    let connection = args.client.connect().await?;
    loop {
        let screen = screen(&connection, args).await?;
        if args.once || !io::stdout().is_terminal() {
            return Ok(screen);
        }
        print(&format!("{CLEAR_SCREEN}{screen}"));
    }
}

async fn screen(connection: &Connection, args: &Args) -> Result<String, ClientError> {
    let usage = v1::UsageRequest {
        prefix: args.prefix.clone().into(),
        depth: args.depth,
        by_resource: false,
        order: i32::from(match args.sort {
            Sort::Size => Order::Bytes,
            Sort::Keys => Order::Keys,
            Sort::Revisions => Order::Revisions,
            Sort::Writes => Order::Writes,
            Sort::Written => Order::WrittenBytes,
        }),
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
    let writers = writer_table(&writers?);
    let prefixes = match usage {
        // A maintenance certificate may see everything else.
        Err(error) if error.is(Error::PermissionDenied) => "Prefixes: permission denied\n".into(),
        usage => prefix_table(&usage?),
    };
    let status = connection.call(async |channel| {
        let request = v1::DefragmentStatusRequest {};
        InsightClient::new(channel).defragment_status(request).await
    });
    Ok([summary(&status.await?), prefixes, writers].join("\n"))
}

fn summary(status: &v1::DefragmentStatusResponse) -> String {
    let defragmentation = match (&status.running, &status.last) {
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
    };
    let header = status.header.unwrap_or_default();
    format!(
        "Member {}, revision {}, database {}, {} in use\nDefragmentation: {defragmentation}\n",
        MemberId(header.member_id),
        header.revision,
        human_bytes(status.db_size),
        human_bytes(status.db_size_in_use)
    )
}

fn prefix_table(usage: &v1::UsageResponse) -> String {
    let row = |row: &v1::PrefixUsage, name: &str| {
        let [writes, written] = rates(row.writes, row.written_bytes, usage.window_seconds);
        let [size, live] = [row.bytes, row.live_bytes].map(human_bytes);
        let [keys, revisions] = [row.keys, row.revisions].map(|count| count.to_string());
        line(&[&size, &live, &keys, &revisions, &writes, &written], name)
    };
    let mut text = line(
        &["SIZE", "LIVE", "KEYS", "REVISIONS", "WRITES/S", "WRITTEN/S"],
        "PREFIX",
    );
    for one in &usage.prefixes {
        let name = if one.prefix.is_empty() {
            "(no prefix)".to_owned()
        } else {
            printable(&one.prefix)
        };
        text += &row(one, &(name + if one.merged { " (merged)" } else { "" }));
    }
    let name = match usage.omitted {
        0 => "(total)".to_owned(),
        omitted => format!("(total, with {omitted} not shown)"),
    };
    text + &row(&usage.total.clone().unwrap_or_default(), &name)
}

fn writer_table(response: &v1::WritersResponse) -> String {
    let row = |writer: &v1::Writer, name: &str| {
        let [requests, bytes] = rates(writer.requests, writer.bytes, response.window_seconds);
        line(&[&requests, &bytes], name)
    };
    let mut text = line(&["REQUESTS/S", "WRITTEN/S"], "WRITER (through this member)");
    for writer in &response.writers {
        let mut name = if writer.host.is_empty() {
            "unix".to_owned()
        } else {
            writer.host.clone()
        };
        for (label, value) in [("user", &writer.user), ("cn", &writer.common_name)] {
            if !value.is_empty() {
                name += &format!(" {label}={}", printable(value.as_bytes()));
            }
        }
        text += &row(writer, &name);
    }
    if let Some(others) = response.others.as_ref().filter(|it| it.requests > 0) {
        text += &row(others, "(others)");
    }
    text
}

fn rates(count: u64, bytes: u64, seconds: f64) -> [String; 2] {
    [
        format!("{:.1}", count as f64 / seconds),
        human_bytes((bytes as f64 / seconds) as u64),
    ]
}

/// The name comes last, so that a long one does not shift the figures.
fn line(figures: &[&str], name: &str) -> String {
    let figures: Vec<_> = figures
        .iter()
        .map(|figure| format!("{figure:>10}"))
        .collect();
    format!("{}  {name}\n", figures.join(" "))
}

/// Escapes control characters and invalid UTF-8, so that a key cannot control the terminal.
fn printable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.extend(chunk.valid().escape_debug());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_printed_as_text_without_control_characters() {
        assert_eq!(
            printable(b"/caf\xc3\xa9/\x1b[J\n\xff"),
            "/caf\u{e9}/\\u{1b}[J\\n\\xff"
        );
    }
}
