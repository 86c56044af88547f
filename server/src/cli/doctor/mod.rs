//! `ballast doctor`: says what is wrong with a store or a disk, the worst first, with its remedy.
//!
//!     survey                        asks the members
//!     moved                         recognises the source of a cut-over
//!     data, members, space, speed   each judge one side of the answers
//!     directory                     says what a directory holds
//!     verdict                       ranks and prints the findings
//!
//! Promises: nothing in the store is changed, and only the given endpoints are contacted. No
//! command opens a store that has moved, or goes to two stores at once.

mod data;
mod directory;
mod members;
mod moved;
mod space;
mod speed;
mod survey;
mod verdict;

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use ballast_api::ballast::v1::PeerTimings;
use ballast_text::escape_controls;
use ballast_text::slow::milliseconds;
use ballast_text::top::Space;
use serde_json::{Value, json};

use super::args::{BadArgs, FormatArgs};
use super::connect::ClientArgs;
use super::output::{EXIT_FAILURE, Reported, human_bytes, print};
use crate::client;
use crate::tools::offline::syncs::{self, Syncs};
use speed::Speed;
use survey::{Answer, Survey};
use verdict::{Finding, Kind, Verdict};

#[derive(Debug, clap::Args)]
#[command(
    about = "Says what is wrong with a running store or a disk, and what to do about it",
    long_about = "Says what is wrong with a running store or a disk, and what to do about it.\n\n\
        With --endpoints it checks the alarms, the quorum, the quota, the compaction, the \
        certificates and the speed, and looks for lost writes and for members that are down, \
        behind or different. The worst finding comes first. In DIR it writes and syncs a temporary \
        file for a few seconds, also beside a running member.\n\n\
        Exit code: 1 if it finds a problem, and 0 if it finds only warnings or nothing."
)]
pub(super) struct Args {
    /// A directory on the disk that holds, or will hold, the write-ahead log.
    dir: Option<PathBuf>,
    /// The same as DIR.
    #[arg(long, conflicts_with = "dir")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    format: FormatArgs,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run(args: &Args) -> Result<String> {
    let dir = args.dir.as_deref().or(args.data_dir.as_deref());
    if dir.is_none() && !args.client.names_a_store() {
        bail!(BadArgs(
            "give a directory to measure, the --endpoints of a store, or both".to_owned()
        ));
    }
    let (mut verdict, mut speed) = (Verdict::default(), Speed::default());

    // The members come first, because the syncs in a directory may slow one of them down.
    let mut answers = Vec::new();
    if args.client.names_a_store() {
        let survey = client::runtime()?.block_on(Box::pin(Survey::take(&args.client)))?;
        judge_store(&survey, &mut speed, &mut verdict);
        answers = survey.answers;

        if verdict.has_commands() && answers.iter().all(|answer| answer.usage.is_none()) {
            verdict.note(
                "if authentication is enabled, run these commands with the user or the \
                 certificate of root"
                    .to_owned(),
            );
        }
        if let Some(variable) = args
            .client
            .missing_variable()
            .filter(|_| verdict.has_commands())
        {
            verdict.note(format!(
                "export {variable} for these commands, and then leave that secret out of the flags"
            ));
        }
    }

    let mut measured = None;
    if let Some(dir) = dir {
        directory::judge(dir, &mut verdict);
        match syncs::measure(dir) {
            Ok(syncs) => {
                speed.add_directory(dir, syncs.as_ref(), &mut verdict);
                measured = syncs.map(|syncs| Directory { path: dir, syncs });
            }
            Err(error) if args.client.names_a_store() => verdict.add(unmeasured(&error)),
            Err(error) => return Err(error),
        }
    }
    speed.conclude(&mut verdict);

    if args.format.is_json() {
        let mut report = verdict.to_json();
        report["members"] = answers.iter().map(member_json).collect();
        report["directory"] = json!(measured.as_ref().map(Directory::to_json));
        print(&(escape_controls(report.to_string()) + "\n"));
    } else {
        let mut parts = vec![verdict.render()];
        parts.extend(answers.iter().map(describe_member));
        parts.extend(measured.as_ref().map(Directory::describe));
        print(&parts.join("\n"));
    }

    if verdict.must_act() {
        bail!(Reported(EXIT_FAILURE));
    }
    Ok(String::new())
}

fn judge_store(survey: &Survey<'_>, speed: &mut Speed, verdict: &mut Verdict) {
    // Each further remedy would bring the old store back: starting its members, restoring one of
    // them, or clearing its alarms.
    moved::judge(survey, verdict);
    if verdict.has(Kind::CutOver) {
        return;
    }

    data::judge(survey, verdict);
    members::judge(survey, verdict);
    if verdict.has(Kind::TwoStores) {
        verdict.note_unexamined(
            "the space and the alarms were not examined; ask about one store at a time".to_owned(),
        );
    } else {
        space::judge(survey, verdict);
    }

    let timings: Vec<_> = survey
        .answers
        .iter()
        .filter_map(|answer| answer.timings.clone())
        .collect();
    speed.add_members(&timings, verdict);
}

/// A directory that takes no file must not hide what was found in the store.
fn unmeasured(error: &anyhow::Error) -> Finding {
    let kind = match error.downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => Kind::DiskFull,
        _ => Kind::NoTimings,
    };
    Finding::problem(kind, format!("{error:#}"))
}

struct Directory<'a> {
    path: &'a Path,
    syncs: Syncs,
}

impl Directory<'_> {
    fn describe(&self) -> String {
        format!(
            "Directory {}: {} syncs\n  median {}, 99th percentile {}\n",
            escape_controls(self.path.display().to_string()),
            self.syncs.count,
            milliseconds(self.syncs.median_us),
            milliseconds(self.syncs.p99_us),
        )
    }

    fn to_json(&self) -> Value {
        json!({
            "path": self.path.display().to_string(),
            "syncs": self.syncs.count,
            "medianUs": self.syncs.median_us,
            "p99Us": self.syncs.p99_us,
        })
    }
}

fn describe_member(answer: &Answer) -> String {
    let mut lines = vec![format!("Member {}:", answer.name)];
    if let Some(timings) = &answer.timings {
        lines[0] += &format!(
            " --heartbeat-interval={} --election-timeout={}",
            timings.heartbeat_ms, timings.election_timeout_ms
        );
        let sync = timings.sync_us.map(milliseconds);
        lines.push(format!(
            "  sync {}",
            sync.as_deref().unwrap_or("not measured yet")
        ));
    }
    lines.push(format!(
        "  {}, revision {}, database {}",
        answer.role(),
        answer.header.revision,
        Space::new(&answer.status).sizes(human_bytes)
    ));
    lines.extend(answer.peers().iter().map(describe_peer));

    lines
        .into_iter()
        .map(|line| escape_controls(line) + "\n")
        .collect()
}

fn describe_peer(peer: &PeerTimings) -> String {
    let mut parts = vec![match peer.round_trip_us {
        Some(took) => format!("round trip {}", milliseconds(took)),
        None => "no answer".to_owned(),
    }];
    if peer.still_calls || peer.inbound_failure.is_some() {
        parts.push("one direction only".to_owned());
    }
    parts.extend((peer.clock_ahead_ms).map(|ahead| format!("clock difference {ahead:+} ms")));
    parts.extend((peer.look_up_us).map(|took| format!("name look-up {}", milliseconds(took))));
    format!("  to {}: {}", peer.peer, parts.join(", "))
}

fn member_json(answer: &Answer) -> Value {
    let timings = answer.timings.as_ref();
    let peers = answer.peers().iter().map(|peer| {
        json!({
            "name": peer.peer,
            "roundTripUs": peer.round_trip_us,
            "clockAheadMs": peer.clock_ahead_ms,
            "lookUpUs": peer.look_up_us,
        })
    });
    json!({
        "name": answer.name,
        "memberId": answer.id().to_string(),
        "endpoint": answer.url,
        "role": answer.role(),
        "release": answer.release(),
        "revision": answer.header.revision,
        "space": Space::new(&answer.status),
        "heartbeatMs": timings.map(|timings| timings.heartbeat_ms),
        "electionTimeoutMs": timings.map(|timings| timings.election_timeout_ms),
        "syncUs": timings.and_then(|timings| timings.sync_us),
        "peers": peers.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests;
