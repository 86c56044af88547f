//! Freezes thousands of watchers of a member in a cgroup, which must live and serve a sound client.
//!
//! Only cgroup v2 charges a member for its sockets, and this machine may have v1. So the crowds run
//! here, and again in a guest.

#![cfg(target_arch = "x86_64")]
#![expect(clippy::print_stdout, reason = "the suite reports its figures")]

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::faults::memory_limit::MemoryLimit;
use ballast_e2e::host::guest;
use ballast_e2e::load::requests::{random_bytes, watch_prefix};
use ballast_e2e::servers::store_server::{Program, StoreServer};
use ballast_testkit::frozen::{Frozen, Protocol};
use futures::{StreamExt as _, stream};
use rustix::process::{Resource, getrlimit, setrlimit};

const WATCHED: &str = "watched";
const OWN: &str = "own";
const LARGE: &str = "large";
const LARGE_BYTES: usize = 900_000;
/// An empty member must accept this many watchers for each MiB of its limit.
const WATCHERS_PER_MIB: u64 = 10;
const JSON: Protocol = Protocol::Json;
/// With this window, the socket fills first.
const GRPC: Protocol = Protocol::Grpc {
    window_bytes: 1 << 20,
};

/// Frozen watchers of one key, each on its own connection.
#[derive(Clone, Copy, Debug)]
struct Crowd {
    limit_mib: u64,
    watchers: usize,
    protocol: Protocol,
    writes: usize,
    value_bytes: usize,
}

impl Crowd {
    /// Whether the member is so full with these watchers that it may refuse the next.
    fn may_refuse_after(self, accepted: usize) -> bool {
        accepted as u64 >= self.limit_mib * WATCHERS_PER_MIB
    }
}

const fn crowd(limit_mib: u64, watchers: usize, protocol: Protocol) -> Crowd {
    Crowd {
        limit_mib,
        watchers,
        protocol,
        writes: 60,
        value_bytes: 6000,
    }
}

const CROWDS: [Crowd; 6] = [
    crowd(128, 1000, JSON),
    crowd(128, 1000, GRPC),
    crowd(256, 2000, GRPC),
    crowd(512, 2000, JSON),
    // The connections alone would take most of the budget, so the member refuses some.
    crowd(128, 2000, GRPC),
    // The copies of a single event exceed the limit.
    Crowd {
        writes: 5,
        value_bytes: 175_000,
        ..crowd(128, 1000, GRPC)
    },
];

#[tokio::test]
async fn the_member_lives_on_this_machine() -> Result<()> {
    serve_beside_each_crowd().await
}

#[tokio::test]
async fn the_member_lives_under_cgroup_v2() -> Result<()> {
    if guest::is_inside() {
        warn_of_less_memory().await?;
        return serve_beside_each_crowd().await;
    }

    let this_test = "frozen::the_member_lives_under_cgroup_v2";
    println!("{}", guest::run_tests(this_test, Duration::from_mins(30))?);
    Ok(())
}

async fn warn_of_less_memory() -> Result<()> {
    let cgroup = MemoryLimit::create(512 << 20)?;
    fs::write(cgroup.file("memory.high"), "200M")?;
    let mut member = start_in(&cgroup).await?;
    member.wait_for_log("memory.high is below").await?;

    fs::write(cgroup.file("memory.max"), "256M")?;
    member.wait_for_log("the memory limit is lower").await?;
    member.client()?.kv.put(put(LARGE, LARGE_BYTES)).await?;
    Ok(())
}

async fn start_in(cgroup: &MemoryLimit) -> Result<StoreServer> {
    let enter = format!(r#"echo $$ >'{}'; exec "$@""#, cgroup.processes().display());
    let mut member = StoreServer::prepare(&Program::under_test()?, &[])?;
    member.add_wrapper(&["sh", "-ec", &enter, "sh"]);
    member.restart().await?;
    Ok(member)
}

async fn serve_beside_each_crowd() -> Result<()> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;

    for crowd in CROWDS {
        let cgroup = MemoryLimit::create(crowd.limit_mib << 20)?;
        let mut member = start_in(&cgroup).await?;
        let served = serve_beside(crowd, &member, &cgroup).await;
        ensure!(member.alive()?, "the member was killed beside {crowd:?}");
        served.with_context(|| format!("beside {crowd:?}:\n{}", member.log_tail()))?;
    }
    Ok(())
}

async fn serve_beside(crowd: Crowd, member: &StoreServer, cgroup: &MemoryLimit) -> Result<()> {
    let mut sound = member.client()?;
    sound.kv.put(put(LARGE, LARGE_BYTES)).await?;
    let requests = stream::iter([watch_prefix(OWN)]).chain(stream::pending());
    let mut events = sound.watch.watch(requests).await?.into_inner();
    events.message().await?;

    let (address, mut frozen) = (member.endpoint().parse()?, Vec::new());
    for _ in 0..crowd.watchers {
        match Frozen::watch(address, crowd.protocol, WATCHED).await {
            Ok(watcher) => frozen.push(watcher),
            Err(_) if crowd.may_refuse_after(frozen.len()) => break,
            Err(error) => return Err(error),
        }
    }

    // The sound client has the largest responses of all, and its watch would not survive a reset.
    let idle_mib = held_mib(cgroup)?;
    let mut peak_mib = idle_mib;
    for _ in 0..crowd.writes {
        sound.kv.put(put(WATCHED, crowd.value_bytes)).await?;
        sound.kv.put(put(OWN, crowd.value_bytes)).await?;
        let event = events.message().await?;
        ensure!(event.is_some_and(|response| response.events.len() == 1));
        let large = pb::RangeRequest {
            key: LARGE.into(),
            ..Default::default()
        };
        sound.kv.range(large).await?;
        peak_mib = peak_mib.max(held_mib(cgroup)?);
    }

    let accepted = frozen.len();
    let reset = frozen.iter().filter(|watcher| watcher.is_reset()).count();
    println!("{crowd:?}: from {idle_mib} to {peak_mib} MiB, and {reset} of {accepted} were reset");
    Ok(())
}

fn put(key: &'static str, bytes: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        value: random_bytes(bytes),
        ..Default::default()
    }
}

/// The cgroup's anonymous memory, and under v2 its sockets and the kernel's structures.
fn held_mib(cgroup: &MemoryLimit) -> Result<u64> {
    let mut held = 0;
    for line in fs::read_to_string(cgroup.file("memory.stat"))?.lines() {
        if let Some(("rss" | "anon" | "sock" | "kernel", bytes)) = line.split_once(' ') {
            held += bytes.parse::<u64>()?;
        }
    }
    Ok(held >> 20)
}
