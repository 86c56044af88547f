//! Tests watchers that start at random revisions while a writer puts, deletes and compacts.
//!
//! Some clients read late. Each watcher must receive exactly the events of its range, in order,
//! unless it is cancelled as compacted.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::harness::{Client, Server, TIMEOUT, events_of, watch_range};

type EventSummary = (String, i64, bool);

/// The writer's history, against which every stream is checked.
#[derive(Default)]
struct History {
    events: Mutex<Vec<EventSummary>>,
    head: AtomicI64,
    finished: AtomicBool,
}

struct Plan {
    revisions: i64,
    value: Vec<u8>,
    compact_every: i64,
}

fn key(rng: &mut StdRng) -> String {
    format!("k{:02}", rng.random_range(0..20))
}

fn write_all(server: &Server, history: &History, plan: &Plan, mut rng: StdRng) {
    for n in 0..plan.revisions {
        let committed = server.write(|txn| {
            let mut keys: Vec<String> =
                (0..rng.random_range(1..4)).map(|_| key(&mut rng)).collect();
            keys.sort();
            keys.dedup();
            for key in keys {
                if rng.random_bool(0.2) {
                    txn.delete_range(key.as_bytes(), b"").unwrap();
                } else {
                    txn.put(key.into(), plan.value.clone().into(), 0).unwrap();
                }
            }
        });
        history
            .events
            .lock()
            .extend(committed.events.iter().map(|event| {
                let key = String::from_utf8(event.kv.key.to_vec()).unwrap();
                (key, event.kv.mod_revision, event.kv.version == 0)
            }));
        history.head.store(committed.revision, Ordering::SeqCst);
        if plan.compact_every > 0 && n % plan.compact_every == plan.compact_every - 1 {
            let at = committed.revision - rng.random_range(0..plan.compact_every / 2);
            server.write(|txn| {
                txn.compact(at).unwrap();
            });
        }
    }
    history.finished.store(true, Ordering::SeqCst);
}

/// One watcher's request and the responses it has received.
struct Observed {
    request: pb::WatchCreateRequest,
    /// The first revision that the watcher must receive; 0 until it is created.
    from: i64,
    events: Vec<EventSummary>,
    compacted: i64,
}

fn random_request(rng: &mut StdRng, head: i64) -> pb::WatchCreateRequest {
    let (key, end) = match rng.random_range(0..4) {
        0 => (key(rng), String::new()),
        1 => ("k".to_owned(), "l".to_owned()),
        2 => (key(rng), "\0".to_owned()),
        _ => {
            let key = key(rng);
            let end = format!("{key}~");
            (key, end)
        }
    };
    let start = match rng.random_range(0..4) {
        0 => 0,
        1 => head + rng.random_range(0..20),
        _ => rng.random_range(1..head + 2),
    };
    pb::WatchCreateRequest {
        prev_kv: rng.random_bool(0.3),
        fragment: rng.random_bool(0.3),
        ..watch_range(&key, &end, start)
    }
}

/// Creates watchers while the writer runs, then reads until all expected events have arrived.
async fn run_client(
    mut client: Client,
    history: &History,
    late: bool,
    mut rng: StdRng,
) -> Vec<Observed> {
    let mut watchers: HashMap<i64, Observed> = HashMap::new();
    for id in 0..rng.random_range(1..12) {
        let head = history.head.load(Ordering::SeqCst).max(1);
        let request = random_request(&mut rng, head);
        client.create(request.clone());
        let seen = Observed {
            request,
            from: 0,
            events: Vec::new(),
            compacted: 0,
        };
        watchers.insert(id, seen);
        // Create the next watcher either at once or after the writer has advanced.
        let wait_for = head + rng.random_range(0..2) * rng.random_range(0..200);
        while history.head.load(Ordering::SeqCst) < wait_for
            && !history.finished.load(Ordering::SeqCst)
        {
            tokio::task::yield_now().await;
        }
        if !late {
            take(&mut client, &mut watchers).await;
        }
    }
    while late && !history.finished.load(Ordering::SeqCst) {
        tokio::task::yield_now().await;
    }
    let all_received = async {
        while !watchers.values().all(|seen| done(seen, history)) {
            take(&mut client, &mut watchers).await;
        }
    };
    tokio::time::timeout(TIMEOUT, all_received)
        .await
        .expect("all expected events arrive");
    watchers.into_values().collect()
}

fn done(seen: &Observed, history: &History) -> bool {
    seen.compacted > 0
        || history.finished.load(Ordering::SeqCst)
            && seen.from > 0
            && seen.events.len() >= expected(seen, &history.events.lock()).len()
}

fn expected(seen: &Observed, all: &[EventSummary]) -> Vec<EventSummary> {
    let (start, end) = (&seen.request.key, &seen.request.range_end);
    all.iter()
        .filter(|(key, revision, _)| {
            let key = key.as_bytes();
            let inside = if end.is_empty() {
                key == start
            } else {
                key >= start.as_ref() && (end.as_ref() == [0] || key < end.as_ref())
            };
            inside && *revision >= seen.from
        })
        .cloned()
        .collect()
}

/// Records the next response, if one arrives soon.
async fn take(client: &mut Client, watchers: &mut HashMap<i64, Observed>) {
    let Ok(response) = tokio::time::timeout(Duration::from_millis(20), client.next()).await else {
        return;
    };
    let seen = watchers.get_mut(&response.watch_id).unwrap();
    if response.created {
        assert!(!response.canceled);
        seen.from = match seen.request.start_revision {
            0 => response.header.unwrap().revision + 1,
            start => start,
        };
        return;
    }
    if response.canceled {
        seen.compacted = response.compact_revision;
        assert!(seen.compacted > 0);
        return;
    }
    let events = events_of(&response);
    assert!(response.header.unwrap().revision >= events.last().unwrap().1);
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        let replaced = event.r#type == 1 || kv.version > 1;
        if let Some(prev) = &event.prev_kv {
            assert!(seen.request.prev_kv && replaced && prev.key == kv.key);
            assert!(prev.mod_revision < kv.mod_revision);
        } else if seen.request.prev_kv && replaced {
            // Only a watcher that starts at the compacted revision goes on without one.
            assert_eq!(kv.mod_revision, seen.request.start_revision);
        }
    }
    seen.events.extend(events);
}

fn check(seen: &Observed, all: &[EventSummary]) {
    let expected = expected(seen, all);
    if seen.compacted == 0 {
        assert_eq!(seen.events, expected, "{:?}", seen.request);
        return;
    }
    assert_eq!(
        seen.events,
        expected[..seen.events.len()],
        "{:?}",
        seen.request
    );
    // A watcher may be cancelled only if its start or its next event was compacted. The previous
    // value of an event is compacted one revision sooner.
    let next = expected.get(seen.events.len()).map_or(seen.from, |e| e.1);
    assert!(seen.from.min(next) < seen.compacted + i64::from(seen.request.prev_kv));
}

fn run(seed: u64, plan: &Plan, streams: u64, late_share: f64) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let server = if seed.is_multiple_of(2) {
        Server::start()
    } else {
        Server::start_with_short_ring()
    };
    let history = History::default();
    let mut rng = StdRng::seed_from_u64(seed);
    std::thread::scope(|scope| {
        let writer_rng = StdRng::seed_from_u64(rng.random());
        let (server, history) = (&server, &history);
        let writer = scope.spawn(move || write_all(server, history, plan, writer_rng));
        let clients: Vec<_> = (0..streams)
            .map(|_| {
                let mut rng = StdRng::seed_from_u64(rng.random());
                let late = rng.random_bool(late_share);
                let handle = runtime.handle().clone();
                scope.spawn(move || {
                    let _inside = handle.enter();
                    let client = server.connect();
                    handle.block_on(run_client(client, history, late, rng))
                })
            })
            .collect();
        writer.join().unwrap();
        for client in clients {
            for seen in client.join().unwrap() {
                check(&seen, &history.events.lock());
            }
        }
    });
}

#[test]
fn watchers_created_during_writes_miss_nothing() {
    for seed in 0..4 {
        run(
            seed,
            &Plan {
                revisions: 2500,
                value: vec![1; 16],
                compact_every: 0,
            },
            6,
            0.2,
        );
    }
}

#[test]
fn watchers_created_during_compactions_miss_nothing_or_are_cancelled() {
    for seed in 10..14 {
        run(
            seed,
            &Plan {
                revisions: 2500,
                value: vec![1; 16],
                compact_every: 200,
            },
            6,
            0.3,
        );
    }
}

/// The values are large enough that late readers overflow their mailboxes and the ring.
#[test]
fn slow_readers_are_caught_up_without_a_gap() {
    for seed in 20..22 {
        run(
            seed,
            &Plan {
                revisions: 4000,
                value: vec![1; 4096],
                compact_every: 0,
            },
            4,
            0.7,
        );
    }
}
