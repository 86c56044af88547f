//! Moves the store of kubeadm's control-plane machines from etcd to Ballast, or back.
//!
//!     the first machine   mirror --> lead, fence, compare --> decide --> wait --> switch
//!     each other          say that it is ready --> see the decision --> stop --> join
//!
//! The first machine is the one whose member's name sorts first. Its decision is on its disk before
//! a second alarm tells the others. It stops its own member last, so that member has every write.
//!
//! Promises: a command that is run again goes on where it was, and only forward once the move is
//! decided. The old data stays in the data directory until `finish`.

mod api;
mod first;
mod joiner;
mod machine;
mod manifest;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_storage::wal::foreign;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::import::adopt;
use super::mirror::Monitor;
use super::mirror::survey::Survey;
use crate::runtime::signals;
use crate::tools::offline::staging;
pub(crate) use first::cut_over;
use machine::{Machine, STANDBY, STATE, WAY_BACK_POD};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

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

    /// The name under which its folder `member` is kept after a move.
    fn kept(self) -> &'static str {
        match self {
            Self::Ballast => "member.ballast",
            Self::Etcd => adopt::ORIGINAL,
        }
    }
}

/// Checks this machine, and plays its part until that is done or `move cutover` takes over.
pub(crate) async fn prepare(to: Store, image: Option<String>, monitor: &Monitor) -> Result<String> {
    signals::survive_hangup()?;
    let stop = signals::stop_signal()?;
    let work = async {
        let mut machine = match Machine::load()? {
            Some(done) if done.record.is_done && done.record.to == to => {
                return Ok(format!("this machine runs {} already\n", to.name()));
            }
            Some(earlier) if !earlier.record.is_done && earlier.is_under_way().await? => {
                let command = earlier.record.to.command();
                ensure!(
                    earlier.record.to == to,
                    "a move is under way: run {command} again"
                );
                earlier
            }
            earlier => Machine::plan(to, image, earlier).await?,
        };
        if machine.is_first() {
            first::mirror(&machine, monitor).await
        } else {
            joiner::run(&mut machine, monitor).await
        }
    };
    tokio::select! {
        done = Box::pin(work) => done,
        () = stop => Err(anyhow::anyhow!("interrupted: run the command again to go on")),
    }
}

/// Deletes what a move has kept, once it is complete or was given up before its cut-over.
pub(crate) async fn finish() -> Result<String> {
    let Some(machine) = Machine::load()? else {
        return Ok("no move has left anything on this machine\n".to_owned());
    };
    let (record, endpoints) = (&machine.record, machine.endpoints([machine.own()])?);
    ensure!(
        record.is_done || !machine.is_under_way().await?,
        "the move to {} is not complete on this machine, so nothing was deleted",
        record.to.name()
    );
    let survey = Survey::take(&endpoints).await;
    let serves = survey
        .quorum(|id| !record.is_done || id != record.cluster_id)
        .await;
    serves.context("this machine's member does not serve, so nothing was deleted")?;
    let _lock = first::lock()?;
    staging::remove(&machine.work_dir())?;
    staging::remove(Path::new(WAY_BACK_POD))?;
    let mut removed = String::new();
    for entry in std::fs::read_dir(&record.data_dir)? {
        let entry = entry?;
        let is_kept = |store: &Store| {
            entry
                .file_name()
                .to_string_lossy()
                .starts_with(store.kept())
        };
        if [Store::Etcd, Store::Ballast].iter().any(is_kept) {
            staging::remove(&entry.path())?;
            removed += &format!("deleted {}\n", entry.path().display());
        }
    }
    // The pod of the way back holds this lock until the kubelet has stopped it.
    if let Ok(standby) = std::fs::File::open(STANDBY) {
        while standby.try_lock().is_err() {
            sleep(POLL_INTERVAL).await;
        }
        for entry in std::fs::read_dir(STANDBY)? {
            staging::remove(&entry?.path())?;
        }
    }
    staging::remove(Path::new(STATE))?;
    Ok(removed + "the move is finished on this machine\n")
}

/// Repeats an attempt until it succeeds, and prints each new reason why it has not.
async fn persist<T>(what: &str, monitor: &Monitor, attempt: impl AsyncFn() -> Result<T>) -> T {
    const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
    let mut last = String::new();
    loop {
        let why = match tokio::time::timeout(ATTEMPT_TIMEOUT, attempt()).await {
            Ok(Ok(done)) => return done,
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => "no answer".to_owned(),
        };
        if why != last {
            monitor.say(&format!("waiting to {what}: {why}"));
            last = why;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
