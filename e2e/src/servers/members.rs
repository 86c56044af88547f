//! Gives the members of a test cluster their own network, disk, clock, host names and certificates.
//!
//! Not here: the cluster (`ballast_testkit::members`), the network between members (`network.rs`),
//! and the schedule of faults (`nemesis`).

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::faults::network::Network;
use crate::faults::power_cut_fs::{Names, PowerCutFs};
use crate::host::packages;
use crate::host::pki::Pki;
use crate::servers::names::{NameServer, RData, RecordType, ResponseCode};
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
    /// Uses host names in peer URLs, resolved by this server. See [`Self::use_name_server`].
    pub name_server: Option<Arc<NameServer>>,
    /// The folder of the authority that the peers trust. See [`Self::use_peer_tls`].
    authority: Option<Arc<tempfile::TempDir>>,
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
            name_server: None,
            authority: None,
            clocks: false,
        }
    }

    /// Makes the peers use TLS, and demand certificates of each other.
    pub fn use_peer_tls(&mut self) -> Result<()> {
        let folder = tempfile::tempdir()?;
        Pki::create(folder.path())?;
        self.authority = Some(Arc::new(folder));
        Ok(())
    }

    /// Starts a name server in the hub of the network, where this must be called.
    pub fn use_name_server(&mut self) -> Result<()> {
        self.network()?;
        let server = NameServer::start(Network::HUB_ADDRESS, |name, kind| {
            let number = (1..=u8::MAX).find(|number| name == Hosts::name(*number) + ".");
            let address = Network::peer_address(number.ok_or(ResponseCode::NXDomain)?);
            let address = address.parse().map_err(|_| ResponseCode::ServFail)?;
            Ok(Vec::from_iter(
                (kind == RecordType::A).then_some(RData::A(address)),
            ))
        })?;
        self.name_server = Some(Arc::new(server));
        Ok(())
    }

    /// Issues the member's certificate, and returns the flags for it.
    fn secure(&self, config: &mut MemberConfig) -> Result<Vec<String>> {
        let Some(pki) = self.authority.as_ref().map(|it| Pki::open(it.path())) else {
            return Ok(Vec::new());
        };
        config.peer_scheme = "https";
        let (address, _) = config.peer.rsplit_once(':').context("no peer port")?;
        let names = [Some(address), config.peer_host.as_deref()];
        pki.server(
            &config.name,
            &names.into_iter().flatten().collect::<Vec<_>>(),
        )?;
        let flag = |flag, file: String| format!("--peer-{flag}={}", pki.file(&file).display());
        Ok(vec![
            flag("cert-file", format!("{}.crt", config.name)),
            flag("key-file", format!("{}.key", config.name)),
            flag("trusted-ca-file", "ca.crt".to_owned()),
            "--peer-client-cert-auth".to_owned(),
        ])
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
        let has_name = self.hosts.is_some() || self.name_server.is_some();
        config.peer_host = has_name.then(|| Hosts::name(number));
        let tls = self.secure(&mut config)?;
        let flags: Vec<&str> = self.flags.iter().chain(&tls).map(String::as_str).collect();
        let mut member = Member {
            server: StoreServer::prepare_at(&self.program, &flags, config)?,
            disk: None,
            clock: None,
        };
        if let Some(namespace) = namespace {
            member.add_wrapper(&["nsenter", &namespace.nsenter()]);
        }
        if let Some(hosts) = &self.hosts {
            member.mount(&hosts.file(), "/etc/hosts");
            // Keep lookups short on a machine whose name servers do not respond.
            member.set_environment("RES_OPTIONS", "timeout:1 attempts:1");
        }
        if self.name_server.is_some() {
            let file = member.folder().join("resolv.conf");
            std::fs::write(&file, format!("nameserver {}\n", Network::HUB_ADDRESS))?;
            member.mount(&file, "/etc/resolv.conf");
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

    /// Makes each sync take this long.
    pub fn set_sync_time(&self, time: Duration) -> Result<()> {
        let disk = self.disk.as_ref().context("the disk takes no faults")?;
        disk.ask(&format!("slow-sync {}", time.as_millis()))
            .map(drop)
    }

    /// Shows `file` to the member in place of the system's file at `path`.
    fn mount(&mut self, file: &Path, path: &str) {
        let script = format!(r#"mount --bind "$0" {path} && exec "$@""#);
        self.add_wrapper(&["unshare", "--mount", "--propagation=private"]);
        self.add_wrapper(&["sh", "-c", &script, &file.to_string_lossy()]);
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
