//! Keeps a copy of a running etcd or Ballast in a data directory, and cuts over to it.
//!
//!     run       snapshot --> watch every revision --> compare HashKV, at intervals --> report
//!     cutover   `cutover.rs` --> rename to `member`
//!
//! The copy is a database without a server. Nothing else can write to it, no lease expires in it,
//! and no request limit applies, so each revision of the source becomes the same revision here.
//!
//! Promises: a cut-over succeeds only if the hashes are equal under the fence. The rename is its
//! decision: before it, running the mirror again lifts the fence.

mod feed;
pub(crate) mod own_store;
mod owner;
mod session;

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_text::mirror::Phase;
use tokio::time::{sleep, timeout};

use super::cutover::{self, Cutover, Mirrored};
use super::journal::{Journal, Step};
use super::{
    Monitor, Options, RETRY_INTERVAL, Report, Seal, Stop, is_transient, read_header, report,
};
use crate::config::data_dir::MIRRORING;
use crate::consensus::client::{Connection, Endpoints};
use crate::runtime::clock;
use crate::runtime::signals;
use crate::tools::offline::database;
use crate::tools::offline::target::Target;
use own_store::Owner;
use session::{Mirror, Session};

const LAG_INTERVAL: Duration = Duration::from_secs(1);

/// A mirror's source, and who looks on.
#[derive(Clone, Copy)]
pub(crate) struct Inward<'a> {
    pub(crate) endpoints: &'a Endpoints,
    pub(crate) monitor: &'a Monitor,
    /// The StoreCluster that the copy is for.
    pub(crate) owner: Option<&'a Owner>,
}

/// The seal of the cut-over that has made `data_dir` a member's.
pub(crate) fn switched(data_dir: &Path) -> Result<Option<Seal>> {
    let member = data_dir.join("member");
    Ok(match Journal::new(&member).load()? {
        Some(Step::Sealed(seal)) => Some(seal),
        _ => None,
    })
}

impl Inward<'_> {
    /// Follows the source until a signal.
    pub(crate) async fn run(self, data_dir: &Path, check_interval: Duration) -> Result<Report> {
        // A mistyped endpoint is an error at once, and only later failures are retried.
        read_header(&self.endpoints.connect_from(0).await?, 0).await?;
        let mut mirror = Mirror::open(data_dir, self)?;
        let stop = signals::stop_signal()?;
        tokio::select! {
            error = self.follow_and_reconnect(&mut mirror, check_interval) => return Err(error),
            () = stop => {}
        }
        mirror.close()?;
        Ok(mirror.report)
    }

    /// Returns the first error that a new connection would not cure.
    async fn follow_and_reconnect(
        self,
        mirror: &mut Mirror<'_>,
        interval: Duration,
    ) -> anyhow::Error {
        let mut failures = 0;
        loop {
            let attempt = async {
                let source = self.endpoints.connect_from(failures).await?;
                follow(mirror, &source, interval).await
            };
            let Err(error) = attempt.await;
            if !is_transient(&error) {
                return error;
            }
            tracing::warn!(%error, "failed to follow the mirror's source; reconnecting");
            if !mirror.journal().is_blocked().is_ok_and(|is| is) {
                self.monitor.warn(&error);
            }
            failures += 1;
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns a report for the user.
    pub(crate) async fn cut_over(self, target: &Target, options: &Options) -> Result<String> {
        let dir = target.data_dir.display();
        if let Some(seal) = switched(&target.data_dir)?.filter(|_| options.stop != Stop::Unchecked)
        {
            cutover::require_stop(self.endpoints, &seal).await?;
            return Ok(format!(
                "{dir} was cut over at revision {}\n",
                seal.revision
            ));
        }
        let mut copy = self.open_copy(target)?;
        let folder = copy.mirror.staging.path().to_owned();
        let mut cutover = Cutover::new(folder, self.endpoints, options, self.monitor);
        cutover.run(&mut copy).await?;
        let (blocked_at, summary) = (copy.blocked_at, copy.publish()?);
        let pause = blocked_at.map(|at| format!(" for {:.1?}", clock::now() - at));
        let pause = pause.unwrap_or_default();
        let next = match options.stop {
            Stop::Awaited => format!("the source has stopped, and refused writes{pause}:"),
            _ => format!("etcd has refused writes{pause}: stop it, and"),
        };
        Ok(format!(
            "cut over at {summary}\n{next} start ballast on {dir}\n"
        ))
    }
}

impl<'a> Inward<'a> {
    fn open_copy(self, target: &'a Target) -> Result<Assigned<'a>> {
        // The mirror names its source, so a mistyped flag cannot fence another cluster.
        ensure!(
            target.data_dir.join(MIRRORING).join(report::FILE).exists(),
            "{} holds no mirror: it is cut over already, or `ballast mirror run` has not copied to it",
            target.data_dir.display()
        );
        Ok(Assigned {
            mirror: Mirror::open(&target.data_dir, self)?,
            target,
            summary: String::new(),
            blocked_at: None,
        })
    }
}

async fn follow(
    mirror: &mut Mirror<'_>,
    source: &Connection,
    interval: Duration,
) -> Result<Infallible> {
    cutover::abort(&mirror.journal(), source, &mirror.report).await?;
    let monitor = mirror.inward.monitor;
    let mut session = Session::start(mirror, source).await?;
    loop {
        session.check().await?;
        monitor.enter(Phase::Shadowing);
        let checked = clock::now();
        while let Some(left) = interval.checked_sub(clock::now() - checked) {
            timeout(left.min(LAG_INTERVAL), session.apply_until(i64::MAX))
                .await
                .unwrap_or(Ok(()))?;
            session.show_lag().await?;
        }
    }
}

/// A mirror, and the member that it is to become.
struct Assigned<'a> {
    mirror: Mirror<'a>,
    target: &'a Target,
    summary: String,
    blocked_at: Option<std::time::Instant>,
}

impl Assigned<'_> {
    /// Returns the summary of the data.
    fn publish(self) -> Result<String> {
        // The directory may be in place even if this fails, so the source stays fenced.
        let published = self.mirror.staging.publish();
        published.context("the source still refuses writes")?;
        self.mirror.inward.monitor.enter(Phase::Switched);
        Ok(self.summary)
    }
}

impl Mirrored for Assigned<'_> {
    fn report(&self) -> &Report {
        &self.mirror.report
    }

    async fn catch_up(&mut self, source: &Connection) -> Result<()> {
        let mut session = Session::start(&mut self.mirror, source).await?;
        session.check().await?;
        session.apply_until(session.source_revision().await?).await
    }

    async fn finish(&mut self, source: &Connection) -> Result<i64> {
        self.blocked_at = Some(clock::now());
        let mut session = Session::start(&mut self.mirror, source).await?;
        let hash = session.check().await?;
        self.summary = database::assign(&session.store, hash, self.target)?;
        Ok(hash.hash_revision)
    }

    fn finish_again(&mut self) -> Result<i64> {
        let store = self
            .mirror
            .store
            .as_ref()
            .context("the copy has no database")?;
        let hash = database::current_hash(store)?;
        self.summary = database::assign(store, hash, self.target)?;
        Ok(hash.hash_revision)
    }
}
