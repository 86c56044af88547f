//! Sends a seeded mix of large calls, stalled readers and restarts to three members with little
//! memory. None may exceed its limit, and a small client must be served all along.
//!
//! The large calls may wait, fail or be refused. `BALLAST_SEED=n` draws the same calls again, and
//! `BALLAST_ROUNDS` gives the number of seconds.

use std::any::Any;
use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::progress::say;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Client, Program};
use ballast_e2e::suites::rounds;
use ballast_e2e::wait::{TIMEOUT, now};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use pb::watch_request::RequestUnion;
use rand::rngs::StdRng;
use rand::{Rng as _, RngCore as _, SeedableRng as _};

const LIMIT_MIB: u64 = 256;
const CLIENTS: u64 = 6;
/// With values of up to a megabyte, the store outgrows a member's memory.
const KEYS: u32 = 1500;
/// The unread responses that each client keeps open.
const STALLED_MAX: usize = 6;
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The small client's lease lives this long without a renewal.
const GAP_MAX: Duration = Duration::from_secs(10);
const RESTART_INTERVAL: Duration = Duration::from_secs(20);

type Stalled = Option<Box<dyn Any + Send>>;

struct Heavy {
    random: StdRng,
    endpoints: Vec<String>,
    noise: Bytes,
}

impl Heavy {
    fn key(&mut self) -> Bytes {
        format!("/k/{:04}", self.random.random_range(0..KEYS)).into()
    }

    fn put(&mut self) -> pb::PutRequest {
        let bytes_max = [1_000, 300_000, 1_000_000, 1_000_000][self.random.random_range(0..4)];
        pb::PutRequest {
            key: self.key(),
            value: self.noise.slice(..self.random.random_range(0..bytes_max)),
            prev_kv: self.random.random(),
            ..Default::default()
        }
    }

    fn range(&mut self) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.key(),
            range_end: "/l".into(),
            limit: [0, 3, 100, 10_000][self.random.random_range(0..4)],
            keys_only: self.random.random_ratio(1, 5),
            ..Default::default()
        }
    }

    async fn run(mut self) -> Result<()> {
        let mut stalled = VecDeque::new();
        loop {
            let endpoint = &self.endpoints[self.random.random_range(0..self.endpoints.len())];
            let client = Client::at(endpoint)?;
            match tokio::time::timeout(CALL_TIMEOUT, self.call(client)).await {
                Ok(Ok(unread)) => stalled.extend(unread),
                // The member may be down, and would be asked again at once.
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
            if stalled.len() > STALLED_MAX {
                stalled.pop_front();
            }
        }
    }

    async fn put_many(&mut self, client: &Client) {
        let count = self.random.random_range(1..60);
        let puts = (0..count).map(|_| (self.put(), client.kv.clone()));
        join_all(puts.map(|(put, mut kv)| async move { kv.put(put).await })).await;
    }

    async fn call(&mut self, mut client: Client) -> Result<Stalled> {
        let revision = client.status().await?.header.unwrap_or_default().revision;
        match self.random.random_range(0..20) {
            0..7 => self.put_many(&client).await,
            7..9 => {
                for _ in 0..self.random.random_range(1..40) {
                    let request = pb::DeleteRangeRequest {
                        key: self.key(),
                        ..Default::default()
                    };
                    client.kv.delete_range(request).await?;
                }
            }
            9 => {
                let (key, range_end, prev_kv) = (self.key(), self.key(), self.random.random());
                let range_end = range_end.min([&key[..5], b"99"].concat().into());
                client
                    .kv
                    .delete_range(pb::DeleteRangeRequest {
                        key,
                        range_end,
                        prev_kv,
                    })
                    .await?;
            }
            10..12 => {
                let sort_target = self.random.random_range(0..5);
                client
                    .kv
                    .range(pb::RangeRequest {
                        sort_target,
                        ..self.range()
                    })
                    .await?;
            }
            12 => {
                let mut grpc = tonic::client::Grpc::new(client.channel);
                grpc.ready().await?;
                let codec = ballast_api::codec::Codec::<_, pb::RangeResponse>::default();
                let (request, path) = (tonic::Request::new(self.range()), "/etcdserverpb.KV/Range");
                let unread = grpc.server_streaming(request, path.parse()?, codec).await?;
                return Ok(Some(Box::new((grpc, unread))));
            }
            13..15 => {
                let parts = client.kv.range_stream(self.range()).await?;
                return self.read_some(parts.into_inner(), client).await;
            }
            15..18 => {
                let request_union = Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
                    key: self.key(),
                    range_end: "/l".into(),
                    start_revision: (revision - self.random.random_range(0..1000)).max(1),
                    prev_kv: true,
                    ..Default::default()
                }));
                let requests = futures::stream::iter([pb::WatchRequest { request_union }]);
                let events = client.watch.watch(requests).await?;
                return self.read_some(events.into_inner(), client).await;
            }
            18 => {
                let chunks = client.maintenance.snapshot(pb::SnapshotRequest {}).await?;
                return self.read_some(chunks.into_inner(), client).await;
            }
            _ => {
                let (revision, physical) = (revision - 1000, false);
                client
                    .kv
                    .compact(pb::CompactionRequest { revision, physical })
                    .await?;
            }
        }
        Ok(None)
    }

    async fn read_some<T: Send + 'static>(
        &mut self,
        mut stream: tonic::Streaming<T>,
        client: Client,
    ) -> Result<Stalled> {
        for _ in 0..self.random.random_range(0..30) {
            let next = tokio::time::timeout(Duration::from_secs(1), stream.message()).await;
            if next.is_err() || next??.is_none() {
                break;
            }
        }
        Ok(Some(Box::new((stream, client))))
    }
}

/// Writes a key of its lease and renews that, through each member in turn.
async fn small_client(endpoints: Vec<String>) -> Result<()> {
    let timeout = GAP_MAX / 4;
    let clients = endpoints.iter().map(|it| Client::with_timeout(it, timeout));
    let mut clients = clients.collect::<Result<Vec<_>>>()?;
    let (id, ttl) = (1, GAP_MAX.as_secs() as i64);
    clients[0]
        .lease
        .lease_grant(pb::LeaseGrantRequest { ttl, id })
        .await?;
    let mut served = now();
    for mut client in clients.into_iter().cycle() {
        let round = async {
            let renewals = futures::stream::iter([pb::LeaseKeepAliveRequest { id }]);
            let mut renewed = client.lease.lease_keep_alive(renewals).await?.into_inner();
            renewed.message().await?;
            let put = pb::PutRequest {
                key: "small".into(),
                lease: id,
                ..Default::default()
            };
            client.kv.put(put).await
        };
        let result = tokio::time::timeout(timeout, round).await;
        if matches!(result, Ok(Ok(_))) {
            served = now();
        }
        ensure!(
            served.elapsed() < GAP_MAX,
            "the small client is not served: {result:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// What a cgroup's limit counts and cannot reclaim.
fn anonymous_mib(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.split_whitespace().next());
    Ok(kib.context("the member has ended")?.parse::<u64>()? / 1024)
}

/// Kills a member now and then, and returns the highest memory that any has had.
async fn supervise(members: &mut Members, mut random: StdRng, time: Duration) -> Result<u64> {
    let (started, mut restarted, mut peak) = (now(), now(), 0);
    while started.elapsed() < time {
        for member in members.iter() {
            let mib = anonymous_mib(member.pid()?).with_context(|| member.log_tail())?;
            ensure!(
                mib <= LIMIT_MIB,
                "a member holds {mib} MiB after {:?}",
                started.elapsed()
            );
            peak = peak.max(mib);
        }
        if restarted.elapsed() > RESTART_INTERVAL {
            let member = &mut members.all[random.random_range(0..3)];
            member.kill()?;
            member.spawn()?;
            restarted = now();
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(peak)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_mix_of_large_calls_exceeds_the_memory_or_stops_a_small_client() -> Result<()> {
    let given = std::env::var("BALLAST_SEED").ok().map(|seed| seed.parse());
    let seed: u64 = given
        .transpose()?
        .unwrap_or_else(|| rand::random::<u32>().into());
    say(&format!("seed {seed}"));
    let budget = format!("--memory-bytes={}", (LIMIT_MIB << 20) / 5 * 4);
    let flags = [
        &budget,
        "--election-timeout=3000",
        "--quota-backend-bytes=8000000000",
    ];
    let mut members = Members::start(Setup::new(Program::under_test()?, &flags), 3).await?;
    let endpoints: Vec<_> = members.iter().map(|member| member.endpoint()).collect();
    let mut noise = vec![0; 1_000_000];
    rand::rng().fill_bytes(&mut noise);
    let noise = Bytes::from(noise);
    let heavy = (1..=CLIENTS).map(|number| Heavy {
        random: StdRng::seed_from_u64(seed + number),
        endpoints: endpoints.clone(),
        noise: noise.clone(),
    });
    let mut small = tokio::spawn(small_client(endpoints.clone()));
    let time = Duration::from_secs(rounds(45, 1800) as u64);
    let peak = tokio::select! {
        failed = try_join_all(heavy.map(Heavy::run)) => failed.map(|_| 0),
        failed = &mut small => failed?.map(|()| 0),
        peak = supervise(&mut members, StdRng::seed_from_u64(seed), time) => peak,
    };
    small.abort();
    let peak = peak.with_context(|| format!("seed {seed}"))?;
    members.wait_healthy(TIMEOUT).await?;
    let status = members.status(0).await?;
    let (revision, mib) = (
        status.header.unwrap_or_default().revision,
        status.db_size >> 20,
    );
    say(&format!(
        "peak {peak} MiB; revision {revision}, database {mib} MiB"
    ));
    Ok(())
}
