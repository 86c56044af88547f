//! Writes the audit log: a JSON line for each maintenance action, auth change and denied request.
//!
//! Promises: an action is written when its call ends, also if the client disconnects. Denials are
//! rate-limited, and the next line counts those left out. No line holds a value or a secret. No
//! call waits for the output. A line that the output does not take goes to the server's log,
//! and a later line counts those.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use ballast_text::escape_controls;
use parking_lot::Mutex;
use serde::Serialize;
use tonic::Status;
use tracing::Level;

use crate::runtime::clock;
use crate::runtime::logging::file::LogFile;
use crate::runtime::logging::queue::{self, Output, Queue};
use crate::runtime::logging::{Limit, Rotation, stdio};
use crate::telemetry::metrics;
use crate::transport::caller::Caller;

const DENIALS_PER_SECOND_MAX: u32 = 10;
/// Text that a client chooses is cut at this length.
const TEXT_BYTES_MAX: usize = 1024;
/// The lines name keys and users.
const FILE_MODE: u32 = 0o600;
/// A fraction of the queue of the server's log, which must take these lines at an exit.
const QUEUE_BYTES_MAX: usize = 512 << 10;
/// A write that takes this long is warned of.
const STALL_WARNING_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct AuditLog {
    queue: Queue,
    denials: Limit<DENIALS_PER_SECOND_MAX>,
    is_stalled: AtomicBool,
}

#[derive(Debug)]
enum Destination {
    Stdout,
    File(Mutex<LogFile>),
}

/// Who asked for what.
#[derive(Debug, Serialize)]
pub struct Event {
    method: String,
    request: String,
    user: String,
    common_name: String,
    remote: Option<SocketAddr>,
}

impl Event {
    pub fn new(caller: &Caller, user: &str, method: &str, request: &str) -> Self {
        Self {
            method: cut(method),
            request: cut(request),
            user: cut(user),
            common_name: cut(caller.common_name.as_deref().unwrap_or_default()),
            remote: caller.address,
        }
    }
}

#[derive(Serialize)]
struct Line<'a> {
    ts: String,
    #[serde(flatten)]
    kind: Kind,
    #[serde(flatten)]
    event: &'a Event,
    code: String,
    error: String,
}

#[derive(Serialize)]
#[serde(tag = "event", rename_all = "lowercase")]
enum Kind {
    Action { duration_seconds: f64 },
    Denied { suppressed: u64 },
}

/// An action in progress.
#[derive(Debug)]
pub(crate) struct Action {
    pub log: Arc<AuditLog>,
    pub event: Event,
}

impl Action {
    pub(crate) fn finish(&self, outcome: &Status, took: Duration) {
        let duration_seconds = took.as_secs_f64();
        self.log
            .write(Kind::Action { duration_seconds }, &self.event, outcome);
    }
}

/// An action that lasts as long as a stream of responses. It is written when this is dropped.
#[derive(Debug)]
pub(crate) struct StreamedAction {
    action: Action,
    began: Instant,
    outcome: Status,
}

impl StreamedAction {
    pub(crate) fn begin(action: Action) -> Self {
        Self {
            action,
            began: clock::now(),
            outcome: Status::cancelled(""),
        }
    }

    /// Without this call, the line says that the stream was cancelled.
    pub(crate) fn complete(mut self) {
        self.outcome = Status::ok("");
    }
}

impl Drop for StreamedAction {
    fn drop(&mut self) {
        let took = clock::now() - self.began;
        self.action.finish(&self.outcome, took);
    }
}

impl AuditLog {
    /// Opens a file for appending, or standard output for `stdout`.
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        let destination = if path == "stdout" {
            Destination::Stdout
        } else if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
            // Rotation would rename it.
            return Err(io::Error::other(
                "not a regular file; give a file, or `stdout`",
            ));
        } else {
            Destination::File(Mutex::new(LogFile::open(path, Some(rotation), FILE_MODE)?))
        };
        Ok(Self {
            queue: Queue::start(destination, QUEUE_BYTES_MAX)?,
            denials: Limit::new(),
            is_stalled: AtomicBool::new(false),
        })
    }

    /// Warns once for each stall of the output, because a kill would now lose the queued lines.
    pub(crate) fn warn_if_stalled(&self) {
        let is_stalled = self.queue.stalled_for() >= STALL_WARNING_AFTER;
        if !self.is_stalled.swap(is_stalled, Relaxed) && is_stalled {
            tracing::error!("the audit log takes no lines; they wait in memory");
        }
    }

    /// `event` is called only if the line is written.
    pub fn denied(&self, refusal: &Status, event: impl FnOnce() -> Event) {
        if let Some(suppressed) = self.denials.pass(clock::now()) {
            self.write(Kind::Denied { suppressed }, &event(), refusal);
        }
    }

    fn write(&self, kind: Kind, event: &Event, outcome: &Status) {
        let line = Line {
            ts: timestamp(),
            kind,
            event,
            code: format!("{:?}", outcome.code()),
            error: cut(outcome.message()),
        };
        let line = serde_json::to_string(&line).expect("its keys are strings");
        let line = escape_controls(line) + "\n";
        self.queue
            .push(queue::Line::new(Level::INFO, line.as_bytes()));
    }
}

impl Output for Destination {
    fn write(&self, line: &queue::Line) -> io::Result<()> {
        match self {
            Self::Stdout => stdio::write_all(io::stdout().lock(), &line.text),
            Self::File(file) => file.lock().write(&line.text),
        }
    }

    fn lose(&self, line: &queue::Line, error: &io::Error) {
        metrics::AUDIT_LINES_DROPPED.inc();
        let line = String::from_utf8_lossy(line.text.trim_ascii_end());
        tracing::error!(%error, %line, "failed to write to the audit log");
    }

    fn report_losses(&self, count: u64) {
        let text = format!(
            r#"{{"ts":"{}","event":"dropped","count":{count}}}"#,
            timestamp()
        );
        let line = queue::Line::new(Level::INFO, (text + "\n").as_bytes());
        if let Err(error) = self.write(&line) {
            self.lose(&line, &error);
        }
    }
}

fn timestamp() -> String {
    let now = jiff::Timestamp::try_from(clock::wall()).unwrap_or_default();
    format!("{now:.6}")
}

fn cut(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }
    format!("{}...", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)])
}
