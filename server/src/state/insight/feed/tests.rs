//! Tests the feed's order, its bounds and resuming.

use bytes::Bytes;

use super::*;

fn record(feed: &Feed, index: u64, keys: usize, value_bytes: usize) {
    let value = Bytes::from(vec![0; value_bytes]);
    let event = |n: usize| Event {
        kind: EventKind::Put,
        kv: mvccpb::KeyValue {
            key: n.to_string().into(),
            value: value.clone(),
            ..Default::default()
        },
        prev: None,
        prev_bytes: 0,
    };
    feed.record(|| Entry {
        index,
        keys: (0..keys).map(event).collect(),
        ..Entry::default()
    });
}

fn subscribe(feed: &Arc<Feed>, start_index: u64, applied: u64) -> Result<Subscriber, FeedError> {
    let request = ChangesRequest {
        start_index,
        values: true,
        ..Default::default()
    };
    feed.subscribe(request, || applied)
}

#[tokio::test]
async fn a_subscriber_that_falls_behind_gets_an_error_and_does_not_affect_another() {
    let feed = Arc::default();
    let [mut slow, mut fast] = [(); 2].map(|()| subscribe(&feed, 0, 0).unwrap());
    for index in 1..=40 {
        record(&feed, index, 1, 1 << 20);
        assert_eq!(fast.next().await.unwrap()[0].index, index);
    }
    assert_eq!(
        slow.next().await,
        Err(FeedError::Gap {
            wanted: 1,
            oldest: 10
        })
    );
    let mut resumed = subscribe(&feed, 10, 40).unwrap();
    assert_eq!(resumed.next().await.unwrap()[0].index, 10);
}

#[tokio::test]
async fn an_entry_larger_than_the_buffer_arrives_whole_in_small_parts() {
    let feed = Arc::default();
    let mut subscriber = subscribe(&feed, 0, 0).unwrap();
    record(&feed, 2, 1, 0);
    record(&feed, 3, 5_000, 10_000);
    record(&feed, 4, 1, 0);
    let mut keys = Vec::new();
    while subscriber.next_index() < 5 {
        let changes = subscriber.next().await.unwrap();
        assert!(changes.len() < 30);
        keys.extend(changes.into_iter().map(|change| match change.subject {
            Some(Subject::Key(event)) => event.kv.unwrap().key,
            other => panic!("{other:?}"),
        }));
        assert_eq!(subscriber.next_index() == 3, keys.len() <= 5_000);
    }
    assert!(
        keys.into_iter()
            .eq((0..1).chain(0..5_000).chain([0]).map(|n| n.to_string()))
    );
}

#[tokio::test(start_paused = true)]
async fn recording_outlasts_the_last_subscriber_and_a_later_resume_reports_the_gap() {
    let feed = Arc::default();
    let all: Vec<_> = std::iter::from_fn(|| subscribe(&feed, 0, 0).ok()).collect();
    assert_eq!(all.len(), SUBSCRIBERS_MAX);
    tokio::time::sleep(LINGER * 5 / 2).await;
    drop(all);
    tokio::time::sleep(LINGER).await;
    record(&feed, 1, 1, 0);
    assert_eq!(
        subscribe(&feed, 1, 1).unwrap().next().await.unwrap().len(),
        1
    );
    tokio::time::sleep(LINGER * 2).await;
    feed.record(|| panic!("the feed has stopped recording"));
    assert!(feed.buffer.lock().entries.is_empty());
    assert_eq!(
        subscribe(&feed, 2, 2).unwrap_err(),
        FeedError::Gap {
            wanted: 2,
            oldest: 3
        }
    );
}
