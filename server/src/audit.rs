//! Writes the audit log: a JSON line for each maintenance action, auth change and denied request.
//!
//! Promises: an action is written when its call ends, also if the client disconnects. Denials are
//! rate-limited, and the next line counts those left out. No line holds a value or a secret. A line
//! that cannot be written goes to the server's log instead.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ballast_text::escape_controls;
use parking_lot::Mutex;
use serde::Serialize;
use tonic::Status;

use crate::caller::Caller;
use crate::clock;
use crate::logging::output::LogFile;
use crate::logging::{Limit, Rotation};
use crate::threads::may_block;

const DENIALS_PER_SECOND_MAX: u32 = 10;
/// Text that a client chooses is cut at this length.
const TEXT_BYTES_MAX: usize = 1024;
/// The lines name keys and users.
const FILE_MODE: u32 = 0o600;

#[derive(Debug)]
pub struct AuditLog {
    /// `None` for standard output.
    file: Option<Mutex<LogFile>>,
    denials: Limit<DENIALS_PER_SECOND_MAX>,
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
        let file = if path == "stdout" {
            None
        } else if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
            // Rotation would rename it.
            return Err(io::Error::other(
                "not a regular file; give a file, or `stdout`",
            ));
        } else {
            Some(Mutex::new(LogFile::open(path, Some(rotation), FILE_MODE)?))
        };
        Ok(Self {
            file,
            denials: Limit::new(),
        })
    }

    /// `event` is called only if the line is written.
    pub fn denied(&self, refusal: &Status, event: impl FnOnce() -> Event) {
        if let Some(suppressed) = self.denials.pass(clock::now()) {
            self.write(Kind::Denied { suppressed }, &event(), refusal);
        }
    }

    fn write(&self, kind: Kind, event: &Event, outcome: &Status) {
        let now = jiff::Timestamp::try_from(clock::wall()).unwrap_or_default();
        let line = Line {
            ts: format!("{now:.6}"),
            kind,
            event,
            code: format!("{:?}", outcome.code()),
            error: cut(outcome.message()),
        };
        let line = serde_json::to_string(&line).expect("its keys are strings");
        let line = escape_controls(line) + "\n";
        let written = may_block(|| match &self.file {
            Some(file) => file.lock().write(line.as_bytes()),
            None => io::stdout().write_all(line.as_bytes()),
        });
        if let Err(error) = written {
            tracing::error!(%error, line = line.trim_end(), "failed to write to the audit log");
        }
    }
}

fn cut(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }
    format!("{}...", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)])
}
