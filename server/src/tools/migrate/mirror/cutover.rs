//! Takes a source out of service, and proves that a copy of either direction has all its writes.
//!
//!     plan, rehearse --> catch up --> block writes --> compare --> seal --> await the stop
//!
//! The caller then *decides* the move, by one rename or one record in the journal. Until then the
//! cut-over can be withdrawn, and the source goes on serving.
//!
//! Promises: after a failure or a signal the write block is lifted if the source has a quorum, and
//! the error says whether it was. A person must vouch for each member whose stop this process did
//! not see, because somebody could have lifted the write block for a while before that stop.

use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ballast_api::etcdserverpb::AlarmType;
use ballast_text::mirror::Phase;
use tokio::time::{sleep, timeout};

use super::journal::{Journal, Seal, Step};
use super::plan::{self, Plan};
use super::successor::Handover;
use super::survey::{self, BrokenSeal, Survey};
use super::write_block::WriteBlock;
use super::{CURRENT_REVISION, Monitor, Options, Report, Stop, connect_to_voter, read_header};
use crate::client::{Connection, Endpoints};
use crate::runtime::clock;
use crate::runtime::signals;
use crate::tools::offline::target::Target;

/// The pause between two looks at a source that is expected to stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A source has stopped when it was silent at every look for this long.
const SILENCE: Duration = Duration::from_secs(1);
/// A member that cannot serve a linearizable read within this time is taken to have no quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// What a cut-over needs from a copy, in either direction.
pub(super) trait Mirrored {
    fn report(&self) -> &Report;
    /// The member that the copy is for.
    fn target(&self) -> &Target;
    /// Does all that can be done while the source accepts writes, to keep their pause short.
    async fn catch_up(&mut self, source: &Connection) -> Result<()>;
    /// Makes the copy equal to a source that refuses writes, and returns the copy's revision.
    async fn finish(&mut self, source: &Connection) -> Result<i64>;
    /// Takes up a copy that an earlier process has finished, and returns the copy's revision. The
    /// source is not needed.
    fn finish_again(&mut self) -> Result<i64>;
}

/// One attempt to cut over to one copy.
pub(super) struct Cutover<'a> {
    /// The folder of the copy's report.
    dir: PathBuf,
    journal: Journal,
    endpoints: &'a Endpoints,
    options: &'a Options,
    monitor: &'a Monitor,
    /// The connection that raises the write block. It is kept for lifting the block, because a new
    /// connection may not reach a source that fails its health check.
    source: Option<Rc<Connection>>,
}

/// The point from which an attempt goes on after its preparation.
enum Prepared<'a> {
    /// The copy has nearly caught up. The write block and the seal are still to come.
    CaughtUp {
        source: Rc<Connection>,
        /// There is no survey with [`Stop::Unchecked`].
        survey: Option<Survey<'a>>,
    },
    /// An earlier attempt has sealed the source. Only the wait for the source's stop is left.
    Resumed { seal: Seal, survey: Survey<'a> },
}

impl<'a> Cutover<'a> {
    pub(super) fn new(
        dir: PathBuf,
        endpoints: &'a Endpoints,
        options: &'a Options,
        monitor: &'a Monitor,
    ) -> Self {
        Self {
            journal: Journal::new(&dir),
            dir,
            endpoints,
            options,
            monitor,
            source: None,
        }
    }

    /// Returns the seal once the caller may decide the move. After a failure, tries to make the
    /// source accept writes again.
    pub(super) async fn run(&mut self, copy: &mut impl Mirrored) -> Result<Seal> {
        let signal = pin!(signals::stop_signal()?);
        let error = match Box::pin(self.attempt(copy, signal)).await {
            Ok(seal) => return Ok(seal),
            Err(error) => error,
        };

        // The journal tells whether there is a write block to lift, because the block may be that
        // of an earlier process.
        let why = format!("{error:#}");
        if !self.journal.is_blocked()? {
            self.journal.save(&Step::Failed(why))?;
            return Err(error);
        }

        // A withdrawal that finds no quorum keeps the seal, so that a later attempt can resume from
        // it. No attempt may resume from a seal that is known to be broken.
        if error.is::<BrokenSeal>() {
            self.journal.unseal()?;
        }

        let outcome = match self.withdraw(copy.report(), why).await {
            Ok(()) => "the cut-over failed, and its alarm on the source is disarmed".to_owned(),
            Err(error) => format!(
                "the cut-over failed, and the source may still refuse writes ({error:#}); once it \
                 has a quorum, run the mirror or the cut-over again, or `etcdctl alarm disarm`"
            ),
        };
        Err(error.context(outcome))
    }

    /// Lifts the write block, and records why the cut-over has failed. If no member of the source
    /// has a quorum, this fails and changes nothing.
    pub(super) async fn withdraw(&self, report: &Report, why: String) -> Result<()> {
        let source = match &self.source {
            Some(kept) if has_quorum(kept, report).await => Rc::clone(kept),
            _ => plan::find_source(&Survey::take(self.endpoints).await, report).await?,
        };
        lift(&self.journal, &source, report).await?;
        self.journal.save_despite_full_disk(&Step::Failed(why))
    }

    /// Goes through the steps of the cut-over. Undoing them after a failure is left to the caller.
    async fn attempt(
        &mut self,
        copy: &mut impl Mirrored,
        mut signal: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<Seal> {
        let prepared = unless_interrupted(signal.as_mut(), self.prepare(copy)).await?;

        // From here on the source refuses writes. A closed terminal must not leave it like that,
        // and the timeout, which limits the pause of writes, begins only now.
        signals::survive_hangup()?;
        let deadline = sleep(self.options.timeout);

        // The journal is written first, so that a later process knows of the block after a kill.
        // Neither a signal nor the deadline cancels the request: if it were still in flight, it
        // could raise the block after the withdrawal.
        let raised = match &prepared {
            Prepared::CaughtUp { source, .. } => {
                self.journal.save(&Step::Raised)?;
                let write_block = WriteBlock::new(source, copy.report().alarm_id());
                write_block.raise().await
            }
            Prepared::Resumed { .. } => Ok(()),
        };

        let under_write_block = async {
            raised?;
            self.seal_and_await_stop(prepared, copy).await
        };
        tokio::select! {
            sealed = unless_interrupted(signal, under_write_block) => sealed,
            () = deadline => Err(anyhow!(
                "the timeout has expired: the source may refuse writes for at most {:?}",
                self.options.timeout
            )),
        }
    }

    /// Decides from the journal whether this attempt starts afresh, resumes an earlier one, or is
    /// refused. Then does all that needs no write block. The source is not changed.
    async fn prepare(&mut self, copy: &mut impl Mirrored) -> Result<Prepared<'a>> {
        if self.options.stop == Stop::Unchecked {
            return self.catch_up_without_plan(copy).await;
        }

        let survey = Survey::take(self.endpoints).await;
        let earlier_attempt = self.journal.load()?;
        let source = plan::find_source(&survey, copy.report()).await;
        let source_has_quorum = source.is_ok();
        let awaits_stop = self.options.stop == Stop::Awaited;

        match earlier_attempt {
            // The earlier attempt has asked for the source's stop, and the quorum is gone. No new
            // comparison is possible, so only the earlier seal can finish the move. That raises no
            // new write block, and so is allowed even for the operator.
            Some(Step::Sealed(seal)) if awaits_stop && !source_has_quorum => {
                self.resume(&survey, &seal, copy)?;
                return Ok(Prepared::Resumed { seal, survey });
            }

            // A restarted pod must not block writes a second time. It repeats the reason of the
            // first failure, and `run` lifts any write block that is left.
            Some(Step::Failed(why)) if self.options.for_operator => bail!(why),
            Some(_) if self.options.for_operator => bail!("the cut-over was interrupted"),

            // The source may have accepted writes while no cut-over watched it. It can be compared
            // again, so the earlier seal is not relied on.
            Some(Step::Sealed(_)) if source_has_quorum => self.journal.unseal()?,

            _ => {}
        }

        self.catch_up_with_plan(&survey, source?, copy).await
    }

    /// Prepares a cut-over through the first endpoint that answers. Only the wrong cluster, a
    /// corrupt one and a failed rehearsal are refused beforehand.
    async fn catch_up_without_plan(&mut self, copy: &mut impl Mirrored) -> Result<Prepared<'a>> {
        let source = Rc::new(connect_to_voter(self.endpoints, 0).await?);
        let report = copy.report();
        report.require_source(read_header(&source, CURRENT_REVISION).await?.cluster_id)?;
        let write_block = WriteBlock::new(&source, report.alarm_id());
        write_block.refuse_corrupt_source().await?;
        self.rehearse(&source, copy).await?;

        self.source = Some(Rc::clone(&source));
        copy.catch_up(&source).await?;
        Ok(Prepared::CaughtUp {
            source,
            survey: None,
        })
    }

    /// Prepares a cut-over whose plan must pass both before and after the copy catches up.
    async fn catch_up_with_plan(
        &mut self,
        first_survey: &Survey<'_>,
        first_source: Rc<Connection>,
        copy: &mut impl Mirrored,
    ) -> Result<Prepared<'a>> {
        self.check_plan(first_survey, &first_source, copy.report())
            .await?;
        self.rehearse(&first_source, copy).await?;
        copy.catch_up(&first_source).await?;

        // Catching up may take minutes, in which the members, the leader or the copy's size can
        // change.
        let survey = Survey::take(self.endpoints).await;
        let source = plan::find_source(&survey, copy.report()).await?;
        self.check_plan(&survey, &source, copy.report()).await?;

        self.source = Some(Rc::clone(&source));
        Ok(Prepared::CaughtUp {
            source,
            survey: Some(survey),
        })
    }

    async fn check_plan(
        &self,
        survey: &Survey<'_>,
        source: &Connection,
        report: &Report,
    ) -> Result<()> {
        let plan = Plan::make(survey, source, report, &self.dir, self.options).await?;
        plan.verdict()
    }

    /// Fails unless the new server would replace the source, and says what was tried.
    async fn rehearse(&self, source: &Connection, copy: &impl Mirrored) -> Result<()> {
        let successor = &self.options.successor;
        if self.options.for_operator {
            successor.require_operator_access(source).await?;
        }
        if let Some(result) = successor.rehearse(self.handover(copy), source).await? {
            self.monitor.say(&format!("rehearsal: {result}"));
            self.monitor.update(|state| state.rehearsal = Some(result));
        }
        if let Some(result) = successor.check_links(self.handover(copy), source).await? {
            self.monitor.say(&format!("links: {result}"));
        }
        Ok(())
    }

    fn handover<'b>(&'b self, copy: &'b impl Mirrored) -> Handover<'b> {
        Handover {
            target: copy.target(),
            report: copy.report(),
            endpoints: self.endpoints,
        }
    }

    /// Fails unless the seal of an earlier attempt still holds, for the source and for the copy.
    fn resume(&self, survey: &Survey<'_>, seal: &Seal, copy: &mut impl Mirrored) -> Result<()> {
        // A member that still answers shows whether it has got past the seal. A silent member
        // cannot, so a person must vouch for it.
        survey.check(seal)?;
        survey.cover(&seal.members, &self.options.stopped).context(
            "the source stopped while no cut-over watched it, so it may have accepted writes: start \
             it again, and repeat the cut-over. Only if nobody has disarmed its alarm, name its \
             members as stopped instead",
        )?;

        // The source cannot serve a rehearsal now, but this command may name another server.
        self.options.successor.require_copy(self.handover(copy))?;

        let revision = copy.finish_again()?;
        ensure!(
            revision == seal.revision,
            "the copy is at revision {revision}, but was compared at {}",
            seal.revision
        );
        Ok(())
    }

    /// Takes the steps that need the write block. The caller may cancel them at any point.
    async fn seal_and_await_stop(
        &self,
        prepared: Prepared<'_>,
        copy: &mut impl Mirrored,
    ) -> Result<Seal> {
        let (seal, survey) = match prepared {
            Prepared::CaughtUp { source, survey } => (self.seal(&source, copy).await?, survey),
            Prepared::Resumed { seal, survey } => (seal, Some(survey)),
        };

        // This can still fail, so it comes before the source is asked to stop.
        self.options.successor.equip(self.handover(copy))?;

        if self.options.stop == Stop::Awaited
            && let Some(mut survey) = survey
        {
            self.await_stop(&mut survey, &seal).await?;
        }
        Ok(seal)
    }

    /// Makes the copy equal to the blocked source, and records in the journal that it is.
    async fn seal(&self, source: &Connection, copy: &mut impl Mirrored) -> Result<Seal> {
        let alarm_id = copy.report().alarm_id();
        let write_block = WriteBlock::new(source, alarm_id);
        let revision = copy.finish(source).await?;

        // Somebody may have disarmed the alarm during the comparison. The copy has the source's
        // last write only if the block still holds, and the revision has not moved on.
        let has_guard = write_block.needs_guard().await?;
        let is_raised = write_block.has(AlarmType::Corrupt).await?
            && (!has_guard || write_block.has(AlarmType::Nospace).await?);
        let header = read_header(source, CURRENT_REVISION).await?;
        ensure!(
            is_raised && header.revision == revision,
            "the alarm was disarmed during the cut-over"
        );

        // The index is read after the alarm was seen, so the log up to that index has the alarm.
        let seal = Seal {
            cluster_id: header.cluster_id,
            revision,
            alarm_id,
            index: source.status().await?.raft_index,
            members: survey::named(&survey::members(source).await?),
            has_guard,
            overtaken: None,
        };
        self.journal.save(&Step::Sealed(seal.clone()))?;
        Ok(seal)
    }

    /// Asks for the source's stop and waits for it, because a blocked source still serves reads.
    /// Fails as soon as a member shows that the seal is broken.
    async fn await_stop(&self, survey: &mut Survey<'_>, seal: &Seal) -> Result<()> {
        // A member may have been added since the plan was checked, and its stop must be seen too.
        survey.cover(&seal.members, &self.options.stopped)?;

        self.monitor.enter(Phase::Fenced);
        self.monitor.say(&format!(
            "the source refuses writes, and equals the copy at revision {}: stop all its members now",
            seal.revision
        ));

        let mut silent_since = None;
        loop {
            survey.repeat().await;
            survey.check(seal)?;

            if survey.running(seal).is_empty() {
                let now = clock::now();
                if now - *silent_since.get_or_insert(now) >= SILENCE {
                    return Ok(());
                }
            } else {
                silent_since = None;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Lifts the write block of a cut-over that is not decided.
///
/// The seal is given up first, because the request may take effect even if it seems to fail. So
/// `source` must have just shown a quorum. Otherwise the block would stay, and the seal, without
/// which no cut-over from a stopped source can finish, would be lost for nothing.
pub(super) async fn lift(journal: &Journal, source: &Connection, report: &Report) -> Result<()> {
    journal.unseal()?;
    WriteBlock::new(source, report.alarm_id()).lift().await
}

/// Removes the write block and the journal that an undecided cut-over has left. A mirror calls this
/// before it follows its source again.
pub(super) async fn abort(journal: &Journal, source: &Connection, report: &Report) -> Result<()> {
    if journal.is_blocked()? {
        // This read also shows the quorum that `lift` requires.
        report.require_source(read_header(source, CURRENT_REVISION).await?.cluster_id)?;
        lift(journal, source, report).await?;
        tracing::info!("disarmed the alarm of an unfinished cut-over");
    }
    journal.clear()
}

/// Whether the connection leads to a member of the mirror's source that serves linearizable reads.
async fn has_quorum(source: &Connection, report: &Report) -> bool {
    let read = timeout(QUORUM_TIMEOUT, read_header(source, CURRENT_REVISION)).await;
    matches!(read, Ok(Ok(header)) if report.is_source(header.cluster_id))
}

/// Runs `work`, but cancels it and fails if the signal comes first.
async fn unless_interrupted<T>(
    signal: Pin<&mut impl Future<Output = ()>>,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        done = work => done,
        () = signal => Err(anyhow!("interrupted")),
    }
}
