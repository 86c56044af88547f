//! Tests watchers that resume after a restart, against a plain scan of the history.

use std::collections::HashSet;
use std::sync::Arc;

use ballast_api::etcdserverpb as pb;
use ballast_api::etcdserverpb::watch_create_request::FilterType;
use ballast_api::mvccpb::Event;
use ballast_api::mvccpb::event::EventType;
use ballast_storage::mvcc::{EventKind, Span, View};
use futures::future::join_all;
use rand::prelude::*;

use super::harness::{Client, Server, watch_range};

/// The kinds of keys, and how often each is written. The first has too many events for the index.
const KINDS: [(&str, u32); 5] = [("a", 80), ("b", 12), ("c", 5), ("d", 2), ("e", 1)];

fn random_key(kind: &str, random: &mut StdRng) -> String {
    format!("{kind}/{}", random.random_range(0..6))
}

/// Writes transactions of puts and deletes, which may change one key several times. None puts a key
/// twice, because the API refuses that.
fn write_history(server: &Server, revisions: usize, random: &mut StdRng) {
    for _ in 0..revisions {
        server.write(|txn| {
            let mut put_keys = HashSet::new();
            for _ in 0..random.random_range(1..4) {
                let (kind, _) = *KINDS.choose_weighted(random, |kind| kind.1).unwrap();
                let key = random_key(kind, random);
                let value = vec![random.random(); random.random_range(0..8_000)];
                let end = format!("{kind}0");
                match random.random_range(0..20) {
                    0 => _ = txn.delete_range(key.as_bytes(), end.as_bytes()).unwrap(),
                    1..5 => _ = txn.delete_range(key.as_bytes(), b"").unwrap(),
                    _ if put_keys.insert(key.clone()) => {
                        txn.put(key.into(), value.into(), 0).unwrap();
                    }
                    _ => {}
                }
            }
        });
    }
}

fn random_request(view: &View, random: &mut StdRng) -> pb::WatchCreateRequest {
    let (kind, _) = *KINDS.choose(random).unwrap();
    let (key, end) = match random.random_range(0..5) {
        0 => (random_key(kind, random), String::new()),
        1 => (random_key(kind, random), "\0".to_owned()),
        _ => (format!("{kind}/"), format!("{kind}0")),
    };
    let start = if random.random_ratio(1, 4) {
        view.compact_revision() + random.random_range(-1..=1)
    } else {
        random.random_range(1..=view.revision())
    };

    let filters = [FilterType::Noput, FilterType::Nodelete].map(i32::from);
    pb::WatchCreateRequest {
        prev_kv: random.random(),
        filters: filters
            .into_iter()
            .filter(|_| random.random_ratio(1, 5))
            .collect(),
        ..watch_range(&key, &end, start)
    }
}

/// What a watcher gets. The error is the compact revision with which it is cancelled.
type Outcome = Result<Vec<Event>, i64>;

fn by_plain_scan(view: &View, request: &pb::WatchCreateRequest) -> Outcome {
    let scanned = view.events(request.start_revision, usize::MAX);
    let (all, _) = scanned.map_err(|_| view.compact_revision())?;
    let span = Span::new(&request.key, &request.range_end);

    let mut wanted = Vec::new();
    for event in all {
        let (kind, filter) = match event.kind {
            EventKind::Put => (EventType::Put, FilterType::Noput),
            EventKind::Delete => (EventType::Delete, FilterType::Nodelete),
        };
        if !span.contains(&event.kv.key) || request.filters.contains(&filter.into()) {
            continue;
        }

        let prev = event.prev.filter(|_| request.prev_kv);
        let prev = prev.and_then(|revision| view.record(revision).unwrap());
        wanted.push(Event {
            r#type: kind.into(),
            kv: Some(event.kv),
            prev_kv: prev.map(Arc::unwrap_or_clone),
        });
    }
    Ok(wanted)
}

/// Resumes the watchers on one stream, and reads until its progress says that all are current.
async fn resume(mut client: Client, requests: &[pb::WatchCreateRequest]) -> Vec<Outcome> {
    for request in requests {
        client.create(request.clone());
    }
    // A stream whose watchers were all cancelled would report no progress.
    client.create(watch_range("unused", "", 0));
    client.request_progress();

    let mut outcomes = vec![Ok(Vec::new()); requests.len()];
    loop {
        let response = client.next().await;
        let Ok(watcher) = usize::try_from(response.watch_id) else {
            return outcomes;
        };
        if response.canceled {
            outcomes[watcher] = Err(response.compact_revision);
        } else if !response.created {
            outcomes[watcher].as_mut().unwrap().extend(response.events);
        }
    }
}

#[tokio::test]
async fn resumed_watchers_get_what_a_plain_scan_finds() {
    for seed in ballast_testkit::seed::several(0..4) {
        let mut random = StdRng::seed_from_u64(seed);
        let server = Server::start();
        write_history(&server, 400, &mut random);
        server.compact(random.random_range(2..100));

        // The newest events are in memory. With a limit, the others take several steps.
        let server = server.restart();
        server.hub.backlog.limit(0);
        write_history(&server, random.random_range(0..40), &mut random);

        let view = server.hub.store.view();
        let requests: Vec<_> = (0..48)
            .map(|_| random_request(&view, &mut random))
            .collect();
        let streams = requests.chunks(random.random_range(1..8));
        let outcomes = join_all(streams.map(|requests| resume(server.connect(), requests))).await;
        for (request, outcome) in requests.iter().zip(outcomes.concat()) {
            assert!(
                outcome == by_plain_scan(&view, request),
                "seed {seed}: {request:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_watcher_with_few_events_has_no_others_read() {
    let server = Server::start();
    for number in 0..500 {
        server.put(&format!("pods/{number}"), b"value");
        if number % 100 == 0 {
            server.put("roles/a", b"value");
        }
    }
    let server = server.restart();

    for (kind, events) in [("secrets", 0), ("roles", 5)] {
        let request = watch_range(&format!("{kind}/"), &format!("{kind}0"), 2);
        let outcomes = resume(server.connect(), &[request]).await;
        assert_eq!(outcomes[0].as_ref().unwrap().len(), events);
        assert_eq!(server.metrics.history_read.get(), events as u64);
    }
}

#[tokio::test]
async fn a_pass_goes_on_without_a_watcher_that_has_stopped_reading() {
    let server = Server::start();
    for number in 0..60 {
        server.put(&format!("pods/{number}"), &vec![7; 100_000]);
    }
    let server = server.restart();
    server.hub.backlog.limit(0);

    let mut stalled = server.connect();
    stalled.created(watch_range("pods/", "pods0", 2)).await;
    let outcomes = resume(server.connect(), &[watch_range("pods/", "pods0", 32)]).await;
    assert_eq!(outcomes[0].as_ref().unwrap().len(), 30);
    assert!(
        server.metrics.pending_events.get() < 30,
        "its queue is bounded"
    );
}
