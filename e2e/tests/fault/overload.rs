//! Sends a seeded mix of large calls, stalled readers, restarts and snapshots to three members with
//! little memory. None may exceed its limit, and a small client must be served all along.
//!
//! The large calls may wait, fail or be refused. `BALLAST_SEED=n` draws the same calls again, and
//! `BALLAST_ROUNDS` gives the number of rounds.

use std::any::Any;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::checks::small_members::{self, check_memory, small_client};
use ballast_e2e::progress::say;
use ballast_e2e::servers::members::Members;
use ballast_e2e::servers::store_server::Client;
use ballast_e2e::suites::rounds;
use ballast_e2e::wait::{TIMEOUT, now};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use pb::request_op::Request;
use pb::watch_request::RequestUnion;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, RngCore as _, SeedableRng as _};

const CLIENTS: u64 = 6;
/// With values of up to a megabyte, the store outgrows a member's memory.
const KEYS: u32 = 1500;
/// The revisions that a compaction keeps.
const HISTORY: i64 = 1000;
/// The unread responses that each client keeps open.
const STALLED_MAX: usize = 6;
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Each round begins with the kill of a member, which stays down for half of it or not at all.
const ROUND: Duration = Duration::from_secs(15);

/// In each phase about half of the kinds of calls rest. Some faults need a run of one kind, which
/// a steady mix would interrupt.
const PHASE_SECS: u64 = 5;
/// The first phases have all kinds, and fill the store.
const FULL_PHASES: u64 = 3;
/// Each kind with its weight.
const KINDS: [(Kind, u32); 10] = [
    (Kind::Puts, 7),
    (Kind::SingleDeletes, 2),
    (Kind::Delete, 1),
    (Kind::Txn, 1),
    (Kind::Range, 2),
    (Kind::UnreadRange, 1),
    (Kind::RangeStream, 2),
    (Kind::Watch, 3),
    (Kind::Compaction, 1),
    (Kind::Maintenance, 1),
];

#[derive(Clone, Copy)]
enum Kind {
    Puts,
    SingleDeletes,
    Delete,
    Txn,
    Range,
    UnreadRange,
    RangeStream,
    Watch,
    Compaction,
    Maintenance,
}

type Stalled = Option<Box<dyn Any + Send>>;

struct Heavy {
    /// All clients share these, and so are in the same phase.
    seed: u64,
    started: Instant,
    random: StdRng,
    endpoints: Vec<String>,
    noise: Bytes,
}

impl Heavy {
    fn kind(&mut self) -> Kind {
        let phase = self.started.elapsed().as_secs() / PHASE_SECS;
        let mut of_phase = StdRng::seed_from_u64(self.seed ^ (phase << 32));
        let mut kinds = KINDS.to_vec();
        kinds.retain(|_| phase < FULL_PHASES || of_phase.random());
        let chosen = kinds.choose_weighted(&mut self.random, |(_, weight)| *weight);
        chosen.map_or(Kind::Puts, |(kind, _)| *kind)
    }

    fn key(&mut self) -> Bytes {
        format!("/k/{:04}", self.random.random_range(0..KEYS)).into()
    }

    fn put(&mut self) -> pb::PutRequest {
        // A run of small values misleads whatever adapts to the sizes that it has seen.
        let key = self.key();
        let bytes_max = if &key[..] < b"/k/0500".as_slice() {
            1_000
        } else {
            [300_000, 1_000_000][self.random.random_range(0..2)]
        };
        pb::PutRequest {
            key,
            value: self.noise.slice(..self.random.random_range(0..bytes_max)),
            prev_kv: self.random.random(),
            ..Default::default()
        }
    }

    fn range(&mut self) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.key(),
            range_end: "/l".into(),
            limit: [-1, 0, 3, 100, 10_000][self.random.random_range(0..5)],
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

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end, prev_kv) = (self.key(), self.key(), self.random.random());
        let range_end = range_end.min([&key[..5], b"99"].concat().into());
        pb::DeleteRangeRequest {
            key,
            range_end,
            prev_kv,
        }
    }

    fn txn(&mut self) -> pb::TxnRequest {
        let request = |_| match self.random.random_range(0..8) {
            0 => Request::RequestPut(self.put()),
            1 => Request::RequestDeleteRange(self.delete()),
            _ => Request::RequestRange(self.range()),
        };
        let ops = (0..3).map(request).map(Some);
        pb::TxnRequest {
            success: ops.map(|request| pb::RequestOp { request }).collect(),
            ..Default::default()
        }
    }

    async fn call(&mut self, mut client: Client) -> Result<Stalled> {
        let revision = client.status().await?.header.unwrap_or_default().revision;
        match self.kind() {
            Kind::Puts => self.put_many(&client).await,
            Kind::SingleDeletes => {
                for _ in 0..self.random.random_range(1..200) {
                    let request = pb::DeleteRangeRequest {
                        key: self.key(),
                        ..Default::default()
                    };
                    client.kv.delete_range(request).await?;
                }
            }
            Kind::Delete => drop(client.kv.delete_range(self.delete()).await?),
            Kind::Txn => drop(client.kv.txn(self.txn()).await?),
            Kind::Range => {
                let request = pb::RangeRequest {
                    sort_target: self.random.random_range(0..5),
                    ..self.range()
                };
                client.kv.range(request).await?;
            }
            Kind::UnreadRange => {
                let mut grpc = tonic::client::Grpc::new(client.channel);
                grpc.ready().await?;
                let codec = ballast_api::codec::Codec::<_, pb::RangeResponse>::default();
                let (request, path) = (tonic::Request::new(self.range()), "/etcdserverpb.KV/Range");
                let unread = grpc.server_streaming(request, path.parse()?, codec).await?;
                return Ok(Some(Box::new((grpc, unread))));
            }
            Kind::RangeStream => {
                let parts = client.kv.range_stream(self.range()).await?;
                return self.read_some(parts.into_inner(), client).await;
            }
            Kind::Watch => {
                let request_union = Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
                    key: self.key(),
                    range_end: "/l".into(),
                    start_revision: (revision - self.random.random_range(0..HISTORY)).max(1),
                    prev_kv: true,
                    ..Default::default()
                }));
                let requests = futures::stream::iter([pb::WatchRequest { request_union }]);
                let events = client.watch.watch(requests).await?;
                return self.read_some(events.into_inner(), client).await;
            }
            Kind::Compaction => {
                let (revision, physical) = (revision - HISTORY, false);
                let request = pb::CompactionRequest { revision, physical };
                client.kv.compact(request).await?;
            }
            Kind::Maintenance => return self.maintain(client).await,
        }
        Ok(None)
    }

    async fn maintain(&mut self, mut client: Client) -> Result<Stalled> {
        let maintenance = &mut client.maintenance;
        match self.random.random_range(0..4) {
            0 => drop(maintenance.defragment(pb::DefragmentRequest {}).await?),
            1 => drop(maintenance.hash_kv(pb::HashKvRequest::default()).await?),
            _ => {
                let chunks = maintenance.snapshot(pb::SnapshotRequest {}).await?;
                return self.read_some(chunks.into_inner(), client).await;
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

/// Returns the highest memory that a member has had in this time.
async fn watch_memory(members: &Members, time: Duration) -> Result<u64> {
    let (started, mut peak) = (now(), 0);
    while started.elapsed() < time {
        peak = peak.max(check_memory(members)?);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(peak)
}

/// Whether all members have applied what the leader had a moment before.
async fn are_in_step(members: &Members) -> bool {
    let reads = members.iter().map(|member| async {
        let client = Client::with_timeout(&member.endpoint(), Duration::from_secs(1))?;
        anyhow::Ok(client.check_health().await?)
    });
    try_join_all(reads).await.is_ok()
}

/// Returns the peak. A member is killed only while the other two can carry on.
async fn round(members: &mut Members, random: &mut StdRng) -> Result<u64> {
    let (victim, stays_down) = (random.random_range(0..3), random.random());
    let mut peak = 0;
    let in_step = tokio::select! {
        in_step = are_in_step(members) => in_step,
        failed = watch_memory(members, Duration::MAX) => return failed,
    };
    if in_step {
        members.all[victim].kill()?;
        if stays_down {
            peak = watch_memory(members, ROUND / 2).await?;
        }
        members.all[victim].spawn()?;
    }
    let left = if in_step && stays_down {
        ROUND / 2
    } else {
        ROUND
    };
    Ok(peak.max(watch_memory(members, left).await?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_mix_of_large_calls_exceeds_the_memory_or_stops_a_small_client() -> Result<()> {
    let given = std::env::var("BALLAST_SEED").ok().map(|seed| seed.parse());
    let seed: u64 = given
        .transpose()?
        .unwrap_or_else(|| rand::random::<u32>().into());
    say(&format!("seed {seed}"));
    let mut members = small_members::start().await?;
    let endpoints: Vec<_> = members.iter().map(|member| member.endpoint()).collect();
    let mut noise = vec![0; 1_000_000];
    rand::rng().fill_bytes(&mut noise);
    let noise = Bytes::from(noise);
    let started = now();
    let heavy = (1..=CLIENTS).map(|number| Heavy {
        seed,
        started,
        random: StdRng::seed_from_u64(seed + number),
        endpoints: endpoints.clone(),
        noise: noise.clone(),
    });
    let mut small = tokio::spawn(small_client(endpoints.clone()));
    let supervise = async {
        let mut random = StdRng::seed_from_u64(seed);
        let mut peak = watch_memory(&members, ROUND)
            .await
            .with_context(|| format!("seed {seed}, round 1"))?;
        for number in 2..=rounds(3, 120) {
            let played = round(&mut members, &mut random).await;
            peak = peak.max(played.with_context(|| format!("seed {seed}, round {number}"))?);
        }
        Ok(peak)
    };
    let peak = tokio::select! {
        failed = try_join_all(heavy.map(Heavy::run)) => failed.map(|_| 0),
        failed = &mut small => failed?.map(|()| 0),
        peak = supervise => peak,
    };
    small.abort();
    let peak = peak?;
    members.wait_healthy(TIMEOUT).await?;
    let status = members.status(0).await?;
    let (revision, mib) = (
        status.header.unwrap_or_default().revision,
        status.db_size >> 20,
    );
    let logs: String = members.iter().map(|member| member.log()).collect();
    let snapshots = logs
        .matches("restarting to open the installed snapshot")
        .count();
    say(&format!(
        "peak {peak} MiB; revision {revision}, database {mib} MiB, {snapshots} snapshots installed"
    ));
    Ok(())
}
