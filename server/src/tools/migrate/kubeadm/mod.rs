//! Moves the store of kubeadm's control-plane machines from etcd to Ballast, or back.
//!
//!     the first machine   rehearse --> mirror --> block writes, compare --> decide --> switch
//!     each other          rehearse --> say that it is ready --> see the decision --> stop --> join
//!
//! The first machine is the one whose member's name sorts first. Its decision is on its disk before
//! a second alarm tells the others. It stops its own member last, so that member has every write.
//!
//! Promises: a command that is run again goes on where it was, and only forward once the move is
//! decided. The old data stays in the data directory until `finish`.

mod api;
mod etcd_flags;
mod first;
mod joiner;
mod machine;
mod manifest;
mod old_log;
mod rehearse;
mod way_back_pod;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_storage::wal::foreign;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::import::adopt;
use super::mirror::Monitor;
use super::mirror::survey::Survey;
use crate::runtime::signals;
use crate::tools::offline::staging;
pub(crate) use first::cut_over;
use machine::{ETCD_FOLDER, Machine, STATE, WAY_BACK_POD};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The limit for each wait after the decision. In that time a learner gets a large store, behind
/// those of the other machines.
const PATIENCE: Duration = Duration::from_mins(20);

/// What `move prepare` or `move back` is asked to do.
pub(crate) struct Request {
    pub(crate) to: Store,
    /// The new member's image. Without one, the record of the last move names it.
    pub(crate) image: Option<String>,
    pub(crate) skips_rehearsal: bool,
}

/// One of the two programs between which a move goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Store {
    Ballast,
    Etcd,
}

impl Store {
    fn name(self) -> &'static str {
        match self {
            Self::Ballast => "Ballast",
            Self::Etcd => "etcd",
        }
    }

    fn other(self) -> Self {
        match self {
            Self::Ballast => Self::Etcd,
            Self::Etcd => Self::Ballast,
        }
    }

    /// The command that prepares a move to this store.
    fn command(self) -> &'static str {
        match self {
            Self::Ballast => "`ballast move prepare`",
            Self::Etcd => "`ballast move back`",
        }
    }

    /// Whether a folder such as `member` holds this store's data.
    fn owns(self, member: &Path) -> bool {
        match self {
            Self::Ballast => foreign::has_own_database(member),
            Self::Etcd => foreign::has_etcd_files(member),
        }
    }

    /// The name under which this store's folder `member` is kept after a move away from it.
    fn kept_name(self) -> &'static str {
        match self {
            Self::Ballast => "member.ballast",
            Self::Etcd => adopt::ORIGINAL,
        }
    }
}

/// Checks this machine, and plays its part until that is done or `move cutover` takes over.
pub(crate) async fn prepare(request: &Request, monitor: &Monitor) -> Result<String> {
    signals::survive_hangup()?;
    let stop = signals::stop_signal()?;
    tokio::select! {
        done = Box::pin(play_part(request, monitor)) => done,
        () = stop => Err(anyhow::anyhow!("interrupted: run the command again to go on")),
    }
}

/// Resumes the move that is under way on this machine, or else plans a new one.
async fn play_part(request: &Request, monitor: &Monitor) -> Result<String> {
    let to = request.to;
    let mut machine = match Machine::load()? {
        Some(earlier) if earlier.record.is_done && earlier.record.to == to => {
            return Ok(format!("this machine runs {} already\n", to.name()));
        }
        // Planning needs the old store and the API server, which may both be gone by now.
        Some(earlier) if !earlier.record.is_done && earlier.is_under_way().await? => {
            let command = earlier.record.to.command();
            ensure!(
                earlier.record.to == to,
                "a move is under way: run {command} again"
            );
            earlier
        }
        // Nothing is under way, so the record is made again from today's manifest and members.
        // A machine whose rehearsal fails keeps the record that it had.
        earlier => {
            let earlier = earlier.map(|machine| machine.record);
            let machine = Machine::plan(request, earlier.as_ref()).await?;
            rehearse::run(&machine, request.skips_rehearsal, monitor).await?;
            machine.save_plan(earlier.as_ref())?;
            machine
        }
    };

    if machine.is_first() {
        first::mirror(&machine, monitor).await
    } else {
        joiner::run(&mut machine, monitor).await
    }
}

/// Deletes what a move has kept, once it is complete or was given up before its cut-over.
pub(crate) async fn finish() -> Result<String> {
    let Some(machine) = Machine::load()? else {
        return Ok("no move has left anything on this machine\n".to_owned());
    };
    let record = &machine.record;
    let own_endpoint = machine.own_endpoint()?;
    ensure!(
        record.is_done || !machine.is_under_way().await?,
        "the move to {} is not complete on this machine, so nothing was deleted",
        record.to.name()
    );

    // The kept data may be the last good copy unless this machine's member serves. After a
    // complete move, an answer from the old store does not count.
    let survey = Survey::take(&own_endpoint).await;
    let is_current_store = |cluster_id| !record.is_done || cluster_id != record.cluster_id;
    let serving = survey.quorum(is_current_store).await;
    serving.context("this machine's member does not serve, so nothing was deleted")?;

    // A mirror that still runs holds the lock, and its copy must not be deleted under it.
    let _lock = first::lock()?;
    staging::remove(&machine.work_dir())?;
    staging::remove(Path::new(WAY_BACK_POD))?;
    rehearse::remove_leftovers(&machine)?;
    let deleted = delete_old_data(&record.data_dir)?;
    empty_etcd_folder().await?;

    // The record goes last, so that an interrupted command can be run again.
    staging::remove(Path::new(STATE))?;
    Ok(deleted + "the move is finished on this machine\n")
}

/// Deletes the folders that moves in either direction have kept, and returns a line for each.
fn delete_old_data(data_dir: &Path) -> Result<String> {
    let mut deleted = String::new();
    for entry in std::fs::read_dir(data_dir)? {
        let entry = entry?;
        let name = entry.file_name();
        // A kept folder has a number behind its name if that name was taken.
        let is_kept = [Store::Etcd, Store::Ballast]
            .iter()
            .any(|store| name.to_string_lossy().starts_with(store.kept_name()));
        if is_kept {
            staging::remove(&entry.path())?;
            deleted += &format!("deleted {}\n", entry.path().display());
        }
    }
    Ok(deleted)
}

/// Deletes what the pod of the way back has written. The folder itself stays, because the script
/// mounts it into this command's container.
async fn empty_etcd_folder() -> Result<()> {
    let Ok(etcd_folder) = std::fs::File::open(ETCD_FOLDER) else {
        return Ok(());
    };

    // The pod of the way back holds this lock until the kubelet has stopped it.
    let lock = async {
        while etcd_folder.try_lock().is_err() {
            sleep(POLL_INTERVAL).await;
        }
    };
    in_time("the kubelet has not stopped the pod of the way back", lock).await?;

    for entry in std::fs::read_dir(ETCD_FOLDER)? {
        staging::remove(&entry?.path())?;
    }
    Ok(())
}

/// Gives up a wait after the decision, and says that the move can be resumed. `problem` is what is
/// wrong if the wait does not end.
async fn in_time<T>(problem: &str, wait: impl Future<Output = T>) -> Result<T> {
    let minutes = PATIENCE.as_secs() / 60;
    timeout(PATIENCE, wait).await.ok().with_context(|| {
        format!("after {minutes} minutes, {problem}: see to that, and run this command again")
    })
}

/// Repeats an attempt until it succeeds, and prints each new reason why it has not. It serves the
/// steps after the decision, when the move can no longer be given up.
async fn persist<T>(
    what: &str,
    monitor: &Monitor,
    attempt: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
    let mut last_why = String::new();
    let attempts = async {
        loop {
            let why = match timeout(ATTEMPT_TIMEOUT, attempt()).await {
                Ok(Ok(done)) => return done,
                Ok(Err(error)) => format!("{error:#}"),
                Err(_) => "no answer".to_owned(),
            };
            if why != last_why {
                monitor.say(&format!("waiting to {what}: {why}"));
                last_why = why;
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    let done = in_time(&format!("this machine still waits to {what}"), attempts).await;
    done.context(last_why)
}
