//! Creates named network namespaces (`ip netns`) and runs commands and closures inside them.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, anyhow};
use rustix::fd::AsFd as _;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::host::command;

const FOLDER: &str = "/run/netns";
/// Begins the name of a temporary namespace. The ID of its process comes next.
const TEMPORARY: &str = "ballastlab-";

/// A named network namespace.
#[derive(Clone, Debug)]
pub struct NetworkNamespace {
    name: String,
}

impl NetworkNamespace {
    /// The namespace of this name, which may or may not exist.
    pub fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
        }
    }

    /// A new name for a namespace that ends with this process. If the process is killed before it
    /// can delete the namespace, the next process that needs such a name deletes it.
    pub fn temporary(purpose: &str) -> Self {
        static SWEEP: Once = Once::new();
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        SWEEP.call_once(delete_abandoned);

        let (process, number) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        Self::named(&format!("{TEMPORARY}{process}-{number}-{purpose}"))
    }

    pub fn path(&self) -> PathBuf {
        Path::new(FOLDER).join(&self.name)
    }

    pub fn exists(&self) -> bool {
        self.path().exists()
    }

    /// Creates the namespace with a non-loopback address and a default route, as a node needs. The
    /// device is a bridge, because some kernels lack the `dummy` type.
    pub fn create(&self, address: &str, prefix: u8) -> Result<()> {
        run("ip", &["netns", "add", &self.name])?;
        self.ip(&["link", "set", "lo", "up"])?;
        self.ip(&["link", "add", "node0", "type", "bridge"])?;
        self.ip(&[
            "address",
            "add",
            &format!("{address}/{prefix}"),
            "dev",
            "node0",
        ])?;
        self.ip(&["link", "set", "node0", "up"])?;
        self.ip(&["route", "add", "default", "dev", "node0"])?;
        self.inside(|| {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("net.ipv4.ip_forward")
        })?
    }

    /// Creates the namespace with only a loopback device.
    pub fn add(&self) -> Result<()> {
        run("ip", &["netns", "add", &self.name])?;
        self.ip(&["link", "set", "lo", "up"])
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Deletes the name. The kernel removes the namespace when its last process exits.
    pub fn delete(&self) -> Result<()> {
        if self.exists() {
            run("ip", &["netns", "delete", &self.name])?;
        }
        Ok(())
    }

    /// Runs `ip` in the namespace.
    pub fn ip(&self, arguments: &[&str]) -> Result<()> {
        let mut all = vec!["-n", &self.name];
        all.extend(arguments);
        run("ip", &all)
    }

    /// Runs `tc` in the namespace.
    pub fn tc(&self, arguments: &[&str]) -> Result<()> {
        let mut all = vec!["-n", &self.name];
        all.extend(arguments);
        run("tc", &all)
    }

    /// Applies an nftables script atomically.
    pub fn nft(&self, rules: &str) -> Result<()> {
        self.inside(|| {
            command::stdout_with_input(Command::new("nft").args(["-f", "-"]), rules).map(drop)
        })?
    }

    /// Runs blocking work on a thread that has entered the namespace. Sockets made there belong to
    /// it, wherever they are used afterwards.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        let path = self.path();
        std::thread::scope(|scope| {
            scope
                .spawn(|| {
                    enter(&path)?;
                    Ok(work())
                })
                .join()
                .map_err(|_| anyhow!("work inside {} panicked", path.display()))?
        })
    }

    /// The argument with which `nsenter` enters the namespace. `ip netns exec` would remount `/sys`
    /// and hide the cgroups.
    pub fn nsenter(&self) -> String {
        format!("--net={}", self.path().display())
    }
}

/// Deletes the temporary namespaces of processes that have exited.
fn delete_abandoned() {
    let Ok(entries) = std::fs::read_dir(FOLDER) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let owner = name
            .strip_prefix(TEMPORARY)
            .and_then(|rest| rest.split('-').next());
        if owner.is_some_and(|process| !Path::new("/proc").join(process).exists()) {
            // Another process may be deleting it too.
            let _ = NetworkNamespace::named(&name).delete();
        }
    }
}

/// Moves the calling thread into the namespace at this path.
pub fn enter(path: &Path) -> Result<()> {
    let file = File::open(path).with_context(|| path.display().to_string())?;
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
        .with_context(|| format!("entering {}", path.display()))
}

fn run(program: &str, arguments: &[&str]) -> Result<()> {
    command::stdout(Command::new(program).args(arguments)).map(drop)
}
