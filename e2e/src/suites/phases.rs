//! Times the phases of a run: each build, each group's tools, each suite.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::wait;

/// Phases may overlap, so each is shown with its start.
pub(super) struct Phases {
    start: Instant,
    /// How long the run had lasted when this program started.
    earlier: Duration,
    finished: Mutex<Vec<Phase>>,
}

struct Phase {
    title: String,
    start: Duration,
    length: Duration,
    succeeded: bool,
}

impl Phases {
    /// `earlier` is the time that building this program took.
    pub(super) fn new(earlier: Option<Duration>) -> Self {
        let first = earlier.map(|length| Phase {
            title: "build: the harness".to_owned(),
            start: Duration::ZERO,
            length,
            succeeded: true,
        });
        Self {
            start: wait::now(),
            earlier: earlier.unwrap_or_default(),
            finished: Mutex::new(first.into_iter().collect()),
        }
    }

    fn elapsed(&self) -> Duration {
        self.earlier + self.start.elapsed()
    }

    pub(super) fn time<T, E>(
        &self,
        title: &str,
        work: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let start = self.elapsed();
        let result = work();
        self.finished.lock().expect("no holder panics").push(Phase {
            title: title.to_owned(),
            start,
            length: self.elapsed().saturating_sub(start),
            succeeded: result.is_ok(),
        });
        result
    }

    pub(super) fn table(&self) -> String {
        let mut phases = self.finished.lock().expect("no holder panics");
        phases.sort_by_key(|phase| phase.start);
        let mut text = String::from(" start  length  phase\n");
        for phase in phases.iter() {
            let (start, length) = (minutes(phase.start), minutes(phase.length));
            let mark = if phase.succeeded { "" } else { "  FAILED" };
            text += &format!("{start:>6}  {length:>6}  {}{mark}\n", phase.title);
        }
        text + &format!("{:>14}  in all", minutes(self.elapsed()))
    }
}

fn minutes(time: Duration) -> String {
    format!("{}:{:02}", time.as_secs() / 60, time.as_secs() % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_starts_with_the_build_of_the_harness_and_marks_a_failure() {
        let phases = Phases::new(Some(Duration::from_secs(3_600)));
        assert!(phases.time("diff_kv", || Err::<(), _>(())).is_err());
        let table = phases.table();
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(lines[1], "  0:00   60:00  build: the harness");
        assert!(lines[2].starts_with(" 60:") && lines[2].ends_with("  diff_kv  FAILED"));
        assert!(lines[3].ends_with("  in all"));
    }
}
