//! Keeps a copy of a running etcd or Ballast in a data directory, and cuts over to it.
//!
//!     run       snapshot --> watch every revision --> compare HashKV, at intervals --> report
//!     cutover   `cutover.rs` --> rename to `member`
//!
//! The copy is a database without a server. Nothing else can write to it, no lease expires in it,
//! and no request limit applies, so each revision of the source becomes the same revision here.
//!
//! Promises: a cut-over succeeds only if the hashes are equal under the write block. The rename
//! decides the move: before the rename, running the mirror again lifts the write block.

mod feed;
pub(crate) mod own_store;
mod owner;
mod session;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use ballast_text::mirror::Phase;

use super::cutover::{self, Cutover, Mirrored};
use super::journal::{Journal, Step, switched_inward};
use super::{
    CURRENT_REVISION, Monitor, Options, Report, Stop, connect_to_voter, decided, keep_following,
    read_header, report,
};
use crate::client::{Connection, Endpoints};
use crate::config::data_dir::MIRRORING;
use crate::runtime::clock;
use crate::runtime::signals;
use crate::tools::offline::database;
use crate::tools::offline::target::Target;
use own_store::Owner;
use session::{Mirror, Session};

/// The time between two measurements of how far the copy is behind its source.
const LAG_INTERVAL: Duration = Duration::from_secs(1);

/// What the commands of a mirror into Ballast have in common.
#[derive(Clone, Copy)]
pub(crate) struct Inward<'a> {
    /// The client URLs of the source.
    pub(crate) endpoints: &'a Endpoints,
    pub(crate) monitor: &'a Monitor,
    /// The StoreCluster that the copy is for, if the mirror runs in a pod of the operator.
    pub(crate) owner: Option<&'a Owner>,
}

impl<'a> Inward<'a> {
    /// Follows the source until a signal.
    pub(crate) async fn run(self, data_dir: &Path, check_interval: Duration) -> Result<Report> {
        // A mistyped endpoint is an error at once, and only later failures are retried.
        let source = connect_to_voter(self.endpoints, 0).await?;
        read_header(&source, CURRENT_REVISION).await?;
        drop(source);

        let mut mirror = Mirror::open(data_dir, self)?;
        let signal = signals::stop_signal()?;
        tokio::select! {
            error = self.follow_and_reconnect(&mut mirror, check_interval) => return Err(error),
            () = signal => {}
        }

        mirror.close()?;
        Ok(mirror.report)
    }

    /// Follows the source, and returns the first error that a new connection would not cure.
    async fn follow_and_reconnect(
        self,
        mirror: &mut Mirror<'_>,
        check_interval: Duration,
    ) -> anyhow::Error {
        // While a cut-over's write block is left on the source, the monitor already shows that
        // graver problem, and a lost connection must not replace it.
        let journal = mirror.journal();
        let show = |error: &anyhow::Error| {
            if !journal.is_blocked().unwrap_or(false) {
                self.monitor.warn(error);
            }
        };
        let follow = async |source: &Connection| follow(mirror, source, check_interval).await;
        keep_following(self.endpoints, follow, show).await
    }

    /// Makes the mirror the data directory of `target`. Returns the text to print for the user.
    pub(crate) async fn cut_over(self, target: &Target, options: &Options) -> Result<String> {
        let dir = target.data_dir.display();

        // A command that is repeated after the decision succeeds once the source has stopped. An
        // unchecked command never looks for that stop, and fails below because no mirror is left.
        if let Some(seal) = switched_inward(&target.data_dir)?
            && options.stop != Stop::Unchecked
        {
            let data_dir = &target.data_dir;
            let journal = Journal::new(&data_dir.join("member"));
            return decided::confirm(data_dir, &journal, Step::Sealed, seal, self.endpoints).await;
        }

        let mut copy = self.open_copy(target)?;
        let folder = copy.mirror.staging.path().to_owned();
        let mut cutover = Cutover::new(folder, self.endpoints, options, self.monitor);
        cutover.run(&mut copy).await?;
        let blocked_since = copy.blocked_since;
        let summary = copy.publish()?;

        let pause = match blocked_since {
            Some(since) => format!(" for {:.1?}", clock::now() - since),
            None => String::new(),
        };
        let next = match options.stop {
            Stop::Awaited => format!("the source has stopped, and refused writes{pause}:"),
            Stop::Unchecked | Stop::ByCaller => {
                format!("etcd has refused writes{pause}: stop it, and")
            }
        };
        Ok(format!(
            "cut over at {summary}\n{next} start ballast on {dir}\n"
        ))
    }

    /// Opens and locks an existing mirror for its cut-over.
    fn open_copy(self, target: &'a Target) -> Result<FutureMember<'a>> {
        // A cut-over never creates the mirror. An existing report names the source, so a mistyped
        // flag cannot block the writes of another cluster.
        ensure!(
            target.data_dir.join(MIRRORING).join(report::FILE).exists(),
            "{} holds no mirror: it is cut over already, or `ballast mirror run` has not copied to it",
            target.data_dir.display()
        );
        Ok(FutureMember {
            mirror: Mirror::open(&target.data_dir, self)?,
            target,
            summary: String::new(),
            blocked_since: None,
        })
    }
}

/// Applies the source's revisions, and compares the hashes at each interval, until something fails.
async fn follow(
    mirror: &mut Mirror<'_>,
    source: &Connection,
    check_interval: Duration,
) -> Result<!> {
    // Running the mirror again is how a person, or the operator, gives up an undecided cut-over.
    cutover::abort(&mirror.journal(), source, &mirror.report).await?;

    let monitor = mirror.inward.monitor;
    let mut session = Session::start(mirror, source).await?;
    loop {
        session.check().await?;
        monitor.enter(Phase::Shadowing);

        let checked_at = clock::now();
        while let Some(until_next_check) = check_interval.checked_sub(clock::now() - checked_at) {
            session
                .apply_for(until_next_check.min(LAG_INTERVAL))
                .await?;
            session.show_lag().await?;
        }
    }
}

/// A mirror during its cut-over, and the member that it is to become.
struct FutureMember<'a> {
    mirror: Mirror<'a>,
    target: &'a Target,
    /// Describes the finished copy for the user. It is empty until the copy is finished.
    summary: String,
    /// When this process blocked the source's writes. It is None if an earlier process did.
    blocked_since: Option<Instant>,
}

impl FutureMember<'_> {
    /// Decides the move, by renaming the mirror's folder to `member`. Returns the summary.
    fn publish(self) -> Result<String> {
        // The rename may have happened even if this fails, so the write block is not lifted.
        let published = self.mirror.staging.publish();
        published.context("the source still refuses writes")?;
        self.mirror.inward.monitor.enter(Phase::Switched);
        Ok(self.summary)
    }
}

impl Mirrored for FutureMember<'_> {
    fn report(&self) -> &Report {
        &self.mirror.report
    }

    fn target(&self) -> &Target {
        self.target
    }

    async fn catch_up(&mut self, source: &Connection) -> Result<()> {
        // A copy that differs is found here, before any write is refused.
        let mut session = Session::start(&mut self.mirror, source).await?;
        session.check().await?;

        // The source has gone on writing during the comparison.
        session.apply_until(session.source_revision().await?).await
    }

    async fn finish(&mut self, source: &Connection) -> Result<i64> {
        self.blocked_since = Some(clock::now());
        let mut session = Session::start(&mut self.mirror, source).await?;
        let hash = session.check().await?;
        self.summary = database::assign(&session.store, hash, self.target)?;
        drop(session);

        // The copy is given to the new server's user next, and must gain no file of root's later.
        self.mirror.staging.complete()?;
        Ok(hash.hash_revision)
    }

    fn finish_again(&mut self) -> Result<i64> {
        let store = self.mirror.store.as_ref();
        let store = store.context("the copy has no database")?;
        let hash = database::current_hash(store)?;
        self.summary = database::assign(store, hash, self.target)?;
        self.mirror.staging.complete()?;
        Ok(hash.hash_revision)
    }
}
