//! Generates load: open loop at a fixed rate, or closed loop with a fixed concurrency.
//!
//! Promises: the open loop sends each request when it is due, without waiting for earlier
//! responses, and counts its latency from then. A server that stalls is therefore charged for every
//! request queued behind the stall. The generator uses little CPU, so the server is the bottleneck.

pub mod leases;
pub mod requests;
pub mod service;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use ballast_api::etcdserverpb::{PutRequest, RangeRequest};
use bytes::Bytes;
use tokio::sync::mpsc;

use self::requests::{key, value};
use crate::progress::say;
use crate::servers::store_server::Client;
use crate::wait;

/// In-flight requests of a closed loop.
const WORKERS: usize = 256;
const MAINTENANCE_TIMEOUT: Duration = Duration::from_mins(5);
/// Limit on in-flight requests over all connections. Only a server that is far behind reaches it.
const IN_FLIGHT_MAX: usize = 200_000;
/// How long to wait for responses after the last request is sent.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(1);

/// The kind of request to send.
#[derive(Clone, Debug)]
pub enum Kind {
    /// Puts over `keys` keys below `prefix`, one after the other.
    Put {
        prefix: String,
        keys: u64,
        value: Bytes,
    },
    /// Linearizable reads of one of the same keys.
    Get { prefix: String, keys: u64 },
}

/// A stream of requests, one every `period`.
#[derive(Clone, Debug)]
pub struct Plan {
    pub kind: Kind,
    pub period: Duration,
}

/// The results of an open-loop run.
#[derive(Clone, Debug, Default)]
pub struct Measured<T = ()> {
    /// Sorted.
    latencies: Vec<Duration>,
    /// Each answered request, from its due time until its response.
    pub requests: Vec<Range<Instant>>,
    /// What each of `requests` returned.
    pub responses: Vec<T>,
    /// For each failed request, the time from when it was due until it failed.
    failures: Vec<Duration>,
    pub elapsed: Duration,
}

impl<T> Measured<T> {
    pub fn count(&self) -> usize {
        self.latencies.len()
    }

    pub fn failed(&self) -> usize {
        self.failures.len()
    }

    /// How long each request waited for its response or its failure, sorted.
    pub fn waits(&self) -> Vec<Duration> {
        let mut waits = [&self.latencies[..], &self.failures].concat();
        waits.sort_unstable();
        waits
    }

    /// The latency that this share of the answered requests did not exceed.
    pub fn quantile(&self, share: f64) -> Duration {
        quantile(&self.latencies, share)
    }

    pub fn max(&self) -> Duration {
        self.latencies.last().copied().unwrap_or_default()
    }
}

/// Returns the nearest-rank quantile, or zero if there are no values.
pub fn quantile(sorted: &[Duration], share: f64) -> Duration {
    if sorted.is_empty() {
        return Duration::ZERO;
    }
    let rank = (share * sorted.len() as f64).ceil() as usize;
    sorted[rank.clamp(1, sorted.len()) - 1]
}

/// Sends until `stop` is set, over the given connections in turn.
pub async fn run(clients: &[Client], plan: &Plan, stop: Arc<AtomicBool>) -> Result<Measured> {
    let request = |client, number| send(client, plan.kind.clone(), number);
    open_loop(clients, plan.period, stop, request).await
}

/// Like [`run`], with the caller's requests. Each gets its number, and returns `None` if it failed.
pub async fn open_loop<T, F>(
    clients: &[Client],
    period: Duration,
    stop: Arc<AtomicBool>,
    request: impl Fn(Client, u64) -> F,
) -> Result<Measured<T>>
where
    T: Default + Send + 'static,
    F: Future<Output = Option<T>> + Send + 'static,
{
    if clients.is_empty() {
        bail!("no connection to send over");
    }
    let (sender, mut receiver) = mpsc::unbounded_channel::<(Duration, Duration, Option<T>)>();
    let started = wait::now();
    let collect = tokio::spawn(async move {
        let mut measured = Measured::default();
        while let Some((at, latency, response)) = receiver.recv().await {
            match response {
                Some(response) => {
                    measured.latencies.push(latency);
                    measured.requests.push(started + at..started + at + latency);
                    measured.responses.push(response);
                }
                None => measured.failures.push(latency),
            }
        }
        measured
    });
    let permits = Arc::new(tokio::sync::Semaphore::new(IN_FLIGHT_MAX));
    let mut sent: u64 = 0;
    while !stop.load(Ordering::Acquire) {
        let due_count = (started.elapsed().as_nanos() / period.as_nanos()) as u64;
        while sent <= due_count {
            // At the cap the generator itself waits; the latency still counts from the due time.
            let permit = Arc::clone(&permits).acquire_owned().await?;
            let due = started + due_offset(period, sent);
            let client = clients[(sent % clients.len() as u64) as usize].clone();
            let (call, sender) = (request(client, sent), sender.clone());
            tokio::spawn(async move {
                let response = call.await;
                let latency = due.elapsed();
                // The collector outlives all senders.
                let _ = sender.send((due - started, latency, response));
                drop(permit);
            });
            sent += 1;
        }
        let next: Instant = started + due_offset(period, sent);
        tokio::time::sleep_until(next.into()).await;
    }
    let elapsed = started.elapsed();
    drop(sender);
    let mut measured = tokio::time::timeout(DRAIN_TIMEOUT, collect).await??;
    measured.elapsed = elapsed;
    measured.latencies.sort_unstable();
    Ok(measured)
}

/// Sends for the given time.
pub async fn run_for(clients: &[Client], plan: &Plan, time: Duration) -> Result<Measured> {
    let stop = Arc::new(AtomicBool::new(false));
    let timer = {
        let stop = Arc::clone(&stop);
        async move {
            tokio::time::sleep(time).await;
            stop.store(true, Ordering::Release);
        }
    };
    let (measured, ()) = tokio::join!(run(clients, plan, stop), timer);
    measured
}

fn due_offset(period: Duration, times: u64) -> Duration {
    Duration::from_nanos(period.as_nanos() as u64 * times)
}

async fn send(client: Client, kind: Kind, number: u64) -> Option<()> {
    let mut kv = client.kv;
    match kind {
        Kind::Put {
            prefix,
            keys,
            value,
        } => {
            let request = PutRequest {
                key: key(&prefix, number % keys),
                value,
                ..PutRequest::default()
            };
            kv.put(request).await.ok().map(drop)
        }
        Kind::Get { prefix, keys } => {
            // A prime stride visits all keys in an order unlike that of the puts.
            let request = RangeRequest {
                key: key(&prefix, number.wrapping_mul(7_919) % keys),
                ..RangeRequest::default()
            };
            kv.range(request).await.ok().map(drop)
        }
    }
}

/// The load that maintenance is measured under: a put and a get of these keys every `period`.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    pub prefix: &'static str,
    pub keys: u64,
    pub period: Duration,
}

/// Sends `load` while `work` runs. Returns the puts' and the gets' results, and the work's
/// duration.
pub async fn load_during(
    clients: &[Client],
    load: Load,
    work: impl Future<Output = Result<()>>,
) -> Result<([Measured; 2], Duration)> {
    let [puts, gets] = [
        Plan {
            kind: Kind::Put {
                prefix: load.prefix.to_owned(),
                keys: load.keys,
                value: value(),
            },
            period: load.period,
        },
        Plan {
            kind: Kind::Get {
                prefix: load.prefix.to_owned(),
                keys: load.keys,
            },
            period: load.period,
        },
    ];
    let stop = Arc::new(AtomicBool::new(false));
    let started = wait::now();
    let work = async {
        let done = tokio::time::timeout(MAINTENANCE_TIMEOUT, work).await;
        let time = started.elapsed();
        // Continue for a second, to include requests that queued up behind the work.
        tokio::time::sleep(Duration::from_secs(1)).await;
        stop.store(true, Ordering::Release);
        done.context("the measured operation timed out")??;
        anyhow::Ok(time)
    };
    let (puts, gets, time) = tokio::try_join!(
        run(clients, &puts, Arc::clone(&stop)),
        run(clients, &gets, Arc::clone(&stop)),
        work
    )?;
    let measured = [puts, gets];
    for (what, measured) in ["put", "get"].iter().zip(&measured) {
        if measured.failed() > 0 {
            say(&format!(
                "{} {what}s of {} failed",
                measured.failed(),
                measured.count() + measured.failed()
            ));
        }
    }
    Ok((measured, time))
}

/// Sends `total` requests, `WORKERS` at a time, and returns their sorted latencies.
pub async fn closed_loop<F, T>(clients: &[Client], total: u64, call: F) -> Result<Vec<Duration>>
where
    F: Fn(Client, u64) -> T,
    T: Future<Output = Result<()>>,
{
    let next = AtomicU64::new(0);
    let workers = (0..WORKERS).map(|worker| {
        let client = &clients[worker % clients.len()];
        let (next, call) = (&next, &call);
        async move {
            let mut times = Vec::new();
            loop {
                let n = next.fetch_add(1, Ordering::Relaxed);
                if n >= total {
                    return anyhow::Ok(times);
                }
                let started = wait::now();
                call(client.clone(), n).await?;
                times.push(started.elapsed());
            }
        }
    });
    let mut times = futures::future::try_join_all(workers).await?.concat();
    times.sort_unstable();
    Ok(times)
}

pub fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_rounds_its_rank_up() {
        let values: Vec<Duration> = (1..=1_000).map(Duration::from_millis).collect();
        assert_eq!(quantile(&values, 0.5), Duration::from_millis(500));
        assert_eq!(quantile(&values, 0.99), Duration::from_millis(990));
        assert_eq!(quantile(&values, 0.999), Duration::from_millis(999));
        assert_eq!(quantile(&values, 1.0), Duration::from_secs(1));
        assert_eq!(quantile(&values[..1], 0.999), Duration::from_millis(1));
        assert_eq!(quantile(&[], 0.5), Duration::ZERO);
    }

    #[test]
    fn a_failed_request_has_a_wait_and_no_latency() {
        let [quick, slow, failure] = [1, 9, 7].map(Duration::from_secs);
        let measured: Measured = Measured {
            latencies: vec![quick, slow],
            failures: vec![failure],
            ..Measured::default()
        };
        assert_eq!(measured.waits(), [quick, failure, slow]);
        assert_eq!((measured.count(), measured.failed()), (2, 1));
    }
}
