//! `ballast doctor`: measures a directory's syncs, shows the members' timings, and judges both.

mod verdict;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use ballast_api::ballast::v1::{Loss, Mismatch, Timings};
use ballast_api::etcdserverpb::StatusRequest;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_api::{ClusterId, MemberId, supervision};
use ballast_text::slow::milliseconds;
use ballast_text::{escape_controls, loss, mismatch};
use futures::future::join_all;
use tonic::Response;

use super::args::BadArgs;
use super::connect::ClientArgs;
use super::output::{EXIT_FAILURE, Reported, print};
use crate::consensus::client::{self, ClientError};
use crate::request::mismatches::blames;
use crate::tools::offline::syncs;
use crate::transport::net::url::Url;
use verdict::Verdict;

/// For a connection, a login and the answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, clap::Args)]
#[command(
    about = "Measures a disk or a running store, and says whether the timeouts suit it",
    long_about = "Measures a disk or a running store, and says whether the timeouts suit it.\n\n\
        In DIR it writes and syncs a temporary file for a few seconds, also beside a running\n\
        member. With --endpoints it shows what each of those members has measured: its syncs,\n\
        and each peer's round trip, clock difference and name look-up. It also reports\n\
        lost writes, and members whose data differs or whose files are gone.\n\
        Exit code: 0 if nothing must change, 1 otherwise."
)]
pub(super) struct Args {
    /// A directory on the disk that holds, or will hold, the write-ahead log.
    dir: Option<PathBuf>,
    /// The same as DIR.
    #[arg(long, conflicts_with = "dir")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run(args: &Args) -> Result<String> {
    let dir = args.dir.as_ref().or(args.data_dir.as_ref());
    if dir.is_none() && !args.client.names_a_store() {
        bail!(BadArgs(
            "give a directory to measure, the --endpoints of a store, or both".to_owned()
        ));
    }
    let mut verdict = Verdict::default();
    // The members come first, because the syncs in a directory may slow one of them down.
    if args.client.names_a_store() {
        let members = client::runtime()?.block_on(ask_all(&args.client, &mut verdict))?;
        print(&members.iter().map(describe).collect::<String>());
        verdict.add_members(&members);
    }
    if let Some(dir) = dir {
        examine(dir, &mut verdict)?;
    }
    let (text, must_act) = verdict.render();
    print(&text);
    if must_act {
        bail!(Reported(EXIT_FAILURE));
    }
    Ok(String::new())
}

fn examine(dir: &Path, verdict: &mut Verdict) -> Result<()> {
    let (syncs, name) = (
        syncs::measure(dir)?,
        escape_controls(dir.display().to_string()),
    );
    if let Some(syncs) = &syncs {
        print(&format!(
            "Directory {name}: {} syncs\n  median {}, 99th percentile {}\n\n",
            syncs.count,
            milliseconds(syncs.median_us),
            milliseconds(syncs.p99_us),
        ));
    }
    verdict.add_directory(&name, syncs.as_ref());
    Ok(())
}

/// What one member says of itself.
struct Answer {
    cluster_id: ClusterId,
    member_id: u64,
    revision: i64,
    leader: Option<MemberId>,
    timings: Option<Timings>,
    mismatches: Vec<Mismatch>,
    losses: Vec<Loss>,
    /// Those of its Status that are Ballast's own.
    errors: Vec<String>,
}

/// The timings of each member that answers, once. The rest becomes findings.
async fn ask_all(client: &ClientArgs, verdict: &mut Verdict) -> Result<Vec<Timings>, ClientError> {
    client.check().await?;
    let urls = client.urls().await?;
    let ask = |url| tokio::time::timeout(ANSWER_TIMEOUT, ask(client, url));

    let mut answers = Vec::new();
    for (url, answer) in urls.iter().zip(join_all(urls.iter().map(ask)).await) {
        match answer {
            Ok(Ok(answer)) => answers.push((url, answer)),
            Ok(Err(error)) => verdict.add_problem(escape_controls(error.to_string())),
            Err(_) => verdict.add_problem(format!(
                "{url}: no answer within {ANSWER_TIMEOUT:?}; a member that is not ready says why in its log, and at /readyz on its metrics port"
            )),
        }
    }
    judge_data(&answers, verdict);

    let mut members = Vec::new();
    for (url, answer) in answers {
        match answer.timings {
            Some(timings) => members.push(timings),
            None => verdict.add_problem(format!(
                "{url} reports no timings: it is etcd, or a release of Ballast before 0.3.0"
            )),
        }
    }
    members.sort_by(|one, other| one.member.cmp(&other.member));
    members.dedup_by(|one, other| one.member == other.member);
    Ok(members)
}

/// Finds the reasons why these endpoints may give different answers, or lose their data.
fn judge_data(answers: &[(&Url, Answer)], verdict: &mut Verdict) {
    let mismatches = findings(answers);
    for found in &mismatches {
        let (what, advice) = (mismatch::describe(found), mismatch::advice(found));
        verdict.add_problem(format!("data mismatch: {what}; {advice}"));
    }

    for (url, answer) in answers {
        // A member that refuses keys repeats its mismatch as an error.
        let errors = answer.errors.iter();
        for error in
            errors.filter(|error| answer.mismatches.is_empty() || !error.contains("data mismatch"))
        {
            verdict.add_problem(escape_controls(format!("{url}: {error}")));
        }
    }

    // A member on the wrong side does not speak for the store, and may name an earlier leader.
    let mut sound: Vec<_> = answers.iter().collect();
    sound.retain(|(_, answer)| {
        let id = MemberId(answer.member_id);
        !mismatches.iter().any(|found| blames(found, id))
    });

    let mut named = BTreeSet::new();
    for (_, answer) in &sound {
        for lost in &answer.losses {
            let (what, advice) = (loss::describe(lost), loss::advice(lost, answer.revision));
            if named.insert(what.clone()) {
                verdict.add_problem(format!("lost writes: {what}; {advice}"));
            }
        }
    }

    if let Some(problem) = second_store(&sound) {
        verdict.add_problem(problem);
    }
}

/// One mismatch for each member on the wrong side, and one for each undecided pair of the others.
fn findings(answers: &[(&Url, Answer)]) -> Vec<Mismatch> {
    let reported = answers.iter().flat_map(|(_, answer)| &answer.mismatches);
    let mut pairs = mismatch::distinct(reported);
    pairs.sort_by_key(|pair| (pair.undecided, Reverse(mismatch::depth(pair.kind()))));

    let mut findings: Vec<Mismatch> = Vec::new();
    for pair in pairs {
        let (wrong, other) = mismatch::sides(pair);
        let is_named = |id| findings.iter().any(|found| blames(found, MemberId(id)));
        if !(is_named(wrong.member_id) || pair.undecided && is_named(other.member_id)) {
            findings.push(pair.clone());
        }
    }
    findings
}

/// Says why these endpoints are not members of one store, if they are not.
fn second_store(answers: &[&(&Url, Answer)]) -> Option<String> {
    let differ = |pair: &[&(&Url, Answer)]| pair[0].1.cluster_id != pair[1].1.cluster_id;
    if answers.windows(2).any(differ) {
        let clusters = answers.iter();
        let clusters = clusters.map(|(url, answer)| format!("{url} in {}", answer.cluster_id));
        return Some(format!(
            "the endpoints are in different clusters, so their clients see different data: {}; if one member was restored alone, replace it, or restore all",
            clusters.collect::<Vec<_>>().join(", ")
        ));
    }

    // A first member that was removed and emptied founds a cluster with its old ID.
    let leaders = answers.iter();
    let leaders = leaders.filter_map(|(url, answer)| Some((url, answer.leader?)));
    let leaders: Vec<_> = leaders.collect();
    leaders.windows(2).find(|pair| pair[0].1 != pair[1].1).map(|pair| {
        format!(
            "{} follows leader {}, and {} follows leader {}; if that lasts, they are two stores with one cluster ID: compare `etcdctl member list` on each",
            pair[0].0, pair[0].1, pair[1].0, pair[1].1
        )
    })
}

async fn ask(client: &ClientArgs, url: &Url) -> Result<Answer, ClientError> {
    let connection = client.connect_to(url).await?;
    let call = async |channel| {
        let status = MaintenanceClient::new(channel)
            .status(StatusRequest {})
            .await?;
        let (metadata, status, _) = status.into_parts();
        let errors = status.errors.iter();
        let errors = errors.filter_map(|error| error.strip_prefix("ballast: "));
        let header = status.header.unwrap_or_default();
        Ok(Response::new(Answer {
            cluster_id: ClusterId(header.cluster_id),
            member_id: header.member_id,
            revision: header.revision,
            leader: (status.leader != 0).then_some(MemberId(status.leader)),
            timings: supervision::timings(&metadata),
            mismatches: supervision::mismatches(&metadata).mismatches,
            losses: supervision::losses(&metadata),
            errors: errors.map(str::to_owned).collect(),
        }))
    };
    connection.call(call).await
}

fn describe(member: &Timings) -> String {
    let mut text = format!(
        "Member {}: --heartbeat-interval={} --election-timeout={}\n  sync {}\n",
        escape_controls(member.member.clone()),
        member.heartbeat_ms,
        member.election_timeout_ms,
        (member.sync_us).map_or_else(|| "not measured yet".to_owned(), milliseconds),
    );
    for peer in &member.peers {
        let round_trip = peer.round_trip_us.map(milliseconds);
        let parts = [
            Some(
                round_trip.map_or_else(|| "no answer".to_owned(), |it| format!("round trip {it}")),
            ),
            (peer.clock_ahead_ms).map(|ahead| format!("clock difference {ahead:+} ms")),
            (peer.look_up_us).map(|took| format!("name look-up {}", milliseconds(took))),
        ];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        text += &format!(
            "  to {}: {}\n",
            escape_controls(peer.peer.clone()),
            parts.join(", ")
        );
    }
    text + "\n"
}
