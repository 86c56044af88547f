//! Runs a cluster of Ballast or etcd, and changes its membership.
//!
//! Promises: `start` and `replace` return once all members serve, or fail with the tails of their
//! logs. A member keeps its index and addresses, even when it is replaced. Dropping the value kills
//! all processes, paused ones too. Every wait has a timeout.
//! Not here: what surrounds a member, such as a network namespace or a faulty disk. That is up to
//! the caller's [`Setup`], so nothing here needs root.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb as pb;

use crate::client::Client;
use crate::server::{MemberConfig, START_TIMEOUT, Server};
use crate::wait;

/// Short, because the caller can try another member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// etcd refuses membership changes until all members have been connected for five seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(40);
/// The timeout of one attempt at a membership change.
const CHANGE_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);

/// Prepares the members of a cluster.
pub trait Setup {
    type Program: AsRef<Path> + Clone;
    /// A server, with whatever the tests keep beside it.
    type Member: DerefMut<Target = Server<Self::Program>>;

    /// Prepares a member without starting it. Numbers count from 1 and are never reused. `config`
    /// has the member's name and free ports on loopback.
    fn prepare(&self, number: u8, config: MemberConfig) -> Result<Self::Member>;

    /// Replaces the disk of a stopped member with an empty one.
    fn lose_disk(member: &mut Self::Member) -> Result<()> {
        Ok(std::fs::remove_dir_all(member.data_dir())?)
    }
}

/// A cluster. It dereferences to the list of its members.
pub struct Members<S: Setup> {
    pub setup: S,
    pub all: Vec<S::Member>,
    /// The names of those that are not in the cluster's member list.
    removed: BTreeSet<String>,
    last_number: u8,
}

impl<S: Setup> Deref for Members<S> {
    type Target = Vec<S::Member>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl<S: Setup> DerefMut for Members<S> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.all
    }
}

impl<S: Setup> Members<S> {
    /// Starts a new cluster and waits until every member serves.
    pub async fn start(setup: S, count: usize) -> Result<Self> {
        let mut members = Self::prepare(setup, count)?;
        for member in &mut members.all {
            member.spawn()?;
        }
        members.wait_healthy(START_TIMEOUT).await?;
        Ok(members)
    }

    /// Configures a new cluster without starting it.
    pub fn prepare(setup: S, count: usize) -> Result<Self> {
        let mut members = Self {
            setup,
            all: Vec::new(),
            removed: BTreeSet::new(),
            last_number: 0,
        };
        for _ in 0..count {
            members.configure_member()?;
        }
        let initial = members.initial_cluster();
        for member in &mut members.all {
            let config = MemberConfig {
                initial_cluster: Some(initial.clone()),
                ..member.config().clone()
            };
            member.set_config(config);
        }
        Ok(members)
    }

    /// Configures one more member without telling the others, and returns its index.
    pub fn configure_member(&mut self) -> Result<usize> {
        let number = self
            .last_number
            .checked_add(1)
            .context("too many members")?;
        let config = MemberConfig::on_loopback(&format!("m{number}"));
        self.all.push(self.setup.prepare(number, config)?);
        self.last_number = number;
        Ok(self.all.len() - 1)
    }

    /// The value of `--initial-cluster` that lists the current members.
    pub fn initial_cluster(&self) -> String {
        let entry = |index: usize| self.all[index].config().initial();
        let entries: Vec<String> = self.present().into_iter().map(entry).collect();
        entries.join(",")
    }

    /// The indexes of the current members, running or not.
    pub fn present(&self) -> Vec<usize> {
        (0..self.all.len())
            .filter(|&index| !self.removed.contains(&self.all[index].config().name))
            .collect()
    }

    pub fn client(&self, index: usize) -> Result<Client> {
        self.all[index].client()
    }

    pub fn clients(&self) -> Result<Vec<Client>> {
        self.present()
            .into_iter()
            .map(|index| self.client(index))
            .collect()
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
                if self.all[index].is_paused() {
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
                let server = &mut self.all[index];
                if server.is_started()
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
        let tail = |index: usize| format!("\n-- member {index}:\n{}", self.all[index].log_tail());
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
        let index = self.add_unstarted(learner).await?;
        self.all[index].spawn()?;
        Ok(index)
    }

    /// Adds a member to the cluster and leaves it to the caller to start it.
    pub async fn add_unstarted(&mut self, learner: bool) -> Result<usize> {
        let index = self.configure_member()?;
        self.removed.insert(self.all[index].config().name.clone());
        self.register(index, learner).await?;
        Ok(index)
    }

    /// Calls `MemberAdd` for this member, and configures it to join with an empty disk.
    async fn register(&mut self, index: usize, learner: bool) -> Result<()> {
        let url = self.all[index].peer_url();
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
        let own = self.all[index].config().clone();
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
        self.removed.remove(&own.name);
        self.all[index].set_config(MemberConfig {
            initial_cluster: Some(initial.join(",")),
            joins: true,
            ..own
        });
        Ok(())
    }

    /// Promotes a learner as soon as it has caught up, and returns when it serves as a voter.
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
        .await?;

        // The leader answers before the learner has applied its own promotion.
        wait::wait_for("the learner knows that it votes", START_TIMEOUT, || async {
            Ok((!self.status(index).await?.is_learner).then_some(()))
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
        self.removed.insert(self.all[index].config().name.clone());
        if self.all[index].is_started() {
            self.all[index].kill()?;
        }
        Ok(())
    }

    /// Replaces the disk of a stopped member with an empty one.
    pub fn lose_disk(&mut self, index: usize) -> Result<()> {
        S::lose_disk(&mut self.all[index])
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
        self.lose_disk(index)?;
        self.register(index, true).await?;
        self.all[index].spawn()?;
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

    /// Transfers the leadership until member `to` leads, whichever elections come between.
    pub async fn make_leader(&self, to: usize) -> Result<()> {
        wait::wait_for("the chosen member leads", wait::TIMEOUT, || async {
            if self.leader().await? == to {
                return Ok(Some(()));
            }
            self.move_leader(to).await?;
            Ok(None)
        })
        .await
    }

    /// Copies the logs of all members to `folder`, for debugging a failure.
    pub fn keep_logs(&self, folder: &Path) -> Result<()> {
        std::fs::create_dir_all(folder)?;
        for member in &self.all {
            let name = format!("{}.log", member.config().name);
            std::fs::write(folder.join(name), member.log())?;
        }
        Ok(())
    }
}
