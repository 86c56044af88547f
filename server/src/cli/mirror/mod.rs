//! `ballast mirror`: keeps a copy of a running etcd in a data directory, and cuts over to it.
//!
//!     run       snapshot --> watch every revision --> compare HashKV, at intervals --> report
//!     cutover   catch up --> make etcd refuse writes --> catch up, compare --> rename to `member`
//!
//! The copy is a database without a server. Nothing else can write to it, no lease expires in it,
//! and no request limit applies, so each revision of the source becomes the same revision here.
//!
//! Promises: either command can be killed and run again. Only a cut-over changes the source. It
//! succeeds only if the hashes are equal after the last write that the source acknowledged.

mod feed;
mod fence;
mod report;
mod session;

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use tokio::time::{sleep, timeout};

use super::client::{self, ClientArgs, ClientError};
use super::offline;
use super::target::TargetArgs;
use crate::clock::Clock;
use crate::data_dir::MIRRORING;
use fence::Fence;
use report::Report;
use session::{Mirror, Session};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a copy of a running etcd, with the same revisions, and cuts over to it
#[derive(Debug, clap::Parser)]
pub(super) enum Args {
    /// Starts or resumes a mirror, and compares it with etcd until it is stopped.
    Run(Run),
    /// Prints the results of the comparisons. Fails unless there were some and all were equal.
    Report {
        /// The mirror's directory.
        #[arg(long)]
        data_dir: PathBuf,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Makes etcd refuse writes, and turns the mirror into a member's data directory.
    Cutover(Cutover),
}

#[derive(Debug, clap::Args)]
pub(super) struct Run {
    /// The mirror's directory, which becomes the new member's data directory.
    #[arg(long)]
    data_dir: PathBuf,
    /// The time between comparisons. Each makes etcd read its whole database.
    #[arg(long, default_value = "5m", value_parser = super::duration)]
    check_interval: Duration,
    #[command(flatten)]
    source: ClientArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct Cutover {
    /// Give up, and let etcd accept writes again, once it has refused them for this long.
    #[arg(long, default_value = "2m", value_parser = super::duration)]
    timeout: Duration,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    source: ClientArgs,
}

pub(super) fn run(args: &Args) -> Result<String> {
    match args {
        Args::Run(args) => client::runtime()?.block_on(run_until_stopped(args)),
        Args::Cutover(args) => client::runtime()?.block_on(cut_over(args)),
        Args::Report { data_dir, json } => {
            let report = Report::find(data_dir)?;
            super::print(&if *json {
                report.to_json()
            } else {
                report.to_string()
            });
            report.verdict().map(|()| String::new())
        }
    }
}

async fn run_until_stopped(args: &Run) -> Result<String> {
    let mut mirror = Mirror::open(&args.data_dir, &args.source.connect().await?).await?;
    let stop = client::stop_signal()?;
    tokio::select! {
        error = follow_and_reconnect(&mut mirror, args) => return Err(error),
        () = stop => {}
    }
    mirror.close()?;
    Ok(mirror.report.to_string())
}

/// Returns the first error that a new connection would not cure.
async fn follow_and_reconnect(mirror: &mut Mirror, args: &Run) -> anyhow::Error {
    let mut source = args.source.clone();
    loop {
        let Err(error) = follow(mirror, &source, args.check_interval).await;
        if !error.downcast_ref().is_some_and(ClientError::is_transient) {
            return error;
        }
        tracing::warn!(%error, "failed to follow the mirror's source; reconnecting");
        source.prefer_next_endpoint();
        sleep(RETRY_INTERVAL).await;
    }
}

async fn follow(
    mirror: &mut Mirror,
    source: &ClientArgs,
    interval: Duration,
) -> Result<Infallible> {
    let source = source.connect().await?;
    let mut session = Session::start(mirror, &source).await?;
    loop {
        session.check().await?;
        timeout(interval, session.apply_until(i64::MAX))
            .await
            .unwrap_or(Ok(()))?;
    }
}

async fn cut_over(args: &Cutover) -> Result<String> {
    let target = args.target.resolve()?;
    // The mirror names its source, so a mistyped or forgotten flag cannot fence another cluster.
    ensure!(
        target.data_dir.join(MIRRORING).join(report::FILE).exists(),
        "{} holds no mirror: it is cut over already, or `ballast mirror run` has not copied to it",
        target.data_dir.display()
    );
    let source = args.source.connect().await?;
    let mut mirror = Mirror::open(&target.data_dir, &source).await?;
    let fence = Fence::new(&source, mirror.report.mirror_id);
    fence.refuse_corrupt_source().await?;
    let mut session = Session::start(&mut mirror, &source).await?;
    // Most of the work, and most failures, come before clients are affected.
    session.check().await?;
    session
        .apply_until(session.source_revision().await?)
        .await?;

    client::survive_hangup()?;
    let stop = client::stop_signal()?;
    let fenced_at = Clock::default().now();
    // Never cancelled: a request in flight could raise the alarm after its withdrawal.
    let raised = fence.raise().await;
    let finish = async {
        raised?;
        let hash = session.check().await?;
        ensure!(
            fence.is_raised().await? && session.source_revision().await? == hash.hash_revision,
            "the alarm was disarmed during the cut-over"
        );
        offline::assign(&session.store, hash, &target)
    };
    let finished = tokio::select! {
        finished = finish => finished,
        () = sleep(args.timeout) => Err(anyhow!("--timeout has expired")),
        () = stop => Err(anyhow!("interrupted")),
    };
    drop(session);
    let summary = match finished {
        Ok(summary) => summary,
        Err(error) => return Err(error.context(fence.withdraw().await)),
    };
    // The directory may be in place even if this fails, so the source stays fenced.
    mirror
        .staging
        .publish()
        .context("the source still refuses writes")?;
    Ok(format!(
        "cut over at {summary}\n\
         etcd has refused writes for {:.1?}: stop it, and start ballast on {}\n",
        Clock::default().now() - fenced_at,
        target.data_dir.display()
    ))
}
