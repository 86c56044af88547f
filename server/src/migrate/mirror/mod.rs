//! Keeps a copy of a running etcd in a data directory, and cuts over to it.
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
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use tokio::time::{sleep, timeout};

use crate::client::{ClientError, Connection};
use crate::clock;
use crate::data_dir::MIRRORING;
use crate::offline::database;
use crate::offline::target::Target;
use crate::signals;
use fence::Fence;
pub(crate) use report::Report;
use session::{Mirror, Session};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the source until a signal. `connect` takes the number of connections that have failed,
/// so that it can begin with another endpoint.
pub(crate) async fn run(
    data_dir: &Path,
    check_interval: Duration,
    connect: impl AsyncFn(usize) -> Result<Connection, ClientError>,
) -> Result<Report> {
    let mut mirror = Mirror::open(data_dir, &connect(0).await?).await?;
    let stop = signals::stop_signal()?;
    tokio::select! {
        error = follow_and_reconnect(&mut mirror, check_interval, connect) => return Err(error),
        () = stop => {}
    }
    mirror.close()?;
    Ok(mirror.report)
}

/// Returns the first error that a new connection would not cure.
async fn follow_and_reconnect(
    mirror: &mut Mirror,
    check_interval: Duration,
    connect: impl AsyncFn(usize) -> Result<Connection, ClientError>,
) -> anyhow::Error {
    let mut failures = 0;
    loop {
        let attempt = async { follow(mirror, &connect(failures).await?, check_interval).await };
        let Err(error) = attempt.await;
        if !error.downcast_ref().is_some_and(ClientError::is_transient) {
            return error;
        }
        tracing::warn!(%error, "failed to follow the mirror's source; reconnecting");
        failures += 1;
        sleep(RETRY_INTERVAL).await;
    }
}

async fn follow(
    mirror: &mut Mirror,
    source: &Connection,
    interval: Duration,
) -> Result<Infallible> {
    let mut session = Session::start(mirror, source).await?;
    loop {
        session.check().await?;
        timeout(interval, session.apply_until(i64::MAX))
            .await
            .unwrap_or(Ok(()))?;
    }
}

/// Gives up once the source has refused writes for `fence_timeout`. Returns a report for the user.
pub(crate) async fn cut_over(
    target: &Target,
    fence_timeout: Duration,
    connect: impl Future<Output = Result<Connection, ClientError>>,
) -> Result<String> {
    // The mirror names its source, so a mistyped or forgotten flag cannot fence another cluster.
    ensure!(
        target.data_dir.join(MIRRORING).join(report::FILE).exists(),
        "{} holds no mirror: it is cut over already, or `ballast mirror run` has not copied to it",
        target.data_dir.display()
    );
    let source = connect.await?;
    let mut mirror = Mirror::open(&target.data_dir, &source).await?;
    let fence = Fence::new(&source, mirror.report.mirror_id);
    fence.refuse_corrupt_source().await?;
    let mut session = Session::start(&mut mirror, &source).await?;
    // Most of the work, and most failures, come before clients are affected.
    session.check().await?;
    session
        .apply_until(session.source_revision().await?)
        .await?;

    signals::survive_hangup()?;
    let stop = signals::stop_signal()?;
    let fenced_at = clock::now();
    // Never cancelled: a request in flight could raise the alarm after its withdrawal.
    let raised = fence.raise().await;
    let finish = async {
        raised?;
        let hash = session.check().await?;
        ensure!(
            fence.is_raised().await? && session.source_revision().await? == hash.hash_revision,
            "the alarm was disarmed during the cut-over"
        );
        database::assign(&session.store, hash, target)
    };
    let finished = tokio::select! {
        finished = finish => finished,
        () = sleep(fence_timeout) => Err(anyhow!("--timeout has expired")),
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
        clock::now() - fenced_at,
        target.data_dir.display()
    ))
}
