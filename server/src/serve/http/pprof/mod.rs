//! Serves `/debug/pprof/` for `--enable-pprof`: a CPU profile and a summary of memory.
//!
//! Promises: nothing is sampled or allocated before the first request. One CPU profile runs at a
//! time, and it ends when its client disconnects.
//!
//! etcd: pkg/debugutil, which registers Go's net/http/pprof.

mod format;

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use http::{StatusCode, Uri};
use parking_lot::Mutex;
use pprof::{ProfilerGuard, ProfilerGuardBuilder, Report};

use super::{Http, Reply, reply, text};
use crate::config::memory::own_bytes;
use format::{Builder, Frame};

pub(crate) const PATH: &str = "/debug/pprof";

const SAMPLES_PER_SECOND: u16 = 100;
const SECONDS_DEFAULT: u64 = 30;
const SECONDS_MAX: u64 = 300;

const INDEX: &str = "\
/debug/pprof/profile?seconds=30   CPU profile, for `go tool pprof`
/debug/pprof/heap                 resident memory by use; as text with ?debug=1
";

/// The running sampler. It is global because its timer and signal handler are.
static SAMPLER: Mutex<Option<ProfilerGuard<'static>>> = Mutex::new(None);

/// Runs `exec` with no CPU profile running. The sampler's timer would survive an exec but its
/// handler would not, so the next signal would kill the process.
pub(crate) fn without_sampler<T>(exec: impl FnOnce() -> T) -> T {
    let mut sampler = SAMPLER.lock();
    *sampler = None;
    exec()
}

impl Http {
    /// Answers a request below [`PATH`]. `connection_bytes` is the memory that clients hold.
    pub async fn pprof(&self, uri: &Uri, connection_bytes: u64) -> Reply {
        let parameter = |wanted: &str| {
            url::form_urlencoded::parse(uri.query()?.as_bytes())
                .find_map(|(name, value)| (name == wanted).then_some(value))
        };
        let answered = match uri.path().strip_prefix(PATH) {
            Some("" | "/") => Ok(text(StatusCode::OK, INDEX.to_owned())),
            Some("/heap") => self.heap(
                connection_bytes,
                parameter("debug").is_some_and(|level| level != "0"),
            ),
            Some("/profile") => {
                match parameter("seconds").map_or(Ok(SECONDS_DEFAULT), |text| text.parse()) {
                    Ok(seconds @ 1..=SECONDS_MAX) => cpu(Duration::from_secs(seconds)).await,
                    _ => Ok(failure(
                        StatusCode::BAD_REQUEST,
                        &format!("seconds must be from 1 to {SECONDS_MAX}"),
                    )),
                }
            }
            _ => Ok(failure(StatusCode::NOT_FOUND, "Unknown profile")),
        };
        answered.unwrap_or_else(|error| {
            failure(StatusCode::INTERNAL_SERVER_ERROR, &format!("{error:#}"))
        })
    }

    /// Splits the kernel's count of resident memory by the member's own accounts. Allocations are
    /// not traced, because that would slow every request.
    fn heap(&self, connection_bytes: u64, as_text: bool) -> Result<Reply> {
        let bytes =
            |name| own_bytes(name).with_context(|| format!("/proc/self/status lacks {name}"));
        let mut parts = vec![
            ("value cache", self.context.store.value_cache_bytes()),
            ("large responses", self.context.budget.used_bytes()),
            ("client connections", connection_bytes),
        ];
        let accounted = parts.iter().map(|(_, bytes)| bytes).sum();
        parts.push((
            "index and other heap",
            bytes("RssAnon:")?.saturating_sub(accounted),
        ));
        parts.push(("program and mapped files", bytes("RssFile:")?));
        if as_text {
            parts.extend([
                ("resident", bytes("VmRSS:")?),
                ("peak resident", bytes("VmHWM:")?),
            ]);
            let mut page = String::new();
            for (name, bytes) in parts {
                page += &format!("{bytes:>14} bytes  {name}\n");
            }
            return Ok(text(StatusCode::OK, page));
        }
        let mut profile = Builder::new("inuse_space", "bytes", Duration::ZERO);
        for (name, bytes) in parts {
            let frame = Frame {
                function: name.to_owned(),
                ..Frame::default()
            };
            profile.add(std::iter::once(frame), bytes, None);
        }
        download(profile)
    }
}

async fn cpu(duration: Duration) -> Result<Reply> {
    // Dropping the sender, with the request, wakes the thread.
    let (_request, cancelled) = mpsc::channel();
    tokio::task::spawn_blocking(move || download(stacks(&sample(duration, &cancelled)?))).await?
}

fn sample(duration: Duration, cancelled: &Receiver<()>) -> Result<Report> {
    // Checked here, because the library would remember this failure until a restart.
    tempfile::tempfile()
        .context("CPU profiling needs a writable temporary directory; set TMPDIR")?;
    {
        let mut sampler = SAMPLER.lock();
        ensure!(sampler.is_none(), "cpu profiling already in use");
        // The unwinder must not interrupt itself. libc stays in, or system calls would be missing.
        let builder = ProfilerGuardBuilder::default().blocklist(&["libgcc", "vdso"]);
        *sampler = Some(builder.frequency(SAMPLES_PER_SECOND.into()).build()?);
    }
    let completed = cancelled.recv_timeout(duration) == Err(RecvTimeoutError::Timeout);
    let mut sampler = SAMPLER.lock();
    let finished = sampler
        .take()
        .filter(|_| completed)
        .context("the profile was interrupted")?;
    Ok(finished.report().build()?)
}

fn stacks(report: &Report) -> Builder {
    let nanos_per_sample = 1_000_000_000 / u64::from(SAMPLES_PER_SECOND);
    let mut profile = Builder::new("cpu", "nanoseconds", report.timing.duration);
    for (stack, count) in &report.data {
        let frames = stack.frames.iter().flatten().map(|symbol| Frame {
            function: symbol.name(),
            file: symbol.filename().into_owned(),
            line: symbol.lineno(),
        });
        // The innermost frames may be the sampler's own.
        let frames = frames.skip_while(|frame| frame.function.contains("backtrace::"));
        profile.add(
            frames,
            *count as u64 * nanos_per_sample,
            Some(&stack.thread_name),
        );
    }
    profile
}

fn download(profile: Builder) -> Result<Reply> {
    Ok(reply(
        StatusCode::OK,
        "application/octet-stream",
        profile.finish()?,
    ))
}

fn failure(status: StatusCode, why: &str) -> Reply {
    let mut reply = text(status, format!("{why}\n"));
    // Makes `go tool pprof` print the body.
    reply.headers_mut().insert("x-go-pprof", 1.into());
    reply
}
