//! Groups tasks so that shutdown can wait for them, and runs blocking work off the runtime.

use std::io;
use std::time::Duration;

use ballast_storage::background::{self, Priority, Throttle};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Tasks that are cancelled and awaited together.
#[derive(Debug, Default)]
pub(crate) struct Group {
    pub stop: CancellationToken,
    pub tasks: TaskTracker,
}

impl Group {
    /// Runs a task that is dropped, wherever it waits, when the group is cancelled.
    pub(crate) fn run(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks
            .spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    /// Cancels all tasks. Returns false if some are still running after `timeout`.
    pub(crate) async fn end(self, timeout: Duration) -> bool {
        self.stop.cancel();
        self.tasks.close();
        let ended = tokio::time::timeout(timeout, self.tasks.wait()).await;
        ended.is_ok()
    }
}

/// A low-priority thread that runs jobs one at a time, and ends when this handle is dropped. In a
/// simulation jobs run inline, as with [`blocking`].
#[derive(Debug)]
pub(crate) struct BackgroundThread(Option<std::sync::mpsc::Sender<Job>>);

type Job = Box<dyn FnOnce(&mut Throttle) + Send>;

impl BackgroundThread {
    pub(crate) fn new(name: &str) -> io::Result<Self> {
        if is_simulated() {
            return Ok(Self(None));
        }
        let (jobs, all) = std::sync::mpsc::channel::<Job>();
        std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || {
                background::lower_priority(Priority::Low);
                let mut throttle = Throttle::for_current_thread();
                for job in all {
                    job(&mut throttle);
                }
            })?;
        Ok(Self(Some(jobs)))
    }

    /// Runs one job and returns its result. A long job should pause through its argument.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Throttle) -> T + Send + 'static,
    ) -> io::Result<T> {
        let Some(jobs) = &self.0 else {
            return Ok(work(&mut Throttle::default()));
        };
        let (answer, answered) = tokio::sync::oneshot::channel();
        let job = move |throttle: &mut Throttle| {
            // The caller may have been cancelled.
            let _ = answer.send(work(throttle));
        };
        let ended = || io::Error::other("the background thread has stopped");
        jobs.send(Box::new(job)).map_err(|_| ended())?;
        answered.await.map_err(|_| ended())
    }
}

fn is_simulated() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Runs blocking work on tokio's blocking pool. A single-threaded runtime means a simulation, where
/// the work runs inline: a real thread would make runs impossible to repeat.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if is_simulated() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)
}
