//! Keeps a directory that plain etcd opens, seconds behind a running Ballast, without a server.
//!
//!     DIR/member         a base as `export.rs` writes it, and a log that grows with each mark
//!     DIR/member.next    the next base, while it is built and proved
//!     DIR/mirror.json    the report
//!
//! A base is replaced when its log is long, after a gap, and when the log cannot express a change.
//! The old log goes on meanwhile.
//!
//! Promises: from the first base on, `member` always holds one revision of the store, whenever this
//! process is killed. It is never replaced once etcd has run on it, or by another store's data.

mod base;
mod follower;
mod proof;
mod standby;

use std::convert::Infallible;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::ClusterId;
use ballast_storage::dirs;
use ballast_text::mirror::Phase;
use tokio::time::sleep;

use super::cutover::{self, Cutover, Mirrored};
use super::journal::{Journal, Step};
use super::report::{self, Check};
use super::{Monitor, Options, RETRY_INTERVAL, Report, Seal, Stop, is_transient};
use crate::config::data_dir::{self, DIR_MODE};
use crate::consensus::client::{Connection, Endpoints};
use crate::runtime::clock;
use crate::runtime::signals;
use crate::tools::offline::staging;
use crate::tools::offline::target::Target;
use follower::{Follower, Marked};
use standby::Standby;

/// The report of an idle store is rewritten this often.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Users that keep changing cause a base at most this often.
const BASE_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The share of etcd's quota from which the copy is warned of.
const WARNED_PERCENT: u64 = 80;

#[derive(Clone, Copy)]
pub(crate) struct WayBack<'a> {
    pub(crate) endpoints: &'a Endpoints,
    pub(crate) monitor: &'a Monitor,
    /// The etcd member that the directory is for.
    pub(crate) target: &'a Target,
    /// The etcd program that proves each base.
    pub(crate) prove_with: Option<&'a Path>,
    /// That member's `--quota-backend-bytes`.
    pub(crate) quota_bytes: u64,
}

/// The seal of the cut-over to the copy in `data_dir`.
pub(crate) fn switched(data_dir: &Path) -> Result<Option<Seal>> {
    Ok(match Journal::new(data_dir).load()? {
        Some(Step::Done(seal)) => Some(seal),
        _ => None,
    })
}

impl WayBack<'_> {
    /// Follows the store until a signal.
    pub(crate) async fn run(self) -> Result<Report> {
        let dir = &self.target.data_dir;
        ensure!(
            switched(dir)?.is_none(),
            "{} is cut over: start etcd on it, or give another --data-dir",
            dir.display()
        );
        let stop = signals::stop_signal()?;
        if !dir.join(report::FILE).exists() {
            self.create().await?;
        }
        let mut kept = Kept::open(self)?;
        tokio::select! {
            error = kept.follow_and_reconnect() => return Err(error),
            () = stop => {}
        }
        kept.save()?;
        Ok(kept.report)
    }

    /// Returns a report for the user.
    pub(crate) async fn cut_over(self, options: &Options) -> Result<String> {
        let dir = &self.target.data_dir;
        let done = |seal: &Seal| {
            format!(
                "{} is cut over at revision {}",
                dir.display(),
                seal.revision
            )
        };
        if let Some(seal) = switched(dir)? {
            cutover::require_stop(self.endpoints, &seal).await?;
            return Ok(format!("{}\n", done(&seal)));
        }
        // The report names the store, so a mistyped flag cannot fence another one.
        ensure!(
            dir.join(report::FILE).exists(),
            "{} holds no way back: run `ballast mirror back` without --cutover first",
            dir.display()
        );
        let mut kept = Kept::open(self)?;
        let mut cutover = Cutover::new(dir.clone(), self.endpoints, options, self.monitor);
        let seal = cutover.run(&mut kept).await?;
        let saved = Journal::new(dir).save(&Step::Done(seal.clone()));
        saved.context("the store still refuses writes")?;
        self.monitor.enter(Phase::Switched);
        let next = match options.stop {
            Stop::Awaited => "ballast has stopped:",
            _ => "ballast refuses writes: stop it, and",
        };
        Ok(format!(
            "{}\n{next} start etcd on that directory\n",
            done(&seal)
        ))
    }

    /// Leaves nothing behind unless the endpoints lead to a store that can be followed.
    async fn create(self) -> Result<()> {
        let dir = &self.target.data_dir;
        let path = dir.join(report::FILE);
        staging::remove(&staging::part_of(&path))?;
        staging::check_free(dir)?;
        let (start, _) = follower::open(&self.endpoints.connect_from(0).await?, 0).await?;
        dirs::make(dir, DIR_MODE)?;
        let report = Report {
            way_back: true,
            source_cluster_id: ClusterId(start.cluster_id).to_string(),
            ..Report::new()
        };
        report.save(&path)
    }
}

/// The locked directory.
struct Kept<'a> {
    way: WayBack<'a>,
    dir: PathBuf,
    /// None until the first base is complete.
    standby: Option<Standby>,
    report: Report,
    saved: Instant,
    has_warned: bool,
    _lock: File,
}

impl<'a> Kept<'a> {
    fn open(way: WayBack<'a>) -> Result<Self> {
        let dir = way.target.data_dir.clone();
        ensure!(
            way.target.members.len() == 1,
            "the way back is a cluster of one member: list only this one in --initial-cluster"
        );
        let lock = File::open(&dir).with_context(|| format!("open {}", dir.display()))?;
        if lock.try_lock().is_err() {
            bail!(
                "{} is in use by another command: stop it first",
                dir.display()
            );
        }
        let (report, member) = (Report::load(&dir.join(report::FILE))?, dir.join("member"));
        data_dir::reserve(&dir);
        let standby = member
            .exists()
            .then(|| Standby::open(&member))
            .transpose()?;
        way.monitor.show(&report);
        Ok(Self {
            way,
            dir,
            standby,
            report,
            saved: clock::now(),
            has_warned: false,
            _lock: lock,
        })
    }

    /// Returns the first error that a new connection would not cure.
    async fn follow_and_reconnect(&mut self) -> anyhow::Error {
        let mut failures = 0;
        loop {
            let Err(error) = self.follow(failures).await;
            if !is_transient(&error) {
                return error;
            }
            tracing::warn!(%error, "failed to follow the mirror's source; reconnecting");
            self.way.monitor.warn(&error);
            failures += 1;
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn follow(&mut self, failures: usize) -> Result<Infallible> {
        let source = self.way.endpoints.connect_from(failures).await?;
        cutover::abort(&Journal::new(&self.dir), &source, &self.report).await?;
        let mut follower = self.become_current(&source).await?;
        let mut based = clock::now();
        loop {
            self.way.monitor.enter(Phase::Shadowing);
            let Marked { is_exact, .. } = self.next_mark(&mut follower).await?;
            let is_long = self.standby.as_ref().is_some_and(Standby::is_long);
            if is_long || (!is_exact && clock::now() - based >= BASE_INTERVAL_MIN) {
                follower = self.replace(&source, Some(follower)).await?;
                based = clock::now();
            }
        }
    }

    /// Returns when the copy holds all that the store held at some moment since the call.
    async fn become_current(&mut self, source: &Connection) -> Result<Follower> {
        let standby = self.standby.as_ref();
        let resumed = Follower::resume(source, &mut self.report, standby, &self.dir).await;
        if self.report.has_diverged {
            self.report.save(&self.dir.join(report::FILE))?;
        }
        let mut old = resumed?;
        let is_for_target = standby.is_some_and(|it| it.member_id == self.way.target.member_id);
        let is_proved = self.way.prove_with.is_none() || self.report.checks > 0;
        if let Some(mut follower) = old.take() {
            if self.next_mark(&mut follower).await?.is_exact && is_for_target && is_proved {
                return Ok(follower);
            }
            old = Some(follower);
        }
        loop {
            let mut follower = self.replace(source, old).await?;
            if self
                .standby
                .as_ref()
                .is_some_and(|it| follower.is_exact(it))
            {
                return Ok(follower);
            }
            self.next_mark(&mut follower).await?;
            old = Some(follower);
        }
    }

    async fn next_mark(&mut self, follower: &mut Follower) -> Result<Marked> {
        let standby = self.standby.as_mut().context("there is no base")?;
        let marked = follower.next_mark(standby).await?;
        self.record(&marked)?;
        Ok(marked)
    }

    /// Builds a base while `old` keeps the present one current, and exchanges the two.
    async fn replace(&mut self, source: &Connection, old: Option<Follower>) -> Result<Follower> {
        let (way, cluster_id) = (self.way, self.report.source_cluster_id.clone());
        let keep = async {
            if let Some(mut follower) = old {
                let error = loop {
                    if let Err(error) = self.next_mark(&mut follower).await {
                        break error;
                    }
                };
                // The new base may yet succeed.
                if !is_transient(&error) {
                    return error;
                }
            }
            std::future::pending().await
        };
        let mut next = tokio::select! {
            next = Box::pin(base::build(way, source, &cluster_id)) => next?,
            error = keep => return Err(error),
        };
        if let Some(check) = next.check.take() {
            self.judge(&check)?;
        }
        // So that the copy never goes back.
        let mut marked = next.follower.next_mark(&mut next.standby).await?;
        while marked.revision < self.report.revision {
            marked = next.follower.next_mark(&mut next.standby).await?;
        }
        next.standby.lock_log()?;
        let replaced = next.staging.path().to_owned();
        if self.standby.is_some() {
            next.staging.exchange()?;
            staging::remove(&replaced)?;
        } else {
            next.staging.publish()?;
        }
        self.standby = Some(next.standby);
        self.report.snapshots += 1;
        self.record(&marked)?;
        self.save()?;
        tracing::info!(revision = marked.revision, "the way back has a new base");
        Ok(next.follower)
    }

    fn judge(&mut self, check: &Check) -> Result<()> {
        let is_equal = check.source_hash == check.mirror_hash;
        self.report.add(check.clone());
        self.save()?;
        ensure!(is_equal, "etcd's copy differs from the store: {check}");
        tracing::info!(revision = check.revision, "the mirror equals its source");
        Ok(())
    }

    fn record(&mut self, marked: &Marked) -> Result<()> {
        let (report, standby) = (&mut self.report, self.standby.as_ref());
        let standby = standby.context("there is no base")?;
        let is_new = marked.revision != report.revision;
        if report.revision > 0 {
            report.revisions += (marked.revision - report.revision).max(0).cast_unsigned();
        }
        (report.revision, report.digest) = (marked.revision, hex::encode(&marked.digest));
        report.index = marked.index;
        (report.bytes, report.leases) = (standby.bytes(), standby.leases.len());
        (report.auth, report.current_time) = (Some(standby.auth), Some(report::now()));
        let is_large = report.bytes > self.way.quota_bytes / 100 * WARNED_PERCENT;
        if is_large && !self.has_warned {
            tracing::warn!(
                bytes = report.bytes,
                quota_bytes = self.way.quota_bytes,
                "the way back nearly fills etcd's quota, which counts uncompressed bytes"
            );
        }
        self.has_warned = is_large;
        if is_new || clock::now() - self.saved >= IDLE_SAVE_INTERVAL {
            self.save()?;
        }
        self.way.monitor.show(&self.report);
        Ok(())
    }

    fn save(&mut self) -> Result<()> {
        self.saved = clock::now();
        self.report.save(&self.dir.join(report::FILE))
    }
}

impl Mirrored for Kept<'_> {
    fn report(&self) -> &Report {
        &self.report
    }

    async fn catch_up(&mut self, source: &Connection) -> Result<()> {
        self.become_current(source).await.map(drop)
    }

    async fn finish(&mut self, source: &Connection) -> Result<i64> {
        self.become_current(source).await?;
        let standby = self.standby.as_ref().context("there is no base")?;
        let revision = standby.revision;
        if let Some(etcd) = self.way.prove_with {
            let scratch = staging::Staging::beside(&self.dir, base::NEXT)?;
            let member = self.dir.join("member");
            let check =
                proof::prove(etcd, source, &member, standby.point(), &scratch.scratch()?).await;
            // Closing the log after it was copied has released its lock.
            standby.lock_log()?;
            self.judge(&check?)?;
        }
        Ok(revision)
    }

    fn finish_again(&mut self) -> Result<i64> {
        let standby = self.standby.as_ref().context("there is no base")?;
        ensure!(
            standby.member_id == self.way.target.member_id,
            "the copy was made for a member with other peer URLs: repeat the flags of that attempt"
        );
        Ok(standby.revision)
    }
}
