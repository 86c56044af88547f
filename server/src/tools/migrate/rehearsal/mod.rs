//! Tries the server that is to replace a store, while that store still serves.
//!
//!     Server    the program, its user, its flags and its variables, as they will really be
//!     Stage     the same server, with its ports, folders and peers replaced by harmless ones
//!     Clients   the names and the credentials with which the store's clients will come
//!
//! No list of checks knows all that can keep a server from starting, so the server itself is asked.
//!
//! Promises: the rehearsed server listens only on loopback, has no peers, writes only to a scratch
//! folder, and ends with this process. Its real folders only get a temporary file.
//!
//! Not here: what a cut-over demands beyond a start (`mirror/successor.rs`).

pub(crate) mod child;
mod clients;
mod program;
mod server;
mod server_file;
mod settings;
mod stage;
mod unit;
mod user;
mod variables;

use std::fmt;
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use tempfile::TempDir;

use crate::config::file;
pub(crate) use clients::Clients;
pub(crate) use program::Program;
pub(crate) use server::Server;
pub(crate) use settings::Settings;
pub(crate) use stage::Stage;
pub(crate) use user::User;

/// The time that a server gets to start on an empty directory, and to answer its clients.
const PATIENCE: Duration = Duration::from_mins(1);
/// Another process can take a free port before the server binds it, so a start is repeated.
const STARTS_MAX: usize = 3;
/// The name of every scratch folder begins with this.
pub(crate) const SCRATCH_PREFIX: &str = "ballast-rehearsal.";
/// The server's output, in its scratch folder.
const OUTPUT: &str = "output.log";

/// What a rehearsal has shown to work. It prints as a line of a plan.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) program: Program,
    user: String,
    client_urls: Vec<String>,
}

/// Starts `server` as a child, and reads from it as `clients` will. The scratch folder is made
/// inside `folder`, which the server's user must be able to enter.
pub(crate) async fn rehearse(server: &Server, clients: &Clients, folder: &Path) -> Result<Outcome> {
    let program = server.identify().await?;
    server.settings()?.require_local_addresses()?;

    let mut starts = 1;
    while let Err(error) = start_and_read(server, clients, folder).await {
        let has_lost_port = format!("{error:#}")
            .to_lowercase()
            .contains("address already in use");
        if !has_lost_port || starts == STARTS_MAX {
            return Err(error);
        }
        starts += 1;
    }

    let urls = clients.endpoints.urls.iter();
    Ok(Outcome {
        program,
        user: server.user_name(),
        client_urls: urls.map(ToString::to_string).collect(),
    })
}

async fn start_and_read(server: &Server, clients: &Clients, folder: &Path) -> Result<()> {
    let scratch = Scratch::within(folder)?;
    let stage = Stage::new(server, scratch.path())?;

    // The output belongs to the server's user too, who may open it again as /dev/stdout.
    let log = scratch.path().join(OUTPUT);
    File::create(&log).with_context(|| format!("create {}", log.display()))?;
    if let Some(user) = &server.user {
        user.take_over(scratch.path())?;
    }

    let mut child = child::start(&stage.server, &stage.real_paths, &log)?;
    let served = tokio::select! {
        // A server that has ended explains more than the client that could not reach it.
        biased;
        status = child.wait() => {
            let words = stage.with_real_paths(&child::last_words(&log));
            let program = server.program.display();
            return Err(anyhow!("{program} does not start ({}): {words}", status?));
        }
        served = stage.read_as(clients, PATIENCE) => served,
    };
    child.kill().await.context("stop the rehearsed server")?;

    served.map_err(|error| match child::last_rejection(&log) {
        Some(words) => anyhow!("{error:#}; the server says: {words}"),
        None => anyhow!("{error:#}"),
    })
}

/// A folder that is removed when it is dropped, or by the next rehearsal after a kill.
struct Scratch {
    dir: TempDir,
    _lock: File,
}

impl Scratch {
    fn within(folder: &Path) -> Result<Self> {
        let failed = || format!("create a folder for the rehearsal in {}", folder.display());
        // The server runs in a working directory of its own.
        let folder = std::path::absolute(folder)?;

        // A folder that has been used, and that nobody has locked, was left by a rehearsal that was
        // killed. It may be another user's, and then stays.
        for entry in fs::read_dir(&folder).with_context(failed)?.flatten() {
            let path = entry.path();
            let is_scratch = entry
                .file_name()
                .to_string_lossy()
                .starts_with(SCRATCH_PREFIX);
            let is_unlocked = || File::open(&path).is_ok_and(|dir| dir.try_lock().is_ok());
            if is_scratch && path.join(OUTPUT).exists() && is_unlocked() {
                let _ = fs::remove_dir_all(&path);
            }
        }

        let dir = TempDir::with_prefix_in(SCRATCH_PREFIX, &folder).with_context(failed)?;
        let lock = File::open(dir.path()).with_context(failed)?;
        lock.try_lock().with_context(failed)?;
        Ok(Self { dir, _lock: lock })
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} started as {}, and served a client of {}",
            self.program,
            self.user,
            self.client_urls.join(", ")
        )
    }
}

fn read_text(path: &Path) -> Result<String> {
    file::read_text(path).map_err(anyhow::Error::msg)
}
