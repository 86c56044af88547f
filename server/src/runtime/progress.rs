//! Shows how far a long command has got: a bar on a terminal, and plain lines elsewhere.
//!
//! Promises: only stderr is written, and short work shows nothing. The bar is erased when the work
//! ends. Work that is stuck is still reported, because a thread of its own draws.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use indicatif::{
    DecimalBytes, HumanCount, HumanDuration, ProgressBar, ProgressDrawTarget, ProgressFinish,
    ProgressStyle,
};

const BAR_EVERY: Duration = Duration::from_millis(200);
const LINE_EVERY: Duration = Duration::from_secs(5);
const TEMPLATE: &str = "{prefix} [{wide_bar}] {msg}";

/// One step of a command. It is shown until it is dropped.
#[derive(Debug)]
pub(crate) struct Progress {
    work: Arc<Work>,
    /// Closing the channel ends the thread. None if no thread could be started.
    display: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

#[derive(Debug)]
struct Work {
    what: String,
    /// None for bytes.
    unit: Option<&'static str>,
    done: AtomicU64,
    /// 0 while it is unknown.
    total: AtomicU64,
}

impl Progress {
    /// `what` names the step, as in "restoring".
    pub(crate) fn bytes(what: impl Into<String>, total: Option<u64>) -> Self {
        Self::start(what.into(), None, total)
    }

    /// `unit` is a plural, as in "revisions".
    pub(crate) fn items(what: impl Into<String>, unit: &'static str, total: Option<u64>) -> Self {
        Self::start(what.into(), Some(unit), total)
    }

    fn start(what: String, unit: Option<&'static str>, total: Option<u64>) -> Self {
        let work = Arc::new(Work {
            what,
            unit,
            done: AtomicU64::new(0),
            total: AtomicU64::new(total.unwrap_or(0)),
        });
        let (running, ended) = mpsc::channel();
        let shown = Arc::clone(&work);
        let builder = thread::Builder::new().name("progress".to_owned());
        let thread = builder.spawn(move || show(&shown, &ended));
        let display = thread.ok().map(|thread| (running, thread));
        Self { work, display }
    }

    /// Cheap enough to be called for every record.
    pub(crate) fn advance(&self, amount: u64) {
        self.work.done.fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn set_total(&self, total: u64) {
        self.work.total.store(total, Ordering::Relaxed);
    }
}

impl Drop for Progress {
    /// Waits until the bar is erased, so that the command's next output starts on a clean line.
    fn drop(&mut self) {
        if let Some((running, thread)) = self.display.take() {
            drop(running);
            let _ = thread.join();
        }
    }
}

fn show(work: &Work, ended: &mpsc::Receiver<()>) {
    let style = ProgressStyle::with_template(TEMPLATE).expect("the template is valid");
    // Without a terminal the bar is hidden, and only estimates the rate.
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr())
        .with_style(style.progress_chars("=> "))
        .with_prefix(work.what.clone())
        .with_finish(ProgressFinish::AndClear);
    let period = if bar.is_hidden() {
        LINE_EVERY
    } else {
        BAR_EVERY
    };
    while ended.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
        let done = work.done.load(Ordering::Relaxed);
        let total = work.total.load(Ordering::Relaxed);
        if total > 0 {
            bar.set_length(total);
        }
        bar.set_position(done);
        let figures = figures(work.unit, done, total, bar.per_sec());
        if bar.is_hidden() {
            // A failure to write to stderr has nowhere to be reported.
            let _ = writeln!(io::stderr(), "{}: {figures}", work.what);
        } else {
            bar.set_message(figures);
        }
    }
}

/// The amount, the rate and the remaining time, as far as they are known.
fn figures(unit: Option<&str>, done: u64, total: u64, per_second: f64) -> String {
    let number = |amount| match unit {
        Some(_) => HumanCount(amount).to_string(),
        None => DecimalBytes(amount).to_string(),
    };
    let mut text = number(done);
    // A total may be an estimate.
    let left = total.checked_sub(done).filter(|_| total > 0);
    if left.is_some() {
        text += &format!(" of {}", number(total));
    }
    if let Some(unit) = unit {
        text += &format!(" {unit}");
    }
    if per_second >= 1.0 {
        text += &format!(", {}/s", number(per_second as u64));
        if let Some(left @ 1..) = left {
            let time = Duration::from_secs((left as f64 / per_second).ceil() as u64);
            text += &format!(", {:#} left", HumanDuration(time));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_name_only_what_is_known() {
        for (unit, done, total, per_second, text) in [
            (
                None,
                20_000_000,
                80_000_000,
                2e6,
                "20.00 MB of 80.00 MB, 2.00 MB/s, 30s left",
            ),
            (
                Some("keys"),
                1500,
                61_500,
                100.0,
                "1,500 of 61,500 keys, 100/s, 10m left",
            ),
            (Some("keys"), 7, 0, 3.5, "7 keys, 3/s"),
            (None, 0, 0, 0.0, "0 B"),
            (None, 0, 500, f64::NAN, "0 B of 500 B"),
            (None, 500, 500, 9.0, "500 B of 500 B, 9 B/s"),
            (None, 600, 500, 9.0, "600 B, 9 B/s"),
        ] {
            assert_eq!(figures(unit, done, total, per_second), text);
        }
    }
}
