//! Runs a cluster of etcd, or of the server under test, and changes its membership.
//!
//! Promises: `start` and `replace` return once all members serve, or fail with the tails of their
//! logs. A member keeps its index and addresses, even when it is replaced. Dropping the value kills
//! all processes, paused ones too. Every wait has a timeout.
//! Not here: the network between members (`network.rs`), the schedule of faults (`nemesis`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb as pb;
use rustix::process::Signal;

use crate::faults::network::Network;
use crate::faults::power_cut_fs::{Names, PowerCutFs};
use crate::servers::store_server::{Client, MemberConfig, Program, StoreServer};
use crate::wait;

/// How long the members may take to serve after a start.
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// Short, because the caller can try another member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// etcd refuses membership changes until all members have been connected for five seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(40);
/// The timeout of one attempt at a membership change.
const CHANGE_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
const LIBFAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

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
    pub paused: bool,
    /// Set while the member is not in the cluster's member list.
    pub removed: bool,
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

    /// Replaces the member's disk with an empty one.
    pub fn lose_disk(&mut self) -> Result<()> {
        if self.disk.take().is_some() {
            return self.make_disk();
        }
        Ok(std::fs::remove_dir_all(self.server.data_dir())?)
    }

    /// Shifts the wall clock by an offset in seconds, such as `+3600`.
    pub fn set_clock(&self, offset: &str) -> Result<()> {
        let clock = self
            .clock
            .as_ref()
            .context("the member was started without `Setup::clocks`")?;
        std::fs::write(clock, offset).context("cannot write the clock offset")
    }

    pub fn pause(&mut self) -> Result<()> {
        self.server.signal(Signal::STOP)?;
        self.paused = true;
        Ok(())
    }

    pub fn resume(&mut self) -> Result<()> {
        if self.paused {
            self.server.signal(Signal::CONT)?;
            self.paused = false;
        }
        Ok(())
    }

    pub fn kill(&mut self) -> Result<()> {
        self.paused = false;
        self.server.kill()
    }
}

/// The cluster.
pub struct Members {
    setup: Setup,
    pub all: Vec<Member>,
}

impl Members {
    /// Starts a new cluster and waits until every member serves.
    pub async fn start(setup: Setup, count: usize) -> Result<Self> {
        let mut members = Self::prepare(setup, count)?;
        for member in &mut members.all {
            member.server.spawn()?;
        }
        members.wait_healthy(START_TIMEOUT).await?;
        Ok(members)
    }

    /// Configures a new cluster without starting it.
    pub fn prepare(setup: Setup, count: usize) -> Result<Self> {
        let mut members = Self {
            setup,
            all: Vec::new(),
        };
        for _ in 0..count {
            members.configure_member()?;
        }
        let initial: Vec<String> = members
            .all
            .iter()
            .map(|member| member.server.config().initial())
            .collect();
        for member in &mut members.all {
            let config = MemberConfig {
                initial_cluster: Some(initial.join(",")),
                ..member.server.config().clone()
            };
            member.server.set_config(config);
        }
        Ok(members)
    }

    /// Configures one more member and returns its index.
    fn configure_member(&mut self) -> Result<usize> {
        let number = u8::try_from(self.all.len() + 1).context("too many members")?;
        let mut config = MemberConfig::on_loopback(&format!("m{number}"));
        if let Some(network) = &self.setup.network {
            let place = network.add_member(number)?;
            (config.client, config.peer) = (place.client, place.peer);
            config.namespace = Some(place.namespace);
        }
        if self.setup.hosts.is_some() {
            config.peer_host = Some(Hosts::name(number));
        }
        let flags: Vec<&str> = self.setup.flags.iter().map(String::as_str).collect();
        let mut member = Member {
            server: StoreServer::prepare_at(&self.setup.program, &flags, config)?,
            disk: None,
            clock: None,
            paused: false,
            removed: false,
        };
        if self.setup.power_cut_fs {
            member.make_disk()?;
        }
        if let Some(hosts) = &self.setup.hosts {
            member.server.set_overlay(hosts.file(), "/etc/hosts");
            // Keep lookups short on a machine whose name servers do not respond.
            (member.server).set_environment("RES_OPTIONS", "timeout:1 attempts:1");
        }
        if self.setup.clocks {
            let clock = member.server.folder().join("clock");
            std::fs::write(&clock, "+0")?;
            let server = &mut member.server;
            let file = clock
                .to_str()
                .context("the clock file's path is not UTF-8")?;
            server.set_environment("LD_PRELOAD", LIBFAKETIME);
            server.set_environment("FAKETIME_TIMESTAMP_FILE", file);
            server.set_environment("FAKETIME_DONT_FAKE_MONOTONIC", "1");
            server.set_environment("FAKETIME_CACHE_DURATION", "1");
            member.clock = Some(clock);
        }
        self.all.push(member);
        Ok(self.all.len() - 1)
    }

    /// The indexes of the current members, running or not.
    pub fn present(&self) -> Vec<usize> {
        (0..self.all.len())
            .filter(|&index| !self.all[index].removed)
            .collect()
    }

    pub fn client(&self, index: usize) -> Result<Client> {
        self.all[index].server.client()
    }

    pub fn clients(&self) -> Result<Vec<Client>> {
        self.present()
            .into_iter()
            .map(|index| self.client(index))
            .collect()
    }

    pub fn program(&self) -> &Program {
        &self.setup.program
    }

    pub fn network(&self) -> Result<&Arc<Network>> {
        self.setup
            .network
            .as_ref()
            .context("the cluster does not run in a network")
    }

    pub async fn status(&self, index: usize) -> Result<pb::StatusResponse> {
        let client = self.client(index)?;
        let response = tokio::time::timeout(REQUEST_TIMEOUT, client.status()).await;
        Ok(response.context("the status request timed out")??)
    }

    /// The member's id.
    pub async fn id(&self, index: usize) -> Result<u64> {
        let status = self.status(index).await?;
        Ok(status
            .header
            .context("the response has no header")?
            .member_id)
    }

    /// Waits for a member that reports itself as leader; of several, returns that of the highest
    /// term.
    pub async fn leader(&self) -> Result<usize> {
        wait::wait_for("a leader", START_TIMEOUT, || async {
            let mut best = None;
            for index in self.present() {
                if self.all[index].paused {
                    continue;
                }
                let Ok(status) = self.status(index).await else {
                    continue;
                };
                let id = status
                    .header
                    .context("the response has no header")?
                    .member_id;
                if status.leader == id && best.is_none_or(|(term, _)| term < status.raft_term) {
                    best = Some((status.raft_term, index));
                }
            }
            Ok(best.map(|(_, index)| index))
        })
        .await
    }

    /// Any member but the leader.
    pub async fn follower(&self) -> Result<usize> {
        let leader = self.leader().await?;
        let mut others = self.present().into_iter();
        others
            .rfind(|&index| index != leader)
            .context("the cluster has no follower")
    }

    /// Waits until all present members run, agree on the leader and answer linearizable reads.
    pub async fn wait_healthy(&mut self, timeout: Duration) -> Result<()> {
        let mut retry = wait::Retry::new("a healthy cluster", timeout);
        while retry.record(self.healthy().await).is_none() {
            for index in self.present() {
                let server = &mut self.all[index].server;
                if server.pid().is_ok()
                    && let Some(status) = server.ended()?
                {
                    bail!(
                        "member {index} exited with {status}:\n{}",
                        server.log_tail()
                    );
                }
            }
            retry.sleep().await.with_context(|| self.log_tails())?;
        }
        Ok(())
    }

    fn log_tails(&self) -> String {
        let tail = |index: usize| {
            format!(
                "\n-- member {index}:\n{}",
                self.all[index].server.log_tail()
            )
        };
        self.present().into_iter().map(tail).collect()
    }

    async fn healthy(&self) -> Result<()> {
        let mut leaders = BTreeMap::new();
        for index in self.present() {
            let status = (self.status(index).await).with_context(|| format!("member {index}"))?;
            ensure!(status.leader != 0, "member {index} has no leader");
            leaders.insert(index, status.leader);
            if status.is_learner {
                continue;
            }
            let client = self.client(index)?;
            tokio::time::timeout(REQUEST_TIMEOUT, client.check_health())
                .await
                .with_context(|| format!("member {index} does not answer a read"))?
                .with_context(|| format!("member {index}"))?;
        }
        let first = leaders.values().next();
        ensure!(
            leaders.values().all(|leader| Some(leader) == first),
            "leaders differ: {leaders:x?}"
        );
        Ok(())
    }

    /// Sends a membership change to each member in turn until it succeeds or times out.
    async fn change<T, F>(
        &self,
        what: &str,
        except: Option<usize>,
        send: impl Fn(Client) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        let turn = std::cell::Cell::new(0);
        wait::wait_for(what, CHANGE_TIMEOUT, || {
            let others: Vec<usize> = (self.present().into_iter())
                .filter(|&index| Some(index) != except)
                .collect();
            let index = others[turn.get() % others.len()];
            turn.set(turn.get() + 1);
            let call = self.client(index).map(&send);
            async move {
                // A member that has lost its leader may never respond.
                let response = tokio::time::timeout(CHANGE_ATTEMPT_TIMEOUT, call?).await;
                Ok(Some(response.context("the request timed out")??))
            }
        })
        .await
    }

    /// Adds a member to the cluster, starts it and returns its index.
    pub async fn add(&mut self, learner: bool) -> Result<usize> {
        let index = self.configure_member()?;
        self.all[index].removed = true;
        self.join(index, learner).await?;
        Ok(index)
    }

    /// Adds a member to the cluster and leaves it to the caller to start it.
    pub async fn add_unstarted(&mut self, learner: bool) -> Result<usize> {
        let index = self.configure_member()?;
        self.all[index].removed = true;
        self.register(index, learner).await?;
        Ok(index)
    }

    async fn join(&mut self, index: usize, learner: bool) -> Result<()> {
        self.register(index, learner).await?;
        self.all[index].server.spawn()
    }

    /// Calls `MemberAdd` for this member, and configures it to join with an empty disk.
    async fn register(&mut self, index: usize, learner: bool) -> Result<()> {
        let url = self.all[index].server.peer_url();
        let known = self
            .change("a member is added", Some(index), |mut client| {
                let request = pb::MemberAddRequest {
                    peer_ur_ls: vec![url.clone()],
                    is_learner: learner,
                };
                async move {
                    match client.cluster.member_add(request).await {
                        Ok(response) => Ok(response.into_inner().members),
                        // An earlier attempt succeeded.
                        Err(status) if status.message().contains("Peer URLs already exists") => {
                            let all = pb::MemberListRequest { linearizable: true };
                            Ok(client.cluster.member_list(all).await?.into_inner().members)
                        }
                        Err(status) => Err(status),
                    }
                }
            })
            .await?;
        let own = self.all[index].server.config().clone();
        let initial: Vec<String> = known
            .iter()
            .flat_map(|member| {
                let name = if member.peer_ur_ls.contains(&url) {
                    &own.name
                } else {
                    &member.name
                };
                (member.peer_ur_ls.iter()).map(move |url| format!("{name}={url}"))
            })
            .collect();
        let member = &mut self.all[index];
        member.removed = false;
        member.server.set_config(MemberConfig {
            initial_cluster: Some(initial.join(",")),
            joins: true,
            ..own
        });
        Ok(())
    }

    /// Promotes a learner as soon as it has caught up.
    pub async fn promote(&self, index: usize) -> Result<()> {
        let id = wait::wait_for("the learner answers", START_TIMEOUT, || async {
            Ok(Some(self.id(index).await?))
        })
        .await?;
        self.change("a learner is promoted", Some(index), |mut client| {
            let request = pb::MemberPromoteRequest { id };
            async move {
                match client.cluster.member_promote(request).await {
                    // Unless the learner still lags, an earlier attempt succeeded.
                    Err(status) if status.message().contains("only promote a learner member") => {
                        let in_sync = status.message().contains("in sync");
                        if in_sync { Err(status) } else { Ok(()) }
                    }
                    other => other.map(drop),
                }
            }
        })
        .await
    }

    /// Removes a member from the cluster, and kills its process if it still runs.
    pub async fn remove(&mut self, index: usize, id: u64) -> Result<()> {
        self.change("a member is removed", Some(index), |mut client| {
            let request = pb::MemberRemoveRequest { id };
            async move {
                match client.cluster.member_remove(request).await {
                    // An earlier attempt succeeded.
                    Err(status) if status.code() == tonic::Code::NotFound => Ok(()),
                    other => other.map(drop),
                }
            }
        })
        .await?;
        self.all[index].removed = true;
        if self.all[index].server.pid().is_ok() {
            self.all[index].kill()?;
        }
        Ok(())
    }

    /// Kills a member, wipes its disk, and adds a replacement at the same address as a learner
    /// first.
    pub async fn replace(&mut self, index: usize) -> Result<()> {
        let id = self.id(index).await?;
        self.all[index].kill()?;
        self.replace_ended(index, id).await
    }

    /// Like [`Self::replace`], for a member that has already exited.
    pub async fn replace_ended(&mut self, index: usize, id: u64) -> Result<()> {
        self.remove(index, id).await?;
        self.all[index].lose_disk()?;
        self.join(index, true).await?;
        self.promote(index).await?;
        self.wait_healthy(START_TIMEOUT).await
    }

    /// Transfers the leadership to member `to`.
    pub async fn move_leader(&self, to: usize) -> Result<()> {
        let from = self.leader().await?;
        let request = pb::MoveLeaderRequest {
            target_id: self.id(to).await?,
        };
        let mut maintenance = self.client(from)?.maintenance;
        let call = maintenance.move_leader(request);
        tokio::time::timeout(REQUEST_TIMEOUT, call)
            .await
            .context("the leadership transfer timed out")??;
        Ok(())
    }

    /// Copies the logs of all members to `folder`, for debugging a failure.
    pub fn keep_logs(&self, folder: &Path) -> Result<()> {
        std::fs::create_dir_all(folder)?;
        for member in &self.all {
            let name = format!("{}.log", member.server.config().name);
            std::fs::write(folder.join(name), member.server.log())?;
        }
        Ok(())
    }
}
