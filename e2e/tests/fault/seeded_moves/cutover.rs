//! Runs one cut-over or its plan as the administrator, judges the outcome, and follows the advice.
//!
//! A refusal must name an obstacle of the story, and come before the fence. Any other failure needs
//! an excuse: an interruption, an election, or the weak fence of etcd 3.5.

use std::fs;
use std::process::ExitStatus;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_e2e::wait::{self, Retry};

use super::administrator::Administrator;
use super::clients::CLIENTS_NAME;
use super::site::{LEARNER_NAME, PATIENCE, Run};
use super::story::{
    Direction, Installation, Interruption, Learner, Mistake, Move, Rehearsal, Stage,
};

/// What a cut-over says when it has raised its fence.
const FENCED: &str = "the source now refuses writes";
const STOP_NOW: &str = "stop all its members now";
/// What a failed cut-over says when it has lifted its fence.
const WITHDRAWN: &str = "on the source is disarmed";
/// What a cut-over says when it is repeated after the decision, with `--await-stop` and without.
const STOP_AND_START: &str = "stop it before you start the copy";
const DECIDED_ALREADY: &str = "it is cut over already";

/// A set-up for which the manual says that a cut-over is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    Mistake(Mistake),
    /// No endpoint leads to the source's learner.
    UnseenLearner,
    /// etcd's log folder holds a log that is not the copy's.
    OldLog,
    /// The source is etcd 3.5, and nobody would watch its fence. This refusal is not a must.
    UnwatchedFence,
}

impl Obstacle {
    pub(super) fn all_of(installation: &Installation, script: &Move) -> Vec<Self> {
        let mut obstacles = Vec::from_iter(script.mistake.map(Self::Mistake));
        match script.direction {
            Direction::In => {
                if installation.learner == Some(Learner::Forgotten) {
                    obstacles.push(Self::UnseenLearner);
                }
                if installation.release == "3.5" && !script.awaits_stop {
                    obstacles.push(Self::UnwatchedFence);
                }
            }
            Direction::Back => {
                if installation.has_log_folder && script.rehearsal != Rehearsal::Nothing {
                    obstacles.push(Self::OldLog);
                }
            }
        }
        obstacles
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The plan has no objection.
    Approved,
    /// The copy is to be started, and the source is stopped.
    Decided,
    /// The source runs, and the administrator has removed the obstacles that were named.
    Refused,
    /// The source runs, and may still be fenced.
    Failed,
}

/// What the administrator has seen of a cut-over.
struct Attended {
    status: ExitStatus,
    words: String,
    was_disturbed: bool,
}

/// The part of a command's words that says why it has failed.
fn error_in(words: &str) -> &str {
    words.split_once("Error: ").map_or("", |(_, error)| error)
}

impl Administrator<'_> {
    pub(super) async fn read_plan(&mut self) -> Result<Outcome> {
        let mut run = self.run(&self.cutover_words(&["--dry-run"])?)?;
        let status = run.wait().await?;
        let words = run.words();
        drop(run);
        ensure!(!words.contains(FENCED), "the plan has raised a fence");

        if status.success() {
            let passed_over = self.obstacle_to_refuse(true);
            ensure!(passed_over.is_none(), "the plan allows {passed_over:?}");
            self.heed_advice_on_log(&words);
            return Ok(Outcome::Approved);
        }

        let error = error_in(&words);
        let named = self.named_obstacles(error);
        ensure!(!named.is_empty(), "the plan refuses without need: {error}");
        self.remove(&named)?;
        Ok(Outcome::Refused)
    }

    pub(super) async fn cut_over(&mut self) -> Result<Outcome> {
        let term = self.source.wait_for_quorum().await?.raft_term;
        let was_fenced = self.source.is_fenced().await?;
        let fenced_requests = self.writers.fenced_requests();

        let awaits_stop = self.script.awaits_stop;
        let flags: &[&str] = if awaits_stop { &["--await-stop"] } else { &[] };
        let run = self.run(&self.cutover_words(flags)?)?;
        let Attended {
            status,
            words,
            was_disturbed,
        } = self.attend(run).await?;
        let error = error_in(&words);

        // An earlier cut-over was killed after its decision. The advice must be safe to follow.
        let was_decided = error.contains(STOP_AND_START) || error.contains(DECIDED_ALREADY);
        if status.success() || was_decided {
            let passed_over = self.obstacle_to_refuse(awaits_stop);
            ensure!(passed_over.is_none(), "the cut-over allows {passed_over:?}");
            if !self.source.is_stopped() {
                // A source of one member is silent while that member restarts.
                let may_run = !awaits_stop || was_decided || was_disturbed;
                ensure!(may_run, "the cut-over has not awaited the stop");
                self.let_clients_try_the_fence().await?;
                self.source.stop();
            }
            self.heed_advice_on_log(&words);
            return Ok(Outcome::Decided);
        }

        let clients_met_fence = !was_fenced && self.writers.fenced_requests() > fenced_requests;
        let has_paused = words.contains(FENCED) || clients_met_fence;
        let named = self.named_obstacles(error);
        if !has_paused && !named.is_empty() {
            self.remove(&named)?;
            return Ok(Outcome::Refused);
        }

        // The manual says to start a source that has stopped, and to repeat the cut-over.
        let was_stopped = self.source.is_stopped();
        self.source.start().await?;
        let term_now = self.source.wait_for_quorum().await?.raft_term;
        let had_election = !was_stopped && term_now != term;
        let has_weak_fence = self.site.installation.release == "3.5"
            && self.is_source_nearly_full()
            && words.contains(STOP_NOW);
        ensure!(
            was_disturbed || had_election || has_weak_fence,
            "the cut-over has failed without need ({status}): {error}"
        );

        if error.contains(WITHDRAWN) {
            let is_fenced = self.source.is_fenced().await?;
            ensure!(!is_fenced, "the fence is not lifted: {error}");
        }
        Ok(Outcome::Failed)
    }

    /// Watches the cut-over to its end. Interrupts it as the story says, and stops the source when
    /// the command asks for that.
    async fn attend(&mut self, mut run: Run<'_>) -> Result<Attended> {
        let began = wait::now();
        let must_refuse = self.obstacle_to_refuse(self.script.awaits_stop);
        let mut was_disturbed = false;
        let mut have_clients_tried = false;

        let mut retry = Retry::new("the cut-over ends", 2 * PATIENCE).without_backoff();
        loop {
            let status = run.process.try_wait()?;
            let words = run.words();
            let reached = self.stage_of(&words);
            ensure!(
                reached == Stage::Preparing || must_refuse.is_none(),
                "the cut-over has paused the writes despite {must_refuse:?}"
            );
            if let Some(status) = status {
                return Ok(Attended {
                    status,
                    words,
                    was_disturbed,
                });
            }

            // The interruption is kept for a cut-over that can get past its refusals.
            if let Some(Interruption::Cutover { stage, after, by }) = self.script.interruption
                && must_refuse.is_none()
                && (reached > stage || reached == stage && began.elapsed() >= after)
            {
                self.script.interruption = None;
                was_disturbed = true;
                self.disturb(&mut run, by).await?;
            } else if reached == Stage::AskingForStop && !have_clients_tried {
                have_clients_tried = true;
                self.let_clients_try_the_fence().await?;
            } else if reached == Stage::AskingForStop {
                self.source.stop();
            } else {
                retry.sleep().await?;
            }
        }
    }

    fn stage_of(&self, words: &str) -> Stage {
        if self.source.is_stopped() {
            Stage::SourceStopped
        } else if words.contains(STOP_NOW) {
            Stage::AskingForStop
        } else if words.contains(FENCED) {
            Stage::Fenced
        } else {
            Stage::Preparing
        }
    }

    /// Repeats a decided cut-over, although the source has accepted writes since.
    pub(super) async fn repeat_stale_cutover(&self) -> Result<()> {
        let mut run = self.run(&self.cutover_words(&["--await-stop"])?)?;
        let status = run.wait().await?;
        let words = run.words();
        ensure!(
            !status.success() && !words.contains(STOP_AND_START),
            "a copy that the source has moved past is recommended: {words}"
        );
        Ok(())
    }

    fn cutover_words(&self, flags: &[&str]) -> Result<Vec<String>> {
        let mut words = match self.script.direction {
            Direction::In => self.words_for_member("cutover"),
            Direction::Back => [self.words_for_member("back"), vec!["--cutover".into()]].concat(),
        };
        words.extend(self.source_flags());
        words.extend(self.rehearsal_flags()?);
        if !self.stopped.is_empty() {
            words.push(format!("--stopped={}", self.stopped.join(",")));
        }
        words.extend(flags.iter().map(|&flag| flag.to_owned()));
        Ok(words)
    }

    /// An obstacle that the command must refuse. Only the plan asks where each member is.
    fn obstacle_to_refuse(&self, checks_plan: bool) -> Option<Obstacle> {
        let must_be_refused = |obstacle: &Obstacle| match obstacle {
            Obstacle::Mistake(_) | Obstacle::OldLog => true,
            Obstacle::UnseenLearner => checks_plan,
            Obstacle::UnwatchedFence => false,
        };
        self.obstacles.iter().copied().find(must_be_refused)
    }

    /// The obstacles that a person would recognise in this error.
    fn named_obstacles(&self, error: &str) -> Vec<Obstacle> {
        let (setting, value) = self.refused_setting();
        let is_named = |obstacle: &Obstacle| match obstacle {
            Obstacle::Mistake(Mistake::RefusedSetting) => {
                error.contains(setting) || error.contains(value)
            }
            Obstacle::Mistake(Mistake::UnreadableKey) => error.contains("unreadable.key"),
            Obstacle::Mistake(Mistake::CertificateWithoutName) => error.contains(CLIENTS_NAME),
            Obstacle::Mistake(Mistake::OtherDataFolder) => error.contains("elsewhere"),
            Obstacle::Mistake(Mistake::EtcdsLogFolder) | Obstacle::OldLog => {
                error.contains("m1-etcd-log")
            }
            Obstacle::UnseenLearner => error.contains(LEARNER_NAME),
            Obstacle::UnwatchedFence => error.contains("--await-stop"),
        };
        self.obstacles.iter().copied().filter(is_named).collect()
    }

    fn remove(&mut self, obstacles: &[Obstacle]) -> Result<()> {
        for obstacle in obstacles {
            self.site.diary.note(&format!("removing {obstacle:?}"));
            self.obstacles.retain(|other| other != obstacle);
            match obstacle {
                Obstacle::Mistake(_) => self.script.mistake = None,
                Obstacle::UnseenLearner => {
                    self.source.retire(LEARNER_NAME);
                    self.stopped.push(LEARNER_NAME);
                }
                Obstacle::OldLog => self.move_log_aside()?,
                Obstacle::UnwatchedFence => self.script.awaits_stop = true,
            }
        }
        Ok(())
    }

    fn move_log_aside(&self) -> Result<()> {
        let settings = self.first_settings();
        let Some(folder) = settings.get("wal-dir") else {
            bail!("the server has no log folder");
        };
        let aside = tempfile::tempdir_in(self.site.path(""))?.keep();
        fs::rename(folder, aside.join("log")).context("move the old log aside")
    }

    /// A way back that does not know etcd's settings must say what to do about `--wal-dir`.
    fn heed_advice_on_log(&mut self, words: &str) {
        self.drops_log_folder |= self.script.direction == Direction::Back
            && self.script.rehearsal == Rehearsal::Nothing
            && words.contains("--wal-dir");
    }
}
