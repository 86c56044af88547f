//! Keeps a directory that plain etcd opens, seconds behind a running Ballast, without a server.
//!
//!     DIR/member         a base as `export.rs` writes it, and a log that grows with each mark
//!     DIR/member.next    the next base, while it is built and proved
//!     DIR/mirror.json    the report
//!
//! A base is replaced when its log is long, after a gap, and when the log cannot express a change,
//! such as one to a user. The present base's log keeps growing while the next base is built.
//!
//! Promises: from the first base on, `member` always holds one revision of the store, whenever this
//! process is killed. It is never replaced once etcd has run on it, or by another store's data.

mod base;
mod etcd_folder;
mod follower;
mod proof;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::ClusterId;
use ballast_storage::dirs;
use ballast_text::mirror::Phase;

use super::cutover::{self, Cutover, Mirrored};
use super::journal::{Journal, Step, switched_back};
use super::report::{self, Check};
use super::{Monitor, Options, Report, Stop, connect_to_voter, decided, is_transient};
use super::{keep_following, log_folder};
use crate::client::{Connection, Endpoints};
use crate::config::data_dir::{self, DIR_MODE};
use crate::runtime::clock;
use crate::runtime::signals;
use crate::tools::offline::staging;
use crate::tools::offline::target::Target;
use etcd_folder::EtcdFolder;
use follower::{Follower, ReachedMark};

/// The report of an idle store is rewritten this often.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Users that keep changing cause a base at most this often.
const BASE_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// A warning is logged when the copy outgrows this share of etcd's quota.
const WARNED_PERCENT: u64 = 80;

/// A mirror from Ballast into a data directory of etcd.
#[derive(Clone, Copy)]
pub(crate) struct WayBack<'a> {
    pub(crate) endpoints: &'a Endpoints,
    pub(crate) monitor: &'a Monitor,
    /// The etcd member that the directory is for.
    pub(crate) target: &'a Target,
    /// The etcd program that proves each base.
    pub(crate) prove_with: Option<&'a Path>,
    /// The etcd member's `--quota-backend-bytes`.
    pub(crate) quota_bytes: u64,
}

impl WayBack<'_> {
    /// Follows the store until a signal.
    pub(crate) async fn run(self) -> Result<Report> {
        let dir = &self.target.data_dir;
        ensure!(
            switched_back(dir)?.is_none(),
            "{} is cut over: start etcd on it, or give another --data-dir",
            dir.display()
        );
        let stop = signals::stop_signal()?;

        if !dir.join(report::FILE).exists() {
            self.create().await?;
        }
        let mut mirror = Mirror::open(self)?;
        let follow = async |source: &Connection| mirror.follow(source).await;
        let show = |error: &anyhow::Error| self.monitor.warn(error);
        tokio::select! {
            error = keep_following(self.endpoints, follow, show) => return Err(error),
            () = stop => {}
        }

        mirror.save_report()?;
        Ok(mirror.report)
    }

    /// Blocks the store's writes and completes the copy, so that etcd can start on it. Returns a
    /// report for the user.
    pub(crate) async fn cut_over(self, options: &Options) -> Result<String> {
        let dir = &self.target.data_dir;
        let journal = Journal::new(dir);
        let wal_dir = options.successor.wal_dir();

        // A script may start etcd when a repeated command succeeds, so the store must have stopped.
        if let Some(seal) = switched_back(dir)? {
            if let Some(wal_dir) = &wal_dir {
                log_folder::settle(wal_dir, dir, &Report::find(dir)?)?;
            }
            options.successor.require_log_of(dir)?;
            return decided::confirm(dir, &journal, Step::Done, seal, self.endpoints).await;
        }

        // The report names the store, so a mistyped flag cannot block the writes of another one.
        ensure!(
            dir.join(report::FILE).exists(),
            "{} holds no way back: run `ballast mirror back` without --cutover first",
            dir.display()
        );
        let mut mirror = Mirror::open(self)?;
        let mut cutover = Cutover::new(dir.clone(), self.endpoints, options, self.monitor);
        let seal = cutover.run(&mut mirror).await?;

        // This record is the decision. Once it is saved, no command lifts the write block.
        journal
            .save(&Step::Done(seal.clone()))
            .context("the store still refuses writes")?;
        self.monitor.enter(Phase::Switched);

        let log = match &wal_dir {
            Some(wal_dir) => {
                log_folder::settle(wal_dir, dir, &mirror.report)?;
                format!("with --wal-dir={}", wal_dir.display())
            }
            None => "without --wal-dir, because its log is in there".to_owned(),
        };

        let next = match options.stop {
            Stop::Awaited => "ballast has stopped:",
            _ => "ballast refuses writes: stop it, and",
        };
        Ok(format!(
            "{} is cut over at revision {}\n{next} start etcd on that directory, {log}\n",
            dir.display(),
            seal.revision
        ))
    }

    /// Creates the directory, with a report that ties it to the store's cluster ID.
    async fn create(self) -> Result<()> {
        let dir = &self.target.data_dir;
        let report_path = dir.join(report::FILE);

        // A kill during an earlier attempt may have left a part of the report, which is no data.
        staging::remove(&staging::part_of(&report_path))?;
        staging::check_free(dir)?;

        // The store is asked first, so that wrong endpoints leave nothing behind.
        let source = connect_to_voter(self.endpoints, 0).await?;
        let start = follower::open(&source, 0).await?.start;

        dirs::make(dir, DIR_MODE)?;
        let report = Report {
            way_back: true,
            source_cluster_id: ClusterId(start.cluster_id).to_string(),
            ..Report::new()
        };
        report.save(&report_path)
    }
}

/// The directory of a way back, while this process has locked it.
struct Mirror<'a> {
    way_back: WayBack<'a>,
    dir: PathBuf,
    /// The folder `member`, which is missing until the first base is complete.
    folder: Option<EtcdFolder>,
    report: Report,
    report_saved_at: Instant,
    /// The copy was near etcd's quota at the last mark, and that has been logged.
    has_warned_of_quota: bool,
    _lock: File,
}

impl<'a> Mirror<'a> {
    fn open(way_back: WayBack<'a>) -> Result<Self> {
        let dir = way_back.target.data_dir.clone();
        ensure!(
            way_back.target.members.len() == 1,
            "the way back is a cluster of one member: list only this one in --initial-cluster"
        );

        let lock = File::open(&dir).with_context(|| format!("open {}", dir.display()))?;
        if lock.try_lock().is_err() {
            bail!(
                "{} is in use by another command: stop it first",
                dir.display()
            );
        }
        let report = Report::load(&dir.join(report::FILE))?;

        let member = dir.join("member");
        staging::settle_exchange(&dir.join(base::NEXT), &member)?;

        // An etcd that is started before the first base exists must not serve an empty store. The
        // reservation is a link to nothing, so it does not count as an existing folder below.
        data_dir::reserve(&dir);
        let folder = if member.exists() {
            Some(EtcdFolder::open(&member)?)
        } else {
            None
        };

        way_back.monitor.show(&report);
        Ok(Self {
            way_back,
            dir,
            folder,
            report,
            report_saved_at: clock::now(),
            has_warned_of_quota: false,
            _lock: lock,
        })
    }

    /// Keeps the copy current over one connection, until something fails.
    async fn follow(&mut self, source: &Connection) -> Result<!> {
        // A cut-over that was killed may have left its write block on the store.
        cutover::abort(&Journal::new(&self.dir), source, &self.report).await?;
        let mut follower = self.become_current(source).await?;

        let mut last_base_at = clock::now();
        loop {
            self.way_back.monitor.enter(Phase::Shadowing);
            let ReachedMark { is_exact, .. } = self.next_mark(&mut follower).await?;

            let is_log_long = self.folder.as_ref().is_some_and(EtcdFolder::is_log_long);
            if is_log_long || (!is_exact && clock::now() - last_base_at >= BASE_INTERVAL_MIN) {
                follower = self.replace_base(source, Some(follower)).await?;
                last_base_at = clock::now();
            }
        }
    }

    /// Returns when the copy holds all that the store held at some moment since the call.
    async fn become_current(&mut self, source: &Connection) -> Result<Follower> {
        // A divergence is saved before its error is returned. The next run could otherwise mistake
        // it for a gap, once the store has compacted past the copy.
        let folder = self.folder.as_ref();
        let resumed = Follower::resume(source, &mut self.report, folder, &self.dir).await;
        if self.report.has_diverged {
            self.report.save(&self.dir.join(report::FILE))?;
        }

        // The present base is enough if its log can be continued and misses no change.
        let mut old_follower = None;
        if let Some(mut follower) = resumed? {
            let reached = self.next_mark(&mut follower).await?;
            if reached.is_exact && self.base_fits_flags() {
                return Ok(follower);
            }
            old_follower = Some(follower);
        }

        // Users or TTLs may change again while a base is built, and then another one is needed.
        loop {
            let mut follower = self.replace_base(source, old_follower).await?;
            let folder = self.folder.as_ref();
            if folder.is_some_and(|folder| follower.is_exact(folder)) {
                return Ok(follower);
            }
            self.next_mark(&mut follower).await?;
            old_follower = Some(follower);
        }
    }

    /// Whether the present base suits this command. An earlier one may have built it for another
    /// member, or without `--prove-with`.
    fn base_fits_flags(&self) -> bool {
        let folder = self.folder.as_ref();
        let is_for_target =
            folder.is_some_and(|folder| folder.member_id == self.way_back.target.member_id);

        // A base that fails its proof is discarded, which may leave one that was never proved.
        let is_proved = self.report.last_check.as_ref().is_some_and(Check::is_equal);
        let lacks_proof = self.way_back.prove_with.is_some() && !is_proved;
        is_for_target && !lacks_proof
    }

    /// Extends the present base's log up to the store's next mark.
    async fn next_mark(&mut self, follower: &mut Follower) -> Result<ReachedMark> {
        let folder = self.folder.as_mut().context("there is no base")?;
        let reached = follower.next_mark(folder).await?;
        self.record_mark(&reached)?;
        Ok(reached)
    }

    /// Builds a base while `old_follower` keeps the present one current, and exchanges the two.
    /// Returns the new base's follower.
    async fn replace_base(
        &mut self,
        source: &Connection,
        old_follower: Option<Follower>,
    ) -> Result<Follower> {
        let way_back = self.way_back;
        let cluster_id = self.report.source_cluster_id.clone();
        let mut next = tokio::select! {
            built = Box::pin(base::build(way_back, source, &cluster_id)) => built?,
            error = self.keep_current(old_follower) => return Err(error),
        };

        // A base that has failed its proof must not replace the present one.
        if let Some(check) = next.check.take() {
            self.judge_proof(&check)?;
        }

        // The present base has moved on meanwhile. The new one first catches up with it, so that
        // the copy never goes back to an earlier revision.
        let mut reached = next.follower.next_mark(&mut next.folder).await?;
        while reached.revision < self.report.revision {
            reached = next.follower.next_mark(&mut next.folder).await?;
        }

        // A proof copies the log, and closing it afterwards has released its lock.
        next.folder.lock_log()?;
        if self.folder.is_some() {
            // The exchange leaves the replaced folder under the staging directory's name.
            let replaced = next.staging.path().to_owned();
            next.staging.exchange()?;
            staging::remove(&replaced)?;
        } else {
            next.staging.publish()?;
        }
        self.folder = Some(next.folder);

        self.report.snapshots += 1;
        self.record_mark(&reached)?;
        self.save_report()?;
        tracing::info!(revision = reached.revision, "the way back has a new base");
        Ok(next.follower)
    }

    /// Extends the present base's log while the next base is built. Returns only with an error that
    /// a new connection would not cure.
    async fn keep_current(&mut self, follower: Option<Follower>) -> anyhow::Error {
        if let Some(mut follower) = follower {
            let error = loop {
                if let Err(error) = self.next_mark(&mut follower).await {
                    break error;
                }
            };
            if !is_transient(&error) {
                return error;
            }
        }
        // The new base has streams of its own, so it may succeed without this one.
        std::future::pending().await
    }

    /// Saves the result of a proof in the report, and then fails if the hashes differ.
    fn judge_proof(&mut self, check: &Check) -> Result<()> {
        self.report.add(check.clone());
        self.save_report()?;

        ensure!(
            check.is_equal(),
            "etcd's copy differs from the store: {check}"
        );
        tracing::info!(revision = check.revision, "the mirror equals its source");
        Ok(())
    }

    /// Notes in the report that the copy has reached a mark.
    fn record_mark(&mut self, reached: &ReachedMark) -> Result<()> {
        let folder = self.folder.as_ref().context("there is no base")?;
        let report = &mut self.report;
        let is_new_revision = reached.revision != report.revision;

        // The revisions up to the first mark came with the first base, and are not counted.
        if report.revision > 0 {
            report.revisions += (reached.revision - report.revision).max(0).cast_unsigned();
        }

        // `Follower::resume` recognises the store by these three.
        report.revision = reached.revision;
        report.digest = hex::encode(&reached.digest);
        report.index = reached.index;

        report.bytes = folder.bytes();
        report.leases = folder.leases.len();
        report.auth = Some(folder.auth);
        report.current_time = Some(report::now());
        self.warn_if_near_quota();

        // An idle store also sends a mark each second, and each save is a synced write.
        if is_new_revision || clock::now() - self.report_saved_at >= IDLE_SAVE_INTERVAL {
            self.save_report()?;
        }
        self.way_back.monitor.show(&self.report);
        Ok(())
    }

    /// Warns once each time that the copy comes near etcd's quota.
    fn warn_if_near_quota(&mut self) {
        let is_near_quota = self.report.bytes > self.way_back.quota_bytes / 100 * WARNED_PERCENT;
        if is_near_quota && !self.has_warned_of_quota {
            tracing::warn!(
                bytes = self.report.bytes,
                quota_bytes = self.way_back.quota_bytes,
                "the way back nearly fills etcd's quota, which counts uncompressed bytes"
            );
        }
        self.has_warned_of_quota = is_near_quota;
    }

    fn save_report(&mut self) -> Result<()> {
        self.report_saved_at = clock::now();
        self.report.save(&self.dir.join(report::FILE))
    }
}

impl Mirrored for Mirror<'_> {
    fn report(&self) -> &Report {
        &self.report
    }

    fn target(&self) -> &Target {
        self.way_back.target
    }

    async fn catch_up(&mut self, source: &Connection) -> Result<()> {
        self.become_current(source).await.map(drop)
    }

    async fn finish(&mut self, source: &Connection) -> Result<i64> {
        self.become_current(source).await?;
        let folder = self.folder.as_ref().context("there is no base")?;
        let revision = folder.revision;

        // The proof of the base did not cover the entries that its log has gained since.
        if let Some(etcd) = self.way_back.prove_with {
            let staging = staging::Staging::beside(&self.dir, base::NEXT)?;
            let member = self.dir.join("member");
            let proved =
                proof::prove(etcd, source, &member, folder.point(), &staging.scratch()?).await;
            // Even a failed proof may have copied the log, and closing it has released its lock.
            folder.lock_log()?;
            self.judge_proof(&proved?)?;
        }
        Ok(revision)
    }

    fn finish_again(&mut self) -> Result<i64> {
        // A copy for another member would need a new base, which a stopped store cannot give.
        let folder = self.folder.as_ref().context("there is no base")?;
        ensure!(
            folder.member_id == self.way_back.target.member_id,
            "the copy was made for a member with other peer URLs: repeat the flags of that attempt"
        );
        Ok(folder.revision)
    }
}
