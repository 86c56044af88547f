//! Formats and filters logs as etcd does: JSON lines with level, ts, caller, msg and fields.
//!
//! Not here: where the lines go (`logging/output.rs`).
//!
//! etcd: client/pkg/logutil.

pub(crate) mod file;
mod journal;
pub(crate) mod output;
pub(crate) mod queue;
mod repeats;
pub(crate) mod stdio;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;
use std::io::IsTerminal as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use ballast_text::escape_controls;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{Layer, Registry, reload};

use crate::runtime::{clock, program};
pub(crate) use file::Rotation;
pub(crate) use output::{Outputs, Target};
pub(crate) use queue::flush;
pub(crate) use repeats::{Limit, Repeats};

/// `--log-format`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    #[default]
    Json,
    Console,
    /// Sentences for a person. A terminal gets them unless the flag is set.
    Plain,
}

impl LogFormat {
    /// Whatever starts this program under the name `etcd` expects JSON, also on a terminal.
    pub(crate) fn unless_set(is_terminal: bool) -> Self {
        if is_terminal && program::name() != "etcd" {
            Self::Plain
        } else {
            Self::Json
        }
    }
}

/// The current level, as an index into [`LEVELS`].
static LEVEL: AtomicU8 = AtomicU8::new(0);
/// Changes the filter of the running subscriber.
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();
/// Set by [`silence_openraft`].
static OPENRAFT_SILENCED: AtomicBool = AtomicBool::new(false);

/// From least to most verbose.
const LEVELS: [(&str, LevelFilter); 4] = [
    ("error", LevelFilter::ERROR),
    ("warn", LevelFilter::WARN),
    ("info", LevelFilter::INFO),
    ("debug", LevelFilter::DEBUG),
];

/// Parses a `--log-level`. The levels above "error" are treated as "error".
pub(crate) fn level_of(name: &str) -> Option<LevelFilter> {
    if matches!(name, "dpanic" | "panic" | "fatal") {
        return Some(LevelFilter::ERROR);
    }
    let found = LEVELS.iter().find(|(known, _)| *known == name);
    found.map(|(_, level)| *level)
}

pub(crate) fn level_name(level: LevelFilter) -> &'static str {
    let found = LEVELS.iter().find(|(_, known)| *known == level);
    found.map_or("error", |(name, _)| name)
}

/// The current log level.
pub(crate) fn level() -> LevelFilter {
    LEVELS[usize::from(LEVEL.load(Ordering::Relaxed))].1
}

/// Changes the log level at run time.
pub(crate) fn set_level(level: LevelFilter) {
    let at = LEVELS.iter().position(|(_, known)| *known == level);
    LEVEL.store(at.unwrap_or_default() as u8, Ordering::Relaxed);
    reload_filter();
}

/// Call this before stopping openraft, which logs an error for every call that the shutdown
/// interrupts. A real failure is still reported by the result of the shutdown.
pub(crate) fn silence_openraft() {
    OPENRAFT_SILENCED.store(true, Ordering::Relaxed);
    reload_filter();
}

fn reload_filter() {
    if let Some(handle) = FILTER.get()
        && let Err(error) =
            handle.reload(filter(level(), OPENRAFT_SILENCED.load(Ordering::Relaxed)))
    {
        tracing::warn!(error = %error, "failed to change the log level");
    }
}

fn filter(level: LevelFilter, silenced: bool) -> Targets {
    // openraft logs internals at `info`, and every attempt to reach a stopped peer at `warn`.
    let openraft = if level >= LevelFilter::DEBUG {
        level
    } else if silenced {
        LevelFilter::OFF
    } else {
        LevelFilter::ERROR
    };
    Targets::new()
        .with_default(level)
        .with_target("openraft", openraft)
}

fn json(value: impl Into<Value>) -> String {
    escape_controls(value.into().to_string())
}

/// Logs to stderr with the default level and format, for commands that have no log flags. A command
/// writes each line itself, in order with what else it prints.
pub(crate) fn start_default() {
    install(LevelFilter::INFO, EtcdFormat::of_tool(), std::io::stderr);
}

/// Like [`start_default`], for commands that show their progress in another way.
pub(crate) fn start_quiet() {
    install(LevelFilter::WARN, EtcdFormat::of_tool(), std::io::stderr);
}

/// Starts the server's log, whose lines are queued. Call [`flush`] before the process ends.
pub(crate) fn start(level: LevelFilter, format: Option<LogFormat>, outputs: Outputs) {
    let format = format.unwrap_or_else(|| LogFormat::unless_set(outputs.are_terminals()));
    let colour = format == LogFormat::Console && outputs.are_terminals();
    install(level, EtcdFormat { format, colour }, outputs);

    // The standard hook writes to stderr, where the thread might wait for ever with its locks held.
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let is_captured = backtrace.status() == BacktraceStatus::Captured;
        tracing::error!(
            thread = std::thread::current().name(),
            error = %panic,
            backtrace = is_captured.then(|| backtrace.to_string()),
            "a thread panicked"
        );
        // The process may abort next.
        queue::wait_until_written();
    }));
}

/// Installs the global logger. A second call has no effect.
fn install<W>(level: LevelFilter, format: EtcdFormat, writer: W)
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .event_format(format);
    let (filter, handle) = reload::Layer::new(filter(level, false));
    let subscriber = tracing_subscriber::registry().with(lines.with_filter(filter));
    // Only tests start twice in a process.
    if tracing::subscriber::set_global_default(subscriber).is_ok() {
        let _ = FILTER.set(handle);
        set_level(level);
    }
}

#[derive(Debug)]
struct EtcdFormat {
    format: LogFormat,
    colour: bool,
}

impl EtcdFormat {
    fn of_tool() -> Self {
        Self {
            format: LogFormat::unless_set(std::io::stderr().is_terminal()),
            colour: false,
        }
    }
}

impl<S, N> FormatEvent<S, N> for EtcdFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let mut fields = Fields::default();
        event.record(&mut fields);
        let level = match *metadata.level() {
            Level::ERROR => "error",
            Level::WARN => "warn",
            Level::INFO => "info",
            Level::DEBUG | Level::TRACE => "debug",
        };
        let caller = caller(metadata.file(), metadata.line());
        let ts = timestamp();
        match self.format {
            LogFormat::Plain => writeln!(writer, "{}", fields.into_plain_line(level)),
            LogFormat::Console => {
                let (on, off) = if self.colour {
                    ("\x1b[1m", "\x1b[0m")
                } else {
                    ("", "")
                };
                write!(
                    writer,
                    "{ts}\t{on}{level}{off}\t{caller}\t{}",
                    escape_controls(fields.message)
                )?;
                if !fields.rest.is_empty() {
                    write!(writer, "\t{}", json(fields.rest))?;
                }
                writeln!(writer)
            }
            LogFormat::Json => {
                write!(
                    writer,
                    r#"{{"level":"{level}","ts":"{ts}","caller":{},"msg":{}"#,
                    json(caller),
                    json(fields.message)
                )?;
                for (name, value) in fields.rest {
                    write!(writer, ",{}:{}", json(name), json(value))?;
                }
                writeln!(writer, "}}")
            }
        }
    }
}

/// Folder, file and line, as etcd's logger shortens them.
fn caller(file: Option<&str>, line: Option<u32>) -> String {
    let file = file.unwrap_or("unknown");
    let mut parts = file.rsplit('/');
    let name = parts.next().unwrap_or(file);
    let folder = parts.next().unwrap_or("server");
    format!("{folder}/{name}:{}", line.unwrap_or(0))
}

/// Microseconds and a numeric zone, as etcd writes them; the zone is UTC.
fn timestamp() -> String {
    let now = jiff::Timestamp::try_from(clock::wall()).unwrap_or_default();
    format!("{}", now.strftime("%Y-%m-%dT%H:%M:%S%.6f+0000"))
}

/// An event's fields. Underscores in names become dashes, as in etcd's logs.
#[derive(Default)]
struct Fields {
    message: String,
    rest: Map<String, Value>,
}

impl Fields {
    /// As in `14:02:00Z info  opened the database  keys=7`.
    fn into_plain_line(self, level: &str) -> String {
        let now = jiff::Timestamp::try_from(clock::wall()).unwrap_or_default();
        let mut line = format!("{} {level:5} {}", now.strftime("%H:%M:%SZ"), self.message);
        for (name, value) in self.rest {
            line += &match value {
                Value::String(text) => format!("  {name}={text}"),
                other => format!("  {name}={other}"),
            };
        }
        escape_controls(line)
    }

    fn add(&mut self, field: &Field, value: Value) {
        if field.name() == "message" {
            self.message = match value {
                Value::String(text) => text,
                other => other.to_string(),
            };
        } else {
            self.rest.insert(field.name().replace('_', "-"), value);
        }
    }
}

impl Visit for Fields {
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value.into());
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value.into());
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value.into());
    }
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value.into());
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value.into());
    }
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}").into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_levels_are_etcds() {
        for (name, level) in LEVELS {
            assert_eq!(level_of(name), Some(level));
            assert_eq!(level_name(level), name);
        }
        assert_eq!(level_of("fatal"), Some(LevelFilter::ERROR));
        assert_eq!(level_of("loud"), None);
    }
}
