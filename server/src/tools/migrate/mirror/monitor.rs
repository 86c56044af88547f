//! Holds what a mirror tells about itself, at its port and on its terminal.

use ballast_text::mirror::{Phase, State};
use parking_lot::Mutex;

use super::Report;
use crate::transport::net::status_port::{Pages, Series};

/// The state that `--listen` serves. It is kept in memory only.
#[derive(Debug)]
pub(crate) struct Monitor {
    state: Mutex<State>,
    /// Prints a line for a person who waits.
    print: fn(&str),
}

impl Monitor {
    pub(crate) fn new(print: fn(&str)) -> Self {
        let state = Mutex::default();
        Self { state, print }
    }

    pub(crate) fn say(&self, line: &str) {
        (self.print)(&format!("{line}\n"));
    }

    pub(crate) fn is_shadowing(&self) -> bool {
        self.state.lock().phase == Phase::Shadowing
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
    }

    /// Shows a new phase, and forgets the problem.
    pub(super) fn enter(&self, phase: Phase) {
        self.update(|state| {
            state.phase = phase;
            state.problem = None;
        });
    }

    /// Shows a problem that may pass, and keeps the phase.
    pub(super) fn warn(&self, error: &anyhow::Error) {
        self.update(|state| state.problem = Some(format!("{error:#}")));
    }

    pub(super) fn fail(&self, why: String) {
        self.update(|state| {
            state.phase = Phase::Failed;
            state.problem = Some(why);
        });
    }

    /// Shows the report's figures, and keeps the phase and the problem.
    pub(super) fn show(&self, report: &Report) {
        let last_check = report.last_check.as_ref();
        self.update(|state| {
            state
                .source_cluster_id
                .clone_from(&report.source_cluster_id);
            state.current_time.clone_from(&report.current_time);
            state.revision = report.revision;
            state.bytes = report.bytes;
            state.checks = report.checks;
            state.mismatches = report.mismatches;
            state.last_check_time = last_check.map(|check| check.time.clone());
        });
    }
}

impl Pages for Monitor {
    const PREFIX: &str = "ballast_mirror";

    fn state_json(&self) -> String {
        serde_json::to_string(&*self.state.lock()).expect("the state is plain data")
    }

    /// A mirror is not healthy until its copy is complete, even if nothing has gone wrong.
    fn problem(&self) -> Option<String> {
        let state = self.state.lock();
        let copying = (state.phase == Phase::Copying).then(|| "copying the source".to_owned());
        state.problem.clone().or(copying)
    }

    fn probe(&self, path: &str) -> Option<bool> {
        (path == "/fenced").then(|| self.state.lock().phase == Phase::Fenced)
    }

    #[rustfmt::skip]
    fn series(&self) -> Vec<Series> {
        let flag = |is_set: bool| Some(f64::from(u8::from(is_set)));
        let time = |text: &Option<String>| {
            Some(text.as_ref()?.parse::<jiff::Timestamp>().ok()?.as_second() as f64)
        };

        // `problem` takes the lock too, so it must be called first.
        let is_healthy = self.problem().is_none();
        let state = self.state.lock();
        vec![
            ("healthy", flag(is_healthy), "Whether the copy follows its source without a problem."),
            ("fenced", flag(state.phase == Phase::Fenced), "Whether a cut-over waits for the source's stop."),
            ("revision", Some(state.revision as f64), "The last revision in the copy."),
            ("lag_revisions", Some(state.lag_revisions as f64), "Revisions of the source that the copy lacks."),
            ("current_timestamp_seconds", time(&state.current_time), "When the copy was last known to be current."),
            ("bytes", Some(state.bytes as f64), "What the copy counts against a quota."),
            ("checks_total", Some(state.checks as f64), "Comparisons of the copy with its source."),
            ("mismatches_total", Some(state.mismatches as f64), "Comparisons that found a difference."),
            ("last_check_timestamp_seconds", time(&state.last_check_time), "The time of the last comparison."),
            ("source_answers", flag(state.source_answers), "Whether the source answers after the switch."),
        ]
    }
}
