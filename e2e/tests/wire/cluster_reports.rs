//! Reproduces public bug reports that need several members.
//!
//! `BALLAST_STORE=etcd` runs them on real etcd. Those of one member are in `reports.rs` and
//! `server/tests/wire`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::puts::{put, put_many};
use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::checks::slow_reader::SlowReader;
use ballast_e2e::faults::network::{Links, Network};
use ballast_e2e::load::service::keep_alive;
use ballast_e2e::progress::say;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Client, Program};
use ballast_e2e::wait::{self, wait_for};
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc::UnboundedSender;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};

/// How long to wait for something that must happen.
const TIMEOUT: Duration = Duration::from_mins(1);
/// How long to wait for a response that may never come.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// For tests that count revisions and so cannot repeat a put: a stall of the machine must not cause
/// an election.
const STEADY_LEADER: &str = "--election-timeout=5000";

fn get(key: &str, serializable: bool) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.to_owned().into(),
        serializable,
        ..pb::RangeRequest::default()
    }
}

async fn start_three(flags: &[&str]) -> Result<Members> {
    Members::start(Setup::new(Program::chosen()?, flags), 3).await
}

fn ensure_error<T: std::fmt::Debug>(
    answer: Result<T, Status>,
    code: Code,
    text: &str,
) -> Result<()> {
    let status = answer.expect_err("the request must fail");
    ensure!(
        status.code() == code && status.message() == text,
        "{status:?} instead of {code:?} {text:?}"
    );
    Ok(())
}

fn create(key: &str, end: &str) -> pb::WatchRequest {
    let request = pb::WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        prev_kv: true,
        ..pb::WatchCreateRequest::default()
    };
    pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(request)),
    }
}

struct WatchStream {
    requests: UnboundedSender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl WatchStream {
    /// Opens a stream with a first watch, because etcd sends no headers before that.
    async fn open(client: &Client, leader: bool, (key, end): (&str, &str)) -> Result<Self, Status> {
        let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
        let _ = requests.send(create(key, end));
        let mut request = tonic::Request::new(UnboundedReceiverStream::new(receiver));
        if leader {
            let value = "true".parse().expect("a valid header value");
            request.metadata_mut().insert("hasleader", value);
        }
        let responses = client.watch.clone().watch(request).await?.into_inner();
        Ok(Self {
            requests,
            responses,
        })
    }

    fn send(&self, union: RequestUnion) -> Result<()> {
        Ok(self.requests.send(pb::WatchRequest {
            request_union: Some(union),
        })?)
    }

    async fn next(&mut self) -> Result<pb::WatchResponse> {
        let next = tokio::time::timeout(TIMEOUT, self.responses.message());
        next.await
            .context("no watch response in time")??
            .context("the stream ended")
    }
}

/// etcd-io/etcd#17529 on a follower: a stalled watcher receives every event in order, or is
/// canceled as compacted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_reader_on_a_follower_is_never_skipped() -> Result<()> {
    const WATCHERS: usize = 20;
    const REVISIONS: i64 = 3_000;
    let members = start_three(&[STEADY_LEADER]).await?;
    let follower = members.follower().await?;
    let mut slow = WatchStream::open(&members.client(follower)?, false, ("s/", "s0")).await?;
    for _ in 1..WATCHERS {
        slow.requests.send(create("s/", "s0"))?;
    }
    for _ in 0..WATCHERS {
        ensure!(slow.next().await?.created);
    }
    put_many(&members.clients()?, REVISIONS as usize, |n| {
        put(format!("s/{:02}", n % 50), vec![b'x'; 1024])
    })
    .await?;
    let head = 1 + REVISIONS;
    let compaction = pb::CompactionRequest {
        revision: head - 5,
        physical: false,
    };
    // Use another connection, since the first is blocked by unread events.
    members.client(follower)?.kv.compact(compaction).await?;
    let mut reader = SlowReader::new(WATCHERS, head);
    while !reader.is_done() {
        reader.observe(slow.next().await?)?;
    }
    say(&format!(
        "p08: {} watchers were canceled, {} received all events",
        reader.canceled, reader.whole
    ));
    Ok(())
}

/// etcd-io/etcd#15220, on every member at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_agrees_with_the_events_around_it_on_every_member() -> Result<()> {
    const WRITES: usize = 600;
    let members = start_three(&[STEADY_LEADER]).await?;
    let mut watchers = tokio::task::JoinSet::new();
    for client in members.clients()? {
        let mut stream = WatchStream::open(&client, false, ("pr/", "pr0")).await?;
        ensure!(stream.next().await?.created);
        watchers.spawn(async move {
            let (mut seen, mut progress, mut answers) = (1, 1, 0);
            let mut tick = tokio::time::interval(Duration::from_millis(5));
            while seen < WRITES as i64 + 1 || answers == 0 {
                let response = tokio::select! {
                    _ = tick.tick() => {
                        stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))?;
                        continue;
                    }
                    response = stream.next() => response?,
                };
                let header = response.header.context("no header")?.revision;
                if response.events.is_empty() {
                    ensure!(header >= seen, "progress {header} after an event at {seen}");
                    progress = progress.max(header);
                    answers += 1;
                }
                for event in response.events {
                    let revision = event.kv.context("the event has no key-value")?.mod_revision;
                    ensure!(
                        revision > progress,
                        "an event at {revision} after progress {progress}"
                    );
                    ensure!(revision == seen + 1, "{revision} after {seen}");
                    seen = revision;
                }
            }
            Ok(())
        });
    }
    put_many(&members.clients()?, WRITES, |n| {
        put(format!("pr/{}", n % 7), n.to_string())
    })
    .await?;
    while let Some(watched) = watchers.join_next().await {
        watched??;
    }
    Ok(())
}

/// etcd-io/etcd#10743, #10819: watch streams when two of three members are down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_a_stream_that_requires_a_leader_ends() -> Result<()> {
    let mut members = start_three(&[]).await?;
    let client = members.client(0)?;
    let mut strict = WatchStream::open(&client, true, ("jk/1", "")).await?;
    let mut patient = WatchStream::open(&client, false, ("jk/1", "")).await?;
    for stream in [&mut strict, &mut patient] {
        ensure!(stream.next().await?.created);
    }
    members.all[1].kill()?;
    members.all[2].kill()?;
    let killed_at = wait::now();
    let ended = tokio::time::timeout(TIMEOUT, strict.responses.message()).await;
    let status = ended.context("the stream stays open")?.err();
    let status = status.context("the stream ended without an error")?;
    let took = killed_at.elapsed();
    ensure!(
        status.code() == Code::Unavailable && status.message() == "etcdserver: no leader",
        "{status:?}"
    );
    ensure!(
        took < Duration::from_secs(8),
        "the stream ended after {took:?}; three election timeouts are 3 s"
    );
    // A new stream is rejected, either when it opens or at its first watch.
    let again = async {
        let mut late = WatchStream::open(&client, true, ("jk/1", "")).await?;
        while late.responses.message().await?.is_some() {}
        Ok::<_, Status>(())
    };
    let refusal = tokio::time::timeout(TIMEOUT, again).await?;
    ensure_error(refusal, Code::Unavailable, "etcdserver: no leader")?;
    // The stream without `hasleader` stays open, and receives events once the quorum is back.
    for index in [1, 2] {
        members.all[index].server.spawn()?;
    }
    members.wait_healthy(TIMEOUT).await?;
    client.clone().kv.put(put("jk/1", "v")).await?;
    ensure!(patient.next().await?.events.len() == 1);
    Ok(())
}

async fn hash(client: &Client, revision: i64) -> Result<pb::HashKvResponse, Status> {
    let request = pb::HashKvRequest { revision };
    Ok(client
        .maintenance
        .clone()
        .hash_kv(request)
        .await?
        .into_inner())
}

/// etcd-io/etcd#14457, #18337: members have equal hashes around a compacted deletion, also after a
/// restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_hash_alike_around_a_compacted_delete() -> Result<()> {
    const KEYS: i64 = 50;
    let mut members = start_three(&[]).await?;
    let mut kv = members.client(0)?.kv;
    for n in 0..KEYS {
        kv.put(put(format!("h/{n:02}"), n.to_string())).await?;
    }
    members.all[1].kill()?;
    for n in 0..KEYS {
        let delete = pb::DeleteRangeRequest {
            key: format!("h/{n:02}").into(),
            ..pb::DeleteRangeRequest::default()
        };
        wait_for("a quorum deletes", TIMEOUT, || {
            let (mut kv, delete) = (kv.clone(), delete.clone());
            async move { Ok(Some(kv.delete_range(delete).await?)) }
        })
        .await?;
    }
    members.all[1].server.restart().await?;
    let head = 1 + 2 * KEYS;
    // Compact at one of the deletions.
    let compacted = 1 + KEYS + KEYS / 2;
    kv.compact(pb::CompactionRequest {
        revision: compacted,
        physical: true,
    })
    .await?;
    for round in 0..2 {
        for revision in [compacted, head] {
            let same = || async {
                let mut found = BTreeMap::new();
                for client in members.clients()? {
                    let answer = hash(&client, revision).await?;
                    let hash = (answer.hash, answer.hash_revision);
                    // A member stores the hash of its compaction, which has the previous compact
                    // revision. A restart drops it, so hashes are compared per compact revision.
                    let first = found.entry(answer.compact_revision).or_insert(hash);
                    ensure!(*first == hash, "{found:?} and {hash:?} at {revision}");
                }
                let kinds = if revision == compacted { 2 } else { 1 };
                ensure!(found.len() <= kinds, "{found:?} at {revision}");
                Ok(Some(()))
            };
            wait_for("equal hashes", TIMEOUT, same).await?;
        }
        for client in members.clients()? {
            ensure_error(
                hash(&client, compacted - 1).await,
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted",
            )?;
            ensure_error(
                hash(&client, head + 1).await,
                Code::OutOfRange,
                "etcdserver: mvcc: required revision is a future revision",
            )?;
        }
        if round == 0 {
            members.all[2].kill()?;
            members.all[2].server.restart().await?;
        }
    }
    Ok(())
}

/// Cuts the peer links between one member and the others.
fn isolate(members: &Members, member: usize, others: &[usize]) -> Result<()> {
    let number = members.all[member].number()?;
    let mut links = Links::default();
    for &index in others {
        links.cut_both(number, members.all[index].number()?);
    }
    members.setup.network()?.set(&links)
}

/// etcd-io/etcd#15247, #12528: the leader is paused while clients renew a lease through the other
/// members, and resumes partitioned. It must neither expire the lease nor renew it alone.
#[test]
fn a_paused_leader_expires_no_lease_that_other_members_renewed() -> Result<()> {
    const TTL: i64 = 6;
    Network::run(|network| async move {
        let mut setup = Setup::new(Program::chosen()?, &[]);
        setup.network = Some(network);
        let mut members = Members::start(setup, 3).await?;
        let leader = members.leader().await?;
        let others: Vec<usize> = (0..3).filter(|&index| index != leader).collect();
        let mut first = members.client(others[0])?;
        let grant = pb::LeaseGrantRequest { ttl: TTL, id: 15 };
        first.lease.lease_grant(grant).await?;
        let leased = pb::PutRequest {
            lease: 15,
            ..put("st/1", "v")
        };
        first.kv.put(leased).await?;
        let followers = [members.client(others[0])?, members.client(others[1])?];
        let renew = async |secs: u64| -> Result<usize> {
            let mut kept = 0;
            for n in 0..secs {
                let mut client = followers[n as usize % 2].clone();
                let answer =
                    tokio::time::timeout(ATTEMPT_TIMEOUT, keep_alive(&mut client, 15)).await;
                if let Ok(Ok(ttl)) = answer {
                    ensure!(ttl == TTL, "a keepalive was answered with {ttl}");
                    kept += 1;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Ok(kept)
        };
        members.all[leader].pause()?;
        let kept = renew(10).await?;
        ensure!(kept >= 4, "only {kept} keepalives were answered");
        // The old leader resumes without a connection to the others.
        isolate(&members, leader, &others)?;
        members.all[leader].resume()?;
        let mut old = members.client(leader)?;
        let mut kv = old.kv.clone();
        let (alone, read, renewed) = tokio::join!(
            tokio::time::timeout(ATTEMPT_TIMEOUT, keep_alive(&mut old, 15)),
            tokio::time::timeout(ATTEMPT_TIMEOUT, kv.range(get("st/1", false))),
            renew(4)
        );
        renewed?;
        ensure!(
            !matches!(alone, Ok(Ok(ttl)) if ttl > 0),
            "a partitioned leader acknowledged a keepalive: {alone:?}"
        );
        ensure!(
            !matches!(read, Ok(Ok(_))),
            "a partitioned leader served a linearizable read: {read:?}"
        );
        members.setup.network()?.set(&Links::default())?;
        // Recovery may take longer than the TTL, so the renewals continue.
        tokio::select! {
            healthy = members.wait_healthy(TIMEOUT) => healthy?,
            Err(error) = renew(TIMEOUT.as_secs()) => return Err(error),
        }
        renew(3).await?;
        for client in members.clients()? {
            let read = client
                .kv
                .clone()
                .range(get("st/1", false))
                .await?
                .into_inner();
            ensure!(read.count == 1, "the key is gone");
            let revision = read.header.context("no header")?.revision;
            ensure!(revision == 2, "the store is at revision {revision}");
        }
        wait_for("the lease expires", TIMEOUT, || async {
            let read = first.kv.clone().range(get("st/1", false)).await?;
            Ok((read.into_inner().count == 0).then_some(()))
        })
        .await
    })
}

/// etcd-io/etcd#12291, #13019: a lease keeps its TTL although the wall clocks of the leader and of
/// its successor jump.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_jumps_do_not_affect_leases_across_a_leader_change() -> Result<()> {
    const TTL: i64 = 10;
    let program = Program::chosen()?;
    if program.is_etcd() {
        // libfaketime cannot shift the clock of etcd, which is linked statically.
        return Ok(());
    }
    let mut setup = Setup::new(program, &[]);
    setup.clocks = true;
    let members = Members::start(setup, 3).await?;
    let mut client = members.client(0)?;
    let granted = wait::now();
    let grant = pb::LeaseGrantRequest { ttl: TTL, id: 16 };
    client.lease.lease_grant(grant).await?;
    let leased = pb::PutRequest {
        lease: 16,
        ..put("cj/1", "v")
    };
    client.kv.put(leased).await?;
    let leader = members.leader().await?;
    members.all[leader].set_clock("+86400")?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let next = (leader + 1) % 3;
    members.all[next].set_clock("-3600")?;
    members.move_leader(next).await?;
    let moved = wait::now();
    tokio::time::sleep(Duration::from_secs(2)).await;
    members.all[next].set_clock("+3600")?;
    let ttl = Duration::from_secs(TTL.unsigned_abs());
    wait_for("the lease expires", ttl + TIMEOUT, || async {
        let mut kv = client.kv.clone();
        let answer = kv.range(get("cj/1", false)).await?.into_inner();
        Ok((answer.count == 0).then_some(()))
    })
    .await?;
    ensure!(
        granted.elapsed() >= ttl,
        "expired after {:?}",
        granted.elapsed()
    );
    // A new leader may restart the TTL, but not extend it further.
    let late = moved.elapsed().saturating_sub(ttl);
    ensure!(late < Duration::from_secs(6), "{late:?} late");
    Ok(())
}

/// etcd-io/etcd#9374, #14857, #19261, #5197, with the requests sent to a follower.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_answers_extreme_ttls_like_etcd() -> Result<()> {
    let members = start_three(&[]).await?;
    let mut client = members.client(members.follower().await?)?;
    let grant = |ttl, id| pb::LeaseGrantRequest { ttl, id };
    for ttl in [1, 0, -5] {
        let answer = client.lease.lease_grant(grant(ttl, 0)).await?.into_inner();
        ensure!(answer.ttl == 2 && answer.id > 0, "{ttl}: {answer:?}");
    }
    client.lease.lease_grant(grant(9_000_000_000, 0)).await?;
    ensure_error(
        client.lease.lease_grant(grant(9_000_000_001, 0)).await,
        Code::OutOfRange,
        "etcdserver: too large lease TTL",
    )?;
    client.lease.lease_grant(grant(100, 42)).await?;
    ensure_error(
        client.lease.lease_grant(grant(100, 42)).await,
        Code::FailedPrecondition,
        "etcdserver: lease already exists",
    )?;
    let renewed = wait::now();
    ensure!(keep_alive(&mut client, 42).await? == 100);
    ensure!(keep_alive(&mut client, 777).await? == 0);
    let unknown = pb::LeaseTimeToLiveRequest {
        id: 777,
        keys: true,
    };
    ensure!(
        client
            .lease
            .lease_time_to_live(unknown)
            .await?
            .into_inner()
            .ttl
            == -1
    );
    let known = pb::LeaseTimeToLiveRequest { id: 42, keys: true };
    let lease = client.lease.lease_time_to_live(known).await?.into_inner();
    let least = 99 - renewed.elapsed().as_secs() as i64;
    ensure!(lease.granted_ttl == 100 && lease.ttl >= least, "{lease:?}");
    ensure_error(
        client
            .lease
            .lease_revoke(pb::LeaseRevokeRequest { id: 777 })
            .await,
        Code::NotFound,
        "etcdserver: requested lease not found",
    )
}

async fn member_list(client: &Client, linearizable: bool) -> Result<Vec<pb::Member>> {
    let mut cluster = client.cluster.clone();
    let call = cluster.member_list(pb::MemberListRequest { linearizable });
    let answer = tokio::time::timeout(TIMEOUT, call)
        .await
        .context("no answer")?;
    Ok(answer?.into_inner().members)
}

/// etcd-io/etcd#11633, #19557: only a learner in sync is promoted, and that survives a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_is_promoted_once_it_is_in_sync_and_stays_promoted() -> Result<()> {
    let mut members = Members::start(Setup::new(Program::chosen()?, &[]), 1).await?;
    let mut client = members.client(0)?;
    let joining = members.add_unstarted(true).await?;
    let all = member_list(&client, true).await?;
    let id = all
        .iter()
        .find(|member| member.is_learner)
        .context("no learner is listed")?
        .id;
    let promote = |id| pb::MemberPromoteRequest { id };
    ensure_error(
        client.cluster.member_promote(promote(id)).await,
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader",
    )?;
    ensure_error(
        client.cluster.member_promote(promote(1)).await,
        Code::NotFound,
        "etcdserver: member not found",
    )?;
    members.all[joining].server.spawn()?;
    members.promote(joining).await?;
    members.wait_healthy(TIMEOUT).await?;
    ensure_error(
        client.cluster.member_promote(promote(id)).await,
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member",
    )?;
    for member in &mut members.all {
        member.kill()?;
    }
    for member in &mut members.all {
        member.server.spawn()?;
    }
    members.wait_healthy(TIMEOUT).await?;
    for client in members.clients()? {
        let all = member_list(&client, true).await?;
        ensure!(
            all.len() == 2 && all.iter().all(|member| !member.is_learner),
            "{all:?}"
        );
    }
    members.add_unstarted(true).await?;
    ensure_error(
        client
            .cluster
            .member_add(pb::MemberAddRequest {
                peer_ur_ls: vec!["http://127.0.0.1:9".to_owned()],
                is_learner: true,
            })
            .await,
        Code::FailedPrecondition,
        "etcdserver: too many learner members in cluster",
    )
}

/// etcd-io/etcd#15243, #7134. On etcd, a voter that never starts costs the quorum, and only local
/// reads still work. On Ballast it votes only once it has caught up, so all requests work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_never_starts_does_not_cost_the_quorum() -> Result<()> {
    let members = Members::start(Setup::new(Program::chosen()?, &[]), 1).await?;
    let mut client = members.client(0)?;
    client.kv.put(put("k", "v")).await?;
    client
        .cluster
        .member_add(pb::MemberAddRequest {
            peer_ur_ls: vec!["http://127.0.0.1:9".to_owned()],
            is_learner: false,
        })
        .await?;
    let quorum_stays = !members.setup.program.is_etcd();
    let timeout = if quorum_stays {
        TIMEOUT
    } else {
        ATTEMPT_TIMEOUT
    };
    let lister = client.clone();
    let has_quorum = || async {
        matches!(
            tokio::time::timeout(timeout, member_list(&lister, true)).await,
            Ok(Ok(_))
        )
    };
    if !quorum_stays {
        // The leader steps down after an election timeout.
        wait_for("the quorum is gone", TIMEOUT, || async {
            Ok((!has_quorum().await).then_some(()))
        })
        .await?;
    }
    for _ in 0..3 {
        ensure!(has_quorum().await == quorum_stays);
        ensure!(member_list(&client, false).await?.len() == 2);
        let read = client.kv.range(get("k", true)).await?.into_inner();
        ensure!(read.count == 1);
        let read = tokio::time::timeout(timeout, client.kv.range(get("k", false))).await;
        ensure!(matches!(read, Ok(Ok(_))) == quorum_stays, "{read:?}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// openstack-experimental/keystone#1329, databendlabs/openraft#1808: a member that joins after the
/// log was purged gets the data and the member list by snapshot, even across a leader change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_catches_up_by_snapshot_though_the_leader_dies() -> Result<()> {
    const PUTS: usize = 5_000;
    let flags = ["--snapshot-count=100", "--snapshot-catchup-entries=50"];
    let mut members = start_three(&flags).await?;
    put_many(&members.clients()?, PUTS, |n| {
        put(format!("sn/{n:04}"), vec![b'x'; 1024])
    })
    .await?;
    for round in 0..2 {
        let joining = members.add(true).await?;
        let leader = members.leader().await?;
        members.all[leader].kill()?;
        members.all[leader].server.spawn()?;
        // The killed member may still be starting.
        members.promote(joining).await?;
        members.wait_healthy(TIMEOUT).await?;
        wait_for("the same index on all", TIMEOUT, || async {
            let mut applied = BTreeSet::new();
            for index in members.present() {
                let status = members.status(index).await?;
                applied.insert((status.raft_applied_index, status.is_learner));
            }
            ensure!(applied.len() == 1, "{applied:?}");
            Ok(Some(()))
        })
        .await?;
        let mut lists = BTreeSet::new();
        for client in members.clients()? {
            let list = member_list(&client, true).await?;
            let mut ids: Vec<(u64, bool)> = list.iter().map(|m| (m.id, m.is_learner)).collect();
            ids.sort_unstable();
            lists.insert(ids);
            let all = pb::RangeRequest {
                range_end: "sn0".into(),
                count_only: true,
                ..get("sn/", true)
            };
            let count = client.kv.clone().range(all).await?.into_inner().count;
            ensure!(count == PUTS as i64, "{count} keys");
        }
        ensure!(lists.len() == 1, "{lists:x?}");
        ensure!(lists.iter().all(|list| list.len() == 4), "{lists:x?}");
        let id = members.id(joining).await?;
        members.remove(joining, id).await?;
        say(&format!("p23: round {round}, a snapshot to {id:x}"));
        put_many(&members.clients()?, 300, |n| put(format!("sn/{n:04}"), "y")).await?;
    }
    Ok(())
}
