//! Takes a source out of service, and proves that a copy of either direction has all its writes.
//!
//!     plan --> catch up --> raise the alarm --> catch up, compare --> seal --> wait for the stop
//!
//! The caller then decides, by one rename or one record.
//!
//! Promises: after a failure or a signal the alarm is lifted if the source has a quorum, and the
//! error says whether it was. A stop that this process did not see needs a person's word: the alarm
//! could have been lifted for a while before it.

use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ballast_text::mirror::Phase;
use tokio::time::sleep;

use super::journal::{Journal, Seal, Step};
use super::plan::{self, Plan};
use super::survey::{self, Broken, Survey};
use super::write_block::WriteBlock;
use super::{Monitor, Report, read_header};
use crate::consensus::client::{Connection, Endpoints};
use crate::runtime::clock;
use crate::runtime::signals;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A source has stopped when it was silent at every look for this long.
const SILENCE: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// How long the source may refuse writes.
    pub(crate) timeout: Duration,
    pub(crate) stop: Stop,
    /// The members for whose stop a person vouches.
    pub(crate) stopped: Vec<String>,
    /// The new store's quota.
    pub(crate) quota_bytes: u64,
    /// Make no further attempt after one that has ended, since a program repeats this command.
    pub(crate) once: bool,
}

/// Who sees to it that the source stops before the copy serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// The user. No plan is checked, and the endpoints need not lead to every member.
    Unchecked,
    /// The cut-over waits until no member answers.
    Awaited,
    /// The caller, who needs the endpoints to lead to every member.
    ByCaller,
}

pub(super) trait Mirrored {
    fn report(&self) -> &Report;
    /// Does all that can be done while the source accepts writes.
    async fn catch_up(&mut self, source: &Connection) -> Result<()>;
    /// Makes the copy equal to a source that refuses writes, and returns its revision.
    async fn finish(&mut self, source: &Connection) -> Result<i64>;
    /// The same without a source, for a copy that an earlier process has finished.
    fn finish_again(&mut self) -> Result<i64>;
}

pub(super) struct Cutover<'a> {
    /// The folder of the copy's report.
    dir: PathBuf,
    journal: Journal,
    endpoints: &'a Endpoints,
    options: &'a Options,
    monitor: &'a Monitor,
    /// The connection that raised the alarm. A new one may no longer reach the source.
    source: Option<Rc<Connection>>,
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

    pub(super) async fn run(&mut self, copy: &mut impl Mirrored) -> Result<Seal> {
        let stop = pin!(signals::stop_signal()?);
        let error = match Box::pin(self.attempt(copy, stop)).await {
            Ok(seal) => return Ok(seal),
            Err(error) => error,
        };
        let why = format!("{error:#}");
        if !self.journal.is_blocked()? {
            self.journal.save(&Step::Failed(why))?;
            return Err(error);
        }
        if error.is::<Broken>() {
            self.journal.unseal()?;
        }
        Err(error.context(match self.withdraw(copy.report(), why).await {
            Ok(()) => "the cut-over failed, and its alarm on the source is disarmed".to_owned(),
            Err(error) => format!(
                "the cut-over failed, and the source may still refuse writes ({error:#}); once it \
                 has a quorum, run the mirror or the cut-over again, or `etcdctl alarm disarm`"
            ),
        }))
    }

    /// Lifts the alarm, and records why the cut-over has failed.
    pub(super) async fn withdraw(&self, report: &Report, why: String) -> Result<()> {
        let mut source = self.source.clone();
        if let Some(kept) = &source
            && !has_quorum(kept, report).await
        {
            source = None;
        }
        let source = match source {
            Some(kept) => kept,
            None => plan::find_source(&Survey::take(self.endpoints).await, report).await?,
        };
        lift(&self.journal, &source, report).await?;
        self.journal.save(&Step::Failed(why))
    }

    async fn attempt(
        &mut self,
        copy: &mut impl Mirrored,
        mut stop: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<Seal> {
        let (mut survey, resumed) = unless(stop.as_mut(), self.prepare(copy)).await?;
        signals::survive_hangup()?;
        let (timeout, source) = (sleep(self.options.timeout), self.source.clone());
        let mut raised = Ok(());
        if let Some(source) = source.as_ref().filter(|_| resumed.is_none()) {
            self.journal.save(&Step::Raised)?;
            // Never cancelled: a request in flight could raise the alarm after its withdrawal.
            raised = WriteBlock::new(source, copy.report().alarm_id())
                .raise()
                .await;
        }
        let rest = async {
            raised?;
            let seal = match resumed {
                Some(seal) => seal,
                None => self.seal(copy).await?,
            };
            if let Some(survey) = survey
                .as_mut()
                .filter(|_| self.options.stop == Stop::Awaited)
            {
                self.await_stop(survey, &seal).await?;
            }
            Ok(seal)
        };
        tokio::select! {
            finished = unless(stop, rest) => finished,
            () = timeout => Err(anyhow!("--timeout has expired")),
        }
    }

    /// Returns the seal of an earlier attempt, if the source has lost its quorum since.
    async fn prepare(
        &mut self,
        copy: &mut impl Mirrored,
    ) -> Result<(Option<Survey<'a>>, Option<Seal>)> {
        if self.options.stop == Stop::Unchecked {
            let source = Rc::new(self.endpoints.connect_from(0).await?);
            let report = copy.report();
            report.require_source(read_header(&source, 0).await?.cluster_id)?;
            let write_block = WriteBlock::new(&source, report.alarm_id());
            write_block.refuse_corrupt_source().await?;
            copy.catch_up(self.source.insert(source)).await?;
            return Ok((None, None));
        }
        let (survey, earlier) = (Survey::take(self.endpoints).await, self.journal.load()?);
        let found = plan::find_source(&survey, copy.report()).await;
        match earlier {
            Some(Step::Sealed(seal)) if found.is_err() && self.options.stop == Stop::Awaited => {
                self.resume(&survey, &seal, copy)?;
                return Ok((Some(survey), Some(seal)));
            }
            Some(Step::Failed(why)) if self.options.once => bail!(why),
            Some(_) if self.options.once => bail!("the cut-over was interrupted"),
            Some(Step::Sealed(_)) if found.is_ok() => self.journal.unseal()?,
            _ => {}
        }
        let source = found?;
        self.check(&survey, &source, copy.report()).await?;
        copy.catch_up(&source).await?;
        // Again, because catching up may take minutes.
        let survey = Survey::take(self.endpoints).await;
        let source = plan::find_source(&survey, copy.report()).await?;
        self.check(&survey, &source, copy.report()).await?;
        self.source = Some(source);
        Ok((Some(survey), None))
    }

    async fn check(&self, survey: &Survey<'_>, source: &Connection, report: &Report) -> Result<()> {
        let plan = Plan::make(survey, source, report, &self.dir, self.options).await?;
        plan.verdict()
    }

    fn resume(&self, survey: &Survey<'_>, seal: &Seal, copy: &mut impl Mirrored) -> Result<()> {
        survey.check(seal)?;
        survey.cover(&seal.members, &self.options.stopped).context(
            "the source stopped while no cut-over watched it, so it may have accepted writes: start \
             it again, and repeat the cut-over. Only if nobody has disarmed its alarm, name its \
             members as stopped instead",
        )?;
        let revision = copy.finish_again()?;
        ensure!(
            revision == seal.revision,
            "the copy is at revision {revision}, but was compared at {}",
            seal.revision
        );
        Ok(())
    }

    async fn seal(&self, copy: &mut impl Mirrored) -> Result<Seal> {
        let source = self
            .source
            .as_ref()
            .context("the source is not connected")?;
        let alarm_id = copy.report().alarm_id();
        let revision = copy.finish(source).await?;
        let is_raised = WriteBlock::new(source, alarm_id).is_raised().await?;
        let header = read_header(source, 0).await?;
        ensure!(
            is_raised && header.revision == revision,
            "the alarm was disarmed during the cut-over"
        );
        let seal = Seal {
            cluster_id: header.cluster_id,
            revision,
            alarm_id,
            index: survey::status(source).await?.raft_index,
            members: survey::named(&survey::members(source).await?),
        };
        self.journal.save(&Step::Sealed(seal.clone()))?;
        Ok(seal)
    }

    async fn await_stop(&self, survey: &mut Survey<'_>, seal: &Seal) -> Result<()> {
        // A member may have been added since the plan was checked.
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
            if !survey.running(seal).is_empty() {
                silent_since = None;
            } else if clock::now() - *silent_since.get_or_insert_with(clock::now) >= SILENCE {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Lifts the alarm of a cut-over that is not decided. `source` must have just shown a quorum: a
/// request whose outcome stays unknown costs the seal too.
pub(super) async fn lift(journal: &Journal, source: &Connection, report: &Report) -> Result<()> {
    journal.unseal()?;
    WriteBlock::new(source, report.alarm_id()).lift().await
}

/// For a command that is repeated after the decision, which may have been made without a wait.
pub(super) async fn require_stop(endpoints: &Endpoints, seal: &Seal) -> Result<()> {
    if let Some(url) = Survey::take(endpoints).await.running(seal).first() {
        bail!("the copy is cut over, but {url} still answers: stop it before you start the copy");
    }
    Ok(())
}

/// Ends what a cut-over has left, because the copy follows its source again.
pub(super) async fn abort(journal: &Journal, source: &Connection, report: &Report) -> Result<()> {
    if journal.is_blocked()? {
        report.require_source(read_header(source, 0).await?.cluster_id)?;
        lift(journal, source, report).await?;
        tracing::info!("disarmed the alarm of an unfinished cut-over");
    }
    journal.clear()
}

async fn has_quorum(source: &Connection, report: &Report) -> bool {
    let read = tokio::time::timeout(Duration::from_secs(3), read_header(source, 0)).await;
    matches!(read, Ok(Ok(header)) if report.is_source(header.cluster_id))
}

async fn unless<T>(
    stop: Pin<&mut impl Future<Output = ()>>,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        done = work => done,
        () = stop => Err(anyhow!("interrupted")),
    }
}
