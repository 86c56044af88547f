//! Runs one row on a new cluster, in a network of its own.

use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_e2e::faults::network::{Links, Network};
use ballast_e2e::faults::throttle::ThrottledVolume;
use ballast_e2e::load::leases;
use ballast_e2e::load::service::{self, Service};
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Client, Program};
use ballast_e2e::wait;
use futures::future::OptionFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{sleep, timeout};

use super::Args;
use super::rows::{Extra, Row, Step, Who};
use crate::cost::Cost;

const START_TIMEOUT: Duration = Duration::from_mins(2);
/// Short enough to expire if the renewals fail for long.
const LEASE_TTL_SECS: i64 = 30;
const CATCH_UP_TARGET_AFTER: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const FILL_CONCURRENCY: usize = 16;

/// What one store did in one row.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) service: Service,
    pub(super) new_terms: u64,
    /// None if the row does not ask, or if the follower has not caught up.
    pub(super) caught_up: Option<Duration>,
    /// The follower's anonymous memory, if the row asks.
    pub(super) memory_bytes: Option<u64>,
    /// The leases that are left of [`leases::LEASES`], if the row asks.
    pub(super) leases_kept: Option<usize>,
}

struct Lab {
    members: Members,
    /// After the members, which must end first.
    volumes: Vec<ThrottledVolume>,
    leader: usize,
    links: Links,
}

pub(super) fn measure(program: &Program, row: &Row, args: &Args) -> Result<Outcome> {
    Network::run(|network| async {
        let mut setup = Setup::new(program.clone(), row.flags);
        setup.network = Some(network);
        setup.power_cut_fs = row.has(|step| matches!(step, Step::Syncs(..)));
        if row.has(|step| matches!(step, Step::Names(_))) {
            setup.use_name_server()?;
        }
        if args.tls {
            setup.use_peer_tls()?;
        }
        let mut lab = Lab::start(setup, row, args.members).await?;
        let outcome = lab.run(row).await;
        // A process cannot end while its sync waits.
        for member in lab.members.iter().filter(|member| member.disk.is_some()) {
            member.set_sync_time(Duration::ZERO)?;
        }
        if let Some(folder) = &args.logs {
            (lab.members).keep_logs(&folder.join(row.name).join(&program.name))?;
        }
        outcome
    })
}

impl Lab {
    async fn start(setup: Setup, row: &Row, count: usize) -> Result<Self> {
        let mut lab = Self {
            members: Members::prepare(setup, count)?,
            volumes: Vec::new(),
            leader: 0,
            links: Links::default(),
        };
        for member in &mut lab.members.all {
            if row.has(|step| matches!(step, Step::Iops(_))) {
                let volume = ThrottledVolume::create()?;
                member.set_data_dir(volume.path().join("data"));
                lab.volumes.push(volume);
            }
            member.spawn()?;
        }
        lab.members.wait_healthy(START_TIMEOUT).await?;
        // As in a store that has been running, each member has forwarded a write.
        for client in lab.members.clients()? {
            client.wait_storage_version().await?;
            service::put(&client, "first".to_owned(), 1).await?;
        }
        lab.leader = lab.members.leader().await?;
        Ok(lab)
    }

    async fn run(&mut self, row: &Row) -> Result<Outcome> {
        let (leader, one) = (self.client(Who::Leader)?, self.client(Who::One)?);
        let clients = self
            .indexes(row.at)
            .into_iter()
            .map(|it| self.members.client(it));
        let clients = clients.collect::<Result<Vec<_>>>()?;
        let (lease, term) = (
            service::grant(&leader, LEASE_TTL_SECS).await?,
            self.term().await,
        );
        let holder = (row.extra == Extra::Leases).then(|| self.client(row.at));
        let holder = holder.transpose()?;
        if holder.is_some() {
            leases::grant(&leader).await?;
        }

        self.take(row.before).await?;
        let hold_leases =
            OptionFuture::from(holder.map(|client| leases::hold(client, row.offer.time)));
        let catch_up = async {
            let caught_up = timeout(row.offer.time, catch_up(&leader, &one));
            if row.extra == Extra::CatchUp {
                caught_up.await.ok()?
            } else {
                None
            }
        };
        // Some steps block, which must not hold up the load.
        let offer = row.offer;
        let runtime = tokio::runtime::Handle::current();
        let load = tokio::task::spawn_blocking(move || {
            runtime.block_on(service::measure(&clients, offer, lease))
        });
        let (taken, caught_up, leases_kept) =
            tokio::join!(self.take(row.during), catch_up, hold_leases);
        let service = load.await?;
        taken?;
        let memory = || anyhow::Ok(Cost::of(self.members[self.one()].pid()?)?.anonymous);
        Ok(Outcome {
            service,
            memory_bytes: (row.extra == Extra::Memory).then(memory).transpose()?,
            new_terms: self.term().await.saturating_sub(term),
            caught_up,
            leases_kept: leases_kept.transpose()?,
        })
    }

    async fn take(&mut self, steps: &[Step]) -> Result<()> {
        for step in steps {
            let before = self.links.clone();
            self.take_one(*step)
                .await
                .with_context(|| format!("{step:?}"))?;
            if self.links != before {
                self.members.setup.network()?.set(&self.links)?;
            }
        }
        Ok(())
    }

    async fn take_one(&mut self, step: Step) -> Result<()> {
        match step {
            Step::Syncs(who, millis) => {
                for index in self.indexes(who) {
                    self.members[index].set_sync_time(Duration::from_millis(millis))?;
                }
            }
            Step::Iops(cap) => {
                for (member, volume) in self.members.iter().zip(&self.volumes) {
                    volume.cap(member.pid()?, cap)?;
                }
            }
            Step::RoundTrip(millis) => self.links.round_trip = Duration::from_millis(millis),
            Step::Narrow(who, kilobits) => {
                let limits = self
                    .numbers(who)?
                    .into_iter()
                    .map(|number| (number, kilobits));
                self.links.inbound_kilobits.extend(limits);
            }
            Step::WrongMtuOfLeader => self.links.wrong_mtu = self.numbers(Who::Leader)?.pop(),
            Step::Cut(from, to) => {
                for from in self.numbers(from)? {
                    let cut = self.numbers(to)?.into_iter().map(|to| (from, to));
                    self.links.cut.extend(cut);
                }
            }
            Step::ForgetConnections => self.links.forgets_connections = true,
            Step::Names(millis) => {
                let server = self.members.setup.name_server.as_ref();
                (server.context("no name server")?).answer_after(millis.map(Duration::from_millis));
            }
            Step::Kill(who) => {
                (self.indexes(who).iter()).try_for_each(|it| self.members[*it].kill())?;
            }
            Step::Start(who) => {
                (self.indexes(who).iter()).try_for_each(|it| self.members[*it].spawn())?;
            }
            Step::FreezeLeader(seconds) => {
                self.members[self.leader].pause()?;
                sleep(Duration::from_secs(seconds)).await;
                self.members[self.leader].resume()?;
            }
            Step::Fill(keys, bytes) => {
                let client = self.client(Who::Leader)?;
                let keys = stream::iter((0..keys).chain((0..keys).step_by(2)));
                let puts = keys.map(|key| service::put(&client, format!("fill/{key}"), bytes));
                puts.buffer_unordered(FILL_CONCURRENCY)
                    .try_collect::<Vec<_>>()
                    .await?;
            }
            Step::Compact => {
                let client = self.client(Who::Leader)?;
                service::compact(&client, revision(&client).await.context("no revision")?).await?;
            }
        }
        Ok(())
    }

    fn one(&self) -> usize {
        (self.leader + 1) % self.members.len()
    }

    fn indexes(&self, who: Who) -> Vec<usize> {
        let is_meant = |index: &usize| match who {
            Who::All => true,
            Who::Leader => *index == self.leader,
            Who::Followers => *index != self.leader,
            Who::One => *index == self.one(),
            Who::AllButOne => *index != self.one(),
        };
        (0..self.members.len()).filter(is_meant).collect()
    }

    fn numbers(&self, who: Who) -> Result<Vec<u8>> {
        let indexes = self.indexes(who).into_iter();
        indexes.map(|index| self.members[index].number()).collect()
    }

    fn client(&self, who: Who) -> Result<Client> {
        self.members.client(self.indexes(who)[0])
    }

    /// The highest term among the members that answer.
    async fn term(&self) -> u64 {
        let statuses = (0..self.members.len()).map(|index| self.members.status(index));
        let statuses = futures::future::join_all(statuses)
            .await
            .into_iter()
            .flatten();
        statuses.map(|status| status.raft_term).max().unwrap_or(0)
    }
}

async fn revision(client: &Client) -> Option<i64> {
    let status = timeout(Duration::from_secs(1), client.status()).await;
    Some(status.ok()?.ok()?.header?.revision)
}

async fn catch_up(leader: &Client, follower: &Client) -> Option<Duration> {
    let began = wait::now();
    sleep(CATCH_UP_TARGET_AFTER).await;
    let target = revision(leader).await?;
    while revision(follower).await < Some(target) {
        sleep(POLL_INTERVAL).await;
    }
    Some(began.elapsed())
}
