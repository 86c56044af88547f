//! Sends each line of the server's log to the outputs of `--log-outputs`.
//!
//! Promises: each output has a queue of its own, so one that stalls holds up neither the member nor
//! the other outputs. A line that an output cannot take is lost, and counted.
//!
//! etcd: setupLogging in server/embed/config_logging.go, which writes in the caller.

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::LazyLock;

use parking_lot::Mutex;
use prometheus::IntCounter;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use super::file::{LogFile, Rotation};
use super::journal::{self, Journal};
use super::queue::{Line, Output, Queue};
use super::stdio;

/// The server's log leaves its permissions to the umask.
const LOG_MODE: u32 = 0o666;
/// Several thousand lines.
const QUEUE_BYTES_MAX: usize = 2 << 20;

/// `metrics` registers it, because this layer is below that one.
pub(crate) static DROPPED_LINES: LazyLock<IntCounter> = LazyLock::new(|| {
    let help = "Log lines that an output of --log-outputs did not take.";
    IntCounter::new("ballast_log_dropped_lines_total", help).expect("the name is a constant")
});

/// One item of `--log-outputs`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Stderr,
    Stdout,
    Journal,
    File(PathBuf),
}

/// The open log outputs.
#[derive(Debug)]
pub(crate) struct Outputs {
    queues: Vec<Queue>,
    are_terminals: bool,
}

#[derive(Debug)]
enum Sink {
    Stderr,
    Stdout,
    Journal(Journal),
    File(PathBuf, Mutex<LogFile>),
}

impl Outputs {
    /// Files are opened for appending.
    pub(crate) fn open(targets: &[Target], rotation: Option<Rotation>) -> io::Result<Self> {
        let start = |target| Queue::start(Sink::open(target, rotation)?, QUEUE_BYTES_MAX);
        let is_terminal = |target: &Target| match target {
            Target::Stderr => io::stderr().is_terminal(),
            Target::Stdout => io::stdout().is_terminal(),
            Target::Journal | Target::File(_) => false,
        };
        Ok(Self {
            queues: targets.iter().map(start).collect::<io::Result<_>>()?,
            are_terminals: targets.iter().all(is_terminal),
        })
    }

    /// True when every output is a terminal, so that colour codes reach no file or pipe.
    pub(super) fn are_terminals(&self) -> bool {
        self.are_terminals
    }
}

impl Sink {
    fn open(target: &Target, rotation: Option<Rotation>) -> io::Result<Self> {
        Ok(match target {
            Target::Stderr => Self::Stderr,
            Target::Stdout => Self::Stdout,
            Target::Journal => Self::Journal(Journal::open(journal::SOCKET.as_ref())?),
            Target::File(path) => {
                let file = LogFile::open(path, rotation, LOG_MODE)?;
                Self::File(path.clone(), Mutex::new(file))
            }
        })
    }
}

impl Output for Sink {
    fn write(&self, line: &Line) -> io::Result<()> {
        match self {
            Self::Stderr => stdio::write_all(io::stderr().lock(), &line.text),
            Self::Stdout => stdio::write_all(io::stdout().lock(), &line.text),
            Self::Journal(journal) => journal
                .send(line.level, &line.text)
                .or_else(|_| stdio::write_all(io::stderr().lock(), &line.text)),
            Self::File(_, file) => file.lock().write(&line.text),
        }
    }

    fn lose(&self, _: &Line, _: &io::Error) {
        DROPPED_LINES.inc();
    }

    fn report_losses(&self, count: u64) {
        let output = match self {
            Self::Stderr => "stderr".into(),
            Self::Stdout => "stdout".into(),
            Self::Journal(_) => "systemd/journal".into(),
            Self::File(path, _) => path.to_string_lossy(),
        };
        // It is an error, so that no `--log-level` hides it.
        tracing::error!(%output, count, "dropped log lines that the output did not take");
    }
}

/// Queues lines of one level for all outputs.
#[derive(Debug)]
pub(crate) struct Lines<'a> {
    queues: &'a [Queue],
    level: Level,
}

impl<'a> MakeWriter<'a> for Outputs {
    type Writer = Lines<'a>;

    fn make_writer(&'a self) -> Lines<'a> {
        Lines {
            queues: &self.queues,
            level: Level::INFO,
        }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Lines<'a> {
        Lines {
            queues: &self.queues,
            level: *metadata.level(),
        }
    }
}

impl Write for Lines<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        for queue in self.queues {
            queue.push(Line::new(self.level, line));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use super::*;

    #[test]
    fn every_output_gets_every_line() {
        let dir = tempfile::tempdir().unwrap();
        let (a, b) = (dir.path().join("a.log"), dir.path().join("b"));
        fs::write(&a, "before\n").unwrap();
        let targets = [Target::File(a.clone()), Target::File(b.clone())];
        let outputs = Outputs::open(&targets, None).unwrap();

        outputs.make_writer().write_all(b"line\n").unwrap();
        for queue in &outputs.queues {
            queue.flush(Duration::from_mins(1));
        }
        assert_eq!(fs::read_to_string(a).unwrap(), "before\nline\n");
        assert_eq!(fs::read_to_string(b).unwrap(), "line\n");
    }
}
