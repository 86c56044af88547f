//! Tests each rule of the watch protocol separately.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use tonic::Code;

use super::harness::{Server, TICKS_NEVER, TIMEOUT, events_of, watch_range};
use crate::consensus::raft::RaftStatus;
use crate::runtime::clock;
use crate::state::watch::StreamHandle;

#[tokio::test]
async fn a_watcher_receives_only_its_range_in_order() {
    let server = Server::start();
    let mut client = server.connect();
    let created = client.created(watch_range("a", "b", 0)).await;
    assert_eq!((created.watch_id, created.canceled), (0, false));
    let header = created.header.unwrap();
    assert_eq!(
        (
            header.cluster_id,
            header.member_id,
            header.raft_term,
            header.revision
        ),
        (11, 7, 2, 1)
    );
    server.put("a1", b"x");
    server.put("b", b"x");
    server.delete("a1");
    let mut seen = Vec::new();
    while seen.len() < 2 {
        let response = client.next().await;
        assert_eq!(response.watch_id, 0);
        seen.extend(events_of(&response));
        assert_eq!(response.header.unwrap().revision, seen.last().unwrap().1);
    }
    assert_eq!(
        seen,
        [("a1".to_owned(), 2, false), ("a1".to_owned(), 4, true)]
    );
}

#[tokio::test]
async fn watch_ids_are_assigned_or_rejected_as_in_etcd() {
    let server = Server::start();
    let mut client = server.connect();
    let wanted = |id| pb::WatchCreateRequest {
        watch_id: id,
        ..watch_range("a", "", 0)
    };
    for (asked, given) in [(0, 0), (1, 1), (0, 2), (7, 7)] {
        assert_eq!(client.created(wanted(asked)).await.watch_id, given);
    }
    let twice = client.created(wanted(7)).await;
    assert_eq!((twice.watch_id, twice.canceled), (-1, true));
    assert_eq!(
        twice.cancel_reason,
        "mvcc: duplicate watch ID provided on the WatchStream"
    );
    client.cancel(7);
    let canceled = client.next().await;
    assert_eq!(
        (canceled.watch_id, canceled.canceled, canceled.created),
        (7, true, false)
    );
    // Cancelling an unknown id gets no response, so the next response belongs to the create.
    client.cancel(99);
    assert_eq!(client.created(wanted(7)).await.watch_id, 7);
}

#[tokio::test]
async fn bad_ranges_and_revisions_are_created_and_canceled() {
    let server = Server::start();
    let mut client = server.connect();
    for (key, end, start, reason) in [
        ("b", "a", 0, "mvcc: watcher range is empty"),
        ("a", "a", 0, "mvcc: watcher range is empty"),
        (
            "a",
            "",
            -1,
            "etcdserver: mvcc: required revision has been compacted",
        ),
    ] {
        let response = client.created(watch_range(key, end, start)).await;
        assert_eq!((response.watch_id, response.canceled), (-1, true));
        assert_eq!(response.cancel_reason, reason);
    }
}

/// An empty key means the smallest key; with an open end it covers all keys.
#[tokio::test]
async fn empty_key_and_open_end() {
    let server = Server::start();
    let mut client = server.connect();
    client.created(watch_range("", "\0", 1)).await;
    client.created(watch_range("", "", 1)).await;
    client.created(watch_range("p", "\0", 1)).await;
    for key in ["\0", "o", "p\u{7f}", "q"] {
        server.put(key, b"");
    }
    let mut seen: [Vec<String>; 3] = Default::default();
    while seen.iter().map(Vec::len).sum::<usize>() < 7 {
        let response = client.next().await;
        let keys = events_of(&response).into_iter().map(|(key, ..)| key);
        seen[response.watch_id as usize].extend(keys);
    }
    assert_eq!(seen[0], ["\0", "o", "p\u{7f}", "q"]);
    assert_eq!(seen[1], ["\0"]);
    assert_eq!(seen[2], ["p\u{7f}", "q"]);
}

/// Reported in etcd#18089.
#[tokio::test]
async fn a_delete_at_the_compacted_revision_is_delivered_even_after_a_restart() {
    let mut server = Server::start();
    server.put("w/a", b"1");
    server.put("w/b", b"1");
    let revision = server.delete("w/a");
    server.compact(revision);
    for _ in 0..2 {
        let mut client = server.connect();
        client.created(watch_range("w/", "w0", revision)).await;
        assert_eq!(
            events_of(&client.next().await),
            [("w/a".to_owned(), revision, true)]
        );
        server = server.restart();
    }
}

/// A watch below the compacted revision is created, then cancelled. A watch of a future revision
/// waits.
#[tokio::test]
async fn boundaries_of_compaction() {
    let server = Server::start();
    for _ in 0..6 {
        server.put("kb/1", b"v");
    }
    server.compact(4);
    let mut client = server.connect();
    client.created(watch_range("kb/1", "", 3)).await;
    let canceled = client.next().await;
    assert_eq!(
        (
            canceled.watch_id,
            canceled.canceled,
            canceled.created,
            canceled.compact_revision
        ),
        (0, true, false, 4)
    );
    assert_eq!(canceled.cancel_reason, "");
    assert_eq!(canceled.header.unwrap().revision, 0);
    // As in etcd, the client's own cancel gets a second response and frees the id.
    client.cancel(0);
    assert!(client.next().await.canceled);

    client.created(watch_range("kb/1", "", 4)).await;
    let revisions: Vec<_> = events_of(&client.next().await)
        .iter()
        .map(|e| e.1)
        .collect();
    assert_eq!(revisions, [4, 5, 6, 7]);

    let mut future = server.connect();
    future.created(watch_range("kb/1", "", 9)).await;
    server.put("kb/1", b"too early");
    let revision = server.put("kb/1", b"now");
    assert_eq!(
        events_of(&future.next().await),
        [("kb/1".to_owned(), revision, false)]
    );
}

#[tokio::test]
async fn a_fresh_store_compacted_at_one_can_be_watched_from_one() {
    let server = Server::start();
    server.compact(1);
    let mut client = server.connect();
    client.created(watch_range("x", "", 1)).await;
    let revision = server.put("x", b"v");
    assert_eq!(
        events_of(&client.next().await),
        [("x".to_owned(), revision, false)]
    );
}

#[tokio::test]
async fn a_watcher_whose_previous_values_are_compacted_before_it_reads_them_is_cancelled() {
    let server = Server::start();
    // Each stream then reads the previous values itself, and only when its client reads.
    server.hub.limit_prev_kvs(0);
    let (mut with_prev, mut without) = (server.connect(), server.connect());
    let request = pb::WatchCreateRequest {
        prev_kv: true,
        ..watch_range("k", "", 0)
    };
    with_prev.created(request).await;
    without.created(watch_range("k", "", 0)).await;

    let created = server.put("k", b"1");
    let replaced = server.put("k", b"2");
    let mut delivered = 0;
    while delivered < 2 {
        delivered += without.next().await.events.len();
    }
    server.compact(replaced);

    let first = with_prev.next().await;
    assert_eq!(events_of(&first), [("k".to_owned(), created, false)]);
    let last = with_prev.next().await;
    assert!(last.canceled && last.events.is_empty(), "{last:?}");
    assert_eq!(last.compact_revision, replaced);
}

#[tokio::test]
async fn prev_kv_is_sent_on_request_both_live_and_from_history() {
    let server = Server::start();
    let with_prev = |start| pb::WatchCreateRequest {
        prev_kv: true,
        ..watch_range("k", "", start)
    };
    let mut live = server.connect();
    live.created(with_prev(0)).await;
    live.created(watch_range("k", "", 0)).await;
    server.put("k", b"1");
    server.put("k", b"2");
    server.delete("k");
    server.put("k", b"3");
    let mut late = server.connect();
    late.created(with_prev(1)).await;
    for client in [&mut live, &mut late] {
        let mut prevs = Vec::new();
        while prevs.len() < 4 {
            let response = client.next().await;
            for event in response.events {
                if response.watch_id == 0 {
                    prevs.push(event.prev_kv.map(|kv| (kv.value.to_vec(), kv.mod_revision)));
                } else {
                    assert_eq!(event.prev_kv, None);
                }
            }
        }
        assert_eq!(
            prevs,
            [
                None,
                Some((b"1".to_vec(), 2)),
                Some((b"2".to_vec(), 3)),
                None
            ]
        );
    }
}

#[tokio::test]
async fn filters_leave_out_puts_or_deletes() {
    let server = Server::start();
    let mut client = server.connect();
    for filter in [0, 1] {
        client
            .created(pb::WatchCreateRequest {
                filters: vec![filter],
                ..watch_range("k", "", 0)
            })
            .await;
    }
    server.put("k", b"1");
    server.delete("k");
    let mut seen = [client.next().await, client.next().await];
    seen.sort_by_key(|r| r.watch_id);
    assert_eq!(events_of(&seen[0]), [("k".to_owned(), 3, true)]);
    assert_eq!(events_of(&seen[1]), [("k".to_owned(), 2, false)]);
}

/// A reply to a progress request never contradicts the events around it. Reported in etcd#15220.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_agrees_with_events() {
    let server = Server::start();
    let mut client = server.connect();
    client.created(watch_range("pr/", "pr0", 0)).await;
    client.created(watch_range("other", "", 0)).await;
    let last = 1 + 3000;
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for n in 0..3000 {
                server.put(&format!("pr/{}", n % 7), b"v");
            }
        });
        let read = async {
            let (mut seen, mut progress, mut replies) = (0, 0, 0);
            client.request_progress();
            while seen < last || progress < last {
                let response = client.next().await;
                let revision = response.header.as_ref().unwrap().revision;
                if response.events.is_empty() {
                    assert_eq!(response.watch_id, -1);
                    assert!(revision >= seen, "progress {revision} after event {seen}");
                    progress = revision;
                    replies += 1;
                    client.request_progress();
                }
                for (_, event, _) in events_of(&response) {
                    assert!(event > progress, "event {event} after progress {progress}");
                    assert!(event == seen + 1 || seen == 0, "event {event} after {seen}");
                    seen = event;
                }
            }
            replies
        };
        let replies =
            tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(read));
        assert!(replies > 0);
        writer.join().unwrap();
    });
}

/// kube-apiserver relies on this for consistent reads from its cache.
#[tokio::test]
async fn progress_covers_every_commit_before_the_request() {
    let server = Server::start();
    let mut client = server.connect();
    client.created(watch_range("k", "", 0)).await;
    for _ in 0..200 {
        let revision = server.put("elsewhere", b"v");
        client.request_progress();
        let reply = client.next().await;
        assert_eq!((reply.watch_id, reply.events.len()), (-1, 0));
        assert!(reply.header.unwrap().revision >= revision);
    }
}

#[tokio::test]
async fn an_empty_stream_and_a_future_watcher_receive_no_progress() {
    let server = Server::start();
    let mut client = server.connect();
    client.request_progress();
    client.created(watch_range("k", "", 50)).await;
    client.request_progress();
    client.cancel(0);
    assert!(client.next().await.canceled);
}

#[test]
fn a_stream_that_closes_with_a_pending_progress_request_is_freed() {
    let server = Server::start();
    let stream = StreamHandle::open(
        &server.hub,
        crate::transport::net::account::Account::default(),
    );
    let revision = server.put("k", b"v");
    assert_eq!(stream.progress(revision, true), None);
    stream.close(std::iter::empty());
    assert_eq!(Arc::strong_count(&stream.mailbox), 1);
}

#[tokio::test]
async fn progress_notify_ticks_when_nothing_happens() {
    let server = Server::start();
    let mut client = server.connect();
    client
        .created(pb::WatchCreateRequest {
            progress_notify: true,
            ..watch_range("k", "", 0)
        })
        .await;
    client.created(watch_range("k", "", 0)).await;
    server.put("elsewhere", b"v");
    // A tick may precede the dispatch of the put, but the revision never decreases.
    let mut revisions = Vec::new();
    let started = clock::now();
    while !revisions.ends_with(&[2, 2]) {
        let tick = client.next().await;
        assert_eq!((tick.watch_id, tick.events.len()), (0, 0));
        revisions.push(tick.header.unwrap().revision);
        assert!(
            revisions.is_sorted() && started.elapsed() < TIMEOUT,
            "{revisions:?}"
        );
    }
}

/// kube-apiserver reads `/registry/pods`, then waits for its watch of `/registry/pods/` to reach
/// the revision of that read.
#[tokio::test]
async fn reading_a_watchers_first_key_triggers_progress() {
    let server = Server::start_with(TICKS_NEVER);
    let notified = |key, end| pb::WatchCreateRequest {
        progress_notify: true,
        ..watch_range(key, end, 0)
    };
    let mut client = server.connect();
    client.created(notified("r/pods/", "r/pods0")).await;
    client.created(watch_range("r/pods/", "r/pods0", 0)).await;
    client.created(notified("r/secrets/", "r/secrets0")).await;
    // Repeat, so that some reads fall within the interval and are notified at its end.
    for _ in 0..50 {
        let revision = server.put("r/nodes/a", b"v");
        server.hub.key_was_read(b"r/pods", revision);
        let progress = client.next().await;
        assert_eq!((progress.watch_id, progress.events.len()), (0, 0));
        assert_eq!(progress.header.unwrap().revision, revision);
    }
    // No revision is notified twice, and watchers of other ranges are not notified.
    let revision = server.hub.revision();
    server.hub.key_was_read(b"r/pods", revision);
    server.hub.key_was_read(b"r", revision);
    server.hub.key_was_read(b"r/pods/x", revision);
    let event = server.put("r/pods/a", b"v");
    for _ in 0..2 {
        assert_eq!(
            events_of(&client.next().await),
            [("r/pods/a".to_owned(), event, false)]
        );
    }
    client.cancel(0);
    assert!(client.next().await.canceled);
    let revision = server.put("r/nodes/a", b"v");
    server.hub.key_was_read(b"r/pods", revision);
    server.hub.key_was_read(b"r/secrets", revision);
    assert_eq!(client.next().await.watch_id, 2);
}

/// With thousands of watchers on one key, not every read may cost a response to each.
#[tokio::test]
async fn progress_after_reads_is_rate_limited_for_many_watchers() {
    let server = Server::start_with(TICKS_NEVER);
    let mut client = server.connect();
    let watchers = 2000;
    for _ in 0..watchers {
        client
            .created(pb::WatchCreateRequest {
                progress_notify: true,
                ..watch_range("k", "", 0)
            })
            .await;
    }
    let mut last = 0;
    let started = clock::now();
    for _ in 0..100 {
        last = server.put("elsewhere", b"v");
        server.hub.key_was_read(b"k", last);
    }
    let (mut responses, mut up_to_date) = (0, 0);
    while up_to_date < watchers {
        let progress = client.next().await;
        responses += 1;
        up_to_date += usize::from(progress.header.unwrap().revision == last);
    }
    // One notification at once, one after the last read, and one for each interval in between.
    let intervals = 2 + started.elapsed().as_millis() as usize / 100;
    assert!(responses <= watchers * intervals, "{responses} responses");
}

/// The same events arrive in one large response or, on request, in fragments below the limit.
/// Reported in etcd#19441.
#[tokio::test]
async fn fragments_stay_below_the_limit() {
    let server = Server::start();
    let value = vec![7; 100_000];
    for txn in 0..4 {
        server.write(|t| {
            for op in 0..12 {
                let key = format!("f/{txn}/{op:02}");
                t.put(key.into(), value.clone().into(), 0).unwrap();
            }
        });
    }
    let mut whole = server.connect();
    whole.created(watch_range("f/", "f0", 2)).await;
    let (response, size) = whole.next_sized().await;
    assert_eq!(response.events.len(), 48);
    assert!(size > 4_800_000 && !response.fragment);

    let mut cut = server.connect();
    cut.created(pb::WatchCreateRequest {
        fragment: true,
        ..watch_range("f/", "f0", 2)
    })
    .await;
    let mut events = Vec::new();
    loop {
        let (piece, size) = cut.next_sized().await;
        assert!(size < 2_097_152 && piece.events.len() > 1, "{size}");
        let more = piece.fragment;
        events.extend(piece.events);
        if !more {
            break;
        }
    }
    assert_eq!(events, response.events);
}

/// Without a leader, a stream that requires one ends after three election timeouts.
#[tokio::test]
async fn streams_that_require_a_leader() {
    let server = Server::start();
    let mut lenient = server.connect();
    let mut strict = server.try_connect(true).unwrap();
    lenient.created(watch_range("k", "", 0)).await;
    strict.created(watch_range("k", "", 0)).await;
    let status = *server.leadership.borrow();
    server
        .leadership
        .send(RaftStatus {
            leader: None,
            ..status
        })
        .unwrap();
    let end = strict.end().await;
    assert_eq!(
        (end.code(), end.message()),
        (Code::Unavailable, "etcdserver: no leader")
    );
    let revision = server.put("k", b"v");
    assert_eq!(
        events_of(&lenient.next().await),
        [("k".to_owned(), revision, false)]
    );
}

#[tokio::test]
async fn a_leader_that_comes_back_in_time_ends_no_stream() {
    let server = Server::start();
    let mut strict = server.try_connect(true).unwrap();
    strict.created(watch_range("k", "", 0)).await;
    let status = *server.leadership.borrow();
    server
        .leadership
        .send(RaftStatus {
            leader: None,
            ..status
        })
        .unwrap();
    // One poll starts the stream's timer. Waiting for an event here could outlast it.
    assert!(futures::poll!(Box::pin(strict.next())).is_pending());
    server.leadership.send(status).unwrap();
    // Longer than three election timeouts of this server.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let revision = server.put("k", b"v");
    assert_eq!(
        events_of(&strict.next().await),
        [("k".to_owned(), revision, false)]
    );
}

#[tokio::test]
async fn closing_the_hub_ends_streams_and_zeroes_the_gauges() {
    let server = Server::start();
    let mut client = server.connect();
    client.created(watch_range("k", "", 0)).await;
    client.created(watch_range("k", "", 0)).await;
    assert_eq!(
        (server.metrics.streams.get(), server.metrics.watchers.get()),
        (1, 2)
    );
    server.put("k", b"v");
    server.hub.close();
    let end = client.end().await;
    assert_eq!(
        (end.code(), end.message()),
        (Code::Unavailable, "etcdserver: server stopped")
    );
    drop(client);
    let metrics = &server.metrics;
    assert_eq!(
        (
            metrics.streams.get(),
            metrics.watchers.get(),
            metrics.pending_events.get()
        ),
        (0, 0, 0)
    );
}

/// A client that stops reading costs bounded memory, and receives every event until it is cancelled
/// as compacted. Reported in etcd#17529.
#[tokio::test]
async fn a_slow_reader_is_never_skipped() {
    const WATCHERS: usize = 200;
    const REVISIONS: i64 = 1500;
    let server = Server::start();
    let mut client = server.connect();
    for _ in 0..WATCHERS {
        client
            .created(pb::WatchCreateRequest {
                prev_kv: true,
                ..watch_range("s/", "s0", 0)
            })
            .await;
    }
    let value = vec![7; 4096];
    for n in 0..REVISIONS {
        server.put(&format!("s/{}", n % 10), &value);
    }
    let head = 1 + REVISIONS;
    server.wait_until(|| server.metrics.slow_watchers.get() == WATCHERS as i64);
    // A mailbox holds 4 MiB of commits, 8 KiB each here. One dispatch may exceed that.
    assert!(server.metrics.pending_events.get() < (WATCHERS * 700) as i64);
    server.compact(head - 5);

    let mut at = vec![1; WATCHERS];
    let mut canceled = 0;
    while canceled < WATCHERS {
        let response = client.next().await;
        let at = &mut at[response.watch_id as usize];
        for event in &response.events {
            let kv = event.kv.as_ref().unwrap();
            assert_eq!(kv.mod_revision, *at + 1);
            *at = kv.mod_revision;
        }
        if response.canceled {
            assert_eq!(response.compact_revision, head - 5);
            assert!(*at > 1 && *at < head - 5);
            canceled += 1;
        }
    }
    assert_eq!(server.metrics.slow_watchers.get(), 0);
    // The same stream serves the next watch.
    let created = client.created(watch_range("s/", "s0", head - 5)).await;
    assert_eq!(created.watch_id, WATCHERS as i64);
    assert_eq!(events_of(&client.next().await).len(), 6);
}

#[tokio::test]
async fn commits_missing_from_the_ring_are_read_from_the_store() {
    let server = Server::start();
    let mut client = server.connect();
    client.created(watch_range("k", "", 0)).await;
    server.put("elsewhere", b"v");
    for _ in 0..3 {
        server.write_without_notify(|txn| {
            txn.put("k".into(), "v".into(), 0).unwrap();
        });
    }
    server.put("elsewhere", b"v");
    let mut revisions = Vec::new();
    while revisions.len() < 3 {
        revisions.extend(events_of(&client.next().await).into_iter().map(|e| e.1));
    }
    assert_eq!(revisions, [3, 4, 5]);
    client.request_progress();
    assert_eq!(client.next().await.header.unwrap().revision, 6);
}

/// When the dispatcher falls behind a compaction, all watchers go through catch-up. The dispatcher
/// must not then skip ahead to the start revision of the only remaining watcher.
#[tokio::test]
async fn a_far_future_watcher_does_not_suppress_other_watchers_events() {
    let server = Server::start();
    let mut client = server.connect();
    client.created(watch_range("k", "", 0)).await;
    client.created(watch_range("k", "", 1_000_000)).await;
    for _ in 0..3 {
        server.write_without_notify(|txn| {
            txn.put("k".into(), "v".into(), 0).unwrap();
        });
    }
    server.write_without_notify(|txn| {
        txn.compact(3).unwrap();
    });
    server.put("elsewhere", b"v");
    assert!(client.next().await.canceled, "it is behind the compaction");
    let mut other = server.connect();
    other.created(watch_range("k", "", 0)).await;
    let revision = server.put("k", b"now");
    let event = other.next().await;
    assert_eq!(events_of(&event), [("k".to_owned(), revision, false)]);
}

/// A response costs a client more than an event, so events in quick succession share one response
/// per watcher.
#[tokio::test(start_paused = true)]
async fn a_stream_with_many_watchers_pauses_between_batches() {
    const WATCHERS: usize = 100;
    let server = Server::start();
    let all = WATCHERS as i64;
    let mut client = server.connect();
    for _ in 0..WATCHERS {
        client.created(watch_range("a", "", 0)).await;
    }
    // The first event on an idle stream is not delayed.
    server.put("a", b"1");
    wait_for_pending(&server, all);
    for _ in 0..WATCHERS {
        assert_eq!(client.next().await.events.len(), 1);
    }
    server.put("a", b"2");
    wait_for_pending(&server, all);
    assert!(futures::poll!(std::pin::pin!(client.next())).is_pending());
    server.put("a", b"3");
    wait_for_pending(&server, 2 * all);
    for _ in 0..WATCHERS {
        assert_eq!(client.next().await.events.len(), 2);
    }
    // A stream with few watchers never pauses.
    let mut other = server.connect();
    other.created(watch_range("b", "", 0)).await;
    for _ in 0..2 {
        server.put("b", b"1");
        wait_for_pending(&server, 1);
        assert!(futures::poll!(std::pin::pin!(other.next())).is_ready());
    }
}

/// Waits until `count` events are pending in mailboxes.
fn wait_for_pending(server: &Server, count: i64) {
    server.wait_until(|| server.metrics.pending_events.get() == count);
}
