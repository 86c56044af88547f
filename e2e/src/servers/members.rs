//! Gives the members of a test cluster their own network, disk, clock and host names.
//!
//! Not here: the cluster (`ballast_testkit::members`), the network between members (`network.rs`),
//! and the schedule of faults (`nemesis`).

use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};

use crate::faults::network::Network;
use crate::faults::power_cut_fs::{Names, PowerCutFs};
use crate::host::packages;
use crate::servers::store_server::{MemberConfig, Program, StoreServer};

/// A cluster of etcd, or of the server under test.
pub type Members = ballast_testkit::members::Members<Setup>;

/// The settings that all members share.
#[derive(Clone, Debug)]
pub struct Setup {
    pub program: Program,
    pub flags: Vec<String>,
    /// The network to run in; loopback by default.
    pub network: Option<Arc<Network>>,
    /// Puts each member's data on a [`PowerCutFs`] file system.
    pub power_cut_fs: bool,
    /// Uses host names in peer URLs, resolved through this file. Needs root.
    pub hosts: Option<Arc<Hosts>>,
    /// Lets a test shift each member's wall clock. Needs libfaketime and a dynamically linked
    /// server.
    pub clocks: bool,
}

impl Setup {
    pub fn new(program: Program, flags: &[&str]) -> Self {
        Self {
            program,
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            network: None,
            power_cut_fs: false,
            hosts: None,
            clocks: false,
        }
    }

    pub fn network(&self) -> Result<&Arc<Network>> {
        self.network
            .as_ref()
            .context("the cluster does not run in a network")
    }
}

impl ballast_testkit::members::Setup for Setup {
    type Program = Program;
    type Member = Member;

    fn prepare(&self, number: u8, mut config: MemberConfig) -> Result<Member> {
        let mut namespace = None;
        if let Some(network) = &self.network {
            let place = network.add_member(number)?;
            (config.client, config.peer) = (place.client, place.peer);
            namespace = Some(place.namespace);
        }
        config.peer_host = self.hosts.is_some().then(|| Hosts::name(number));
        let flags: Vec<&str> = self.flags.iter().map(String::as_str).collect();
        let mut member = Member {
            server: StoreServer::prepare_at(&self.program, &flags, config)?,
            disk: None,
            clock: None,
        };
        if let Some(namespace) = namespace {
            member.add_wrapper(&["nsenter", &namespace.nsenter()]);
        }
        if let Some(hosts) = &self.hosts {
            member.mount_hosts(hosts);
        }
        if self.clocks {
            member.make_clock()?;
        }
        if self.power_cut_fs {
            member.make_disk()?;
        }
        Ok(member)
    }

    fn lose_disk(member: &mut Member) -> Result<()> {
        if member.disk.take().is_some() {
            return member.make_disk();
        }
        Ok(std::fs::remove_dir_all(member.data_dir())?)
    }
}

/// An `/etc/hosts` that only the members see.
#[derive(Debug)]
pub struct Hosts {
    folder: tempfile::TempDir,
}

impl Hosts {
    const LOCALHOST: &str = "127.0.0.1 localhost\n";

    /// Creates a file in which no member's name resolves.
    pub fn new() -> Result<Self> {
        let hosts = Self {
            folder: tempfile::tempdir()?,
        };
        std::fs::write(hosts.file(), Self::LOCALHOST)?;
        Ok(hosts)
    }

    fn file(&self) -> PathBuf {
        self.folder.path().join("hosts")
    }

    /// The host name of a member.
    pub fn name(number: u8) -> String {
        format!("m{number}.members.invalid")
    }

    /// Makes the names of exactly these members resolve, to loopback.
    pub fn set_resolvable(&self, numbers: &[u8]) -> Result<()> {
        let mut text = Self::LOCALHOST.to_owned();
        for number in numbers {
            text.push_str(&format!("127.0.0.1 {}\n", Self::name(*number)));
        }
        // Write in place: the bind mount refers to this inode.
        std::fs::write(self.file(), text).context("cannot write the hosts file")
    }
}

/// One member, with the faults that can be injected into it.
pub struct Member {
    pub server: StoreServer,
    pub disk: Option<PowerCutFs>,
    /// The file from which libfaketime reads the wall clock's offset.
    clock: Option<PathBuf>,
}

impl Deref for Member {
    type Target = StoreServer;

    fn deref(&self) -> &Self::Target {
        &self.server
    }
}

impl DerefMut for Member {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.server
    }
}

impl Member {
    /// The member's number in the network.
    pub fn number(&self) -> Result<u8> {
        let name = &self.server.config().name;
        let number = name.trim_start_matches('m').parse();
        number.with_context(|| format!("{name} has no number"))
    }

    fn make_disk(&mut self) -> Result<()> {
        let disk = PowerCutFs::start(Names::Journal)?;
        self.server.set_data_dir(disk.path().join("data"));
        self.disk = Some(disk);
        Ok(())
    }

    fn mount_hosts(&mut self, hosts: &Hosts) {
        let script = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
        self.add_wrapper(&["unshare", "--mount", "--propagation=private"]);
        self.add_wrapper(&["sh", "-c", script, &hosts.file().to_string_lossy()]);
        // Keep lookups short on a machine whose name servers do not respond.
        self.set_environment("RES_OPTIONS", "timeout:1 attempts:1");
    }

    fn make_clock(&mut self) -> Result<()> {
        let clock = self.folder().join("clock");
        // Through `env`, so that the other wrappers do not load the library.
        self.add_wrapper(&[
            "env",
            &format!("LD_PRELOAD={}", packages::libfaketime()?.display()),
            &format!("FAKETIME_TIMESTAMP_FILE={}", clock.display()),
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
            "FAKETIME_CACHE_DURATION=1",
        ]);
        self.clock = Some(clock);
        self.set_clock("+0")
    }

    /// Shifts the wall clock by an offset in seconds, such as `+3600`.
    pub fn set_clock(&self, offset: &str) -> Result<()> {
        let clock = self
            .clock
            .as_ref()
            .context("the member was started without `Setup::clocks`")?;
        std::fs::write(clock, offset).context("cannot write the clock offset")
    }
}
