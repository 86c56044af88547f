//! Counts what the archiver of a quiet store lists, and checks what it still notices.

use std::time::Duration;

use ballast_archive::clock;
use ballast_archive::layout::{SegmentName, Writer};
use ballast_archive::report::Role;
use ballast_archive::segment::{Segment, SegmentWriter};
use ballast_archive::timeline::{DEFAULT_INTERVAL, Timeline};
use object_store::{ObjectMeta, ObjectStoreExt as _};
use tokio::time::sleep;

use super::faulty_bucket::Counts;
use super::{Archive, Run, Status, archive_in, load, paused_runtime};

const MINUTE: Duration = Duration::from_mins(1);
const DAY: Duration = Duration::from_hours(24);
const BASE_EVERY: Duration = Duration::from_hours(6);
/// With a segment each second, a thorough look is then over two minutes after the one before.
const LONG_AFTER_THE_BASE: Duration = Duration::from_mins(7);

/// Runs `steps` beside an archiver with the default retention, and a write for each segment.
fn beside_archiver(interval: Duration, steps: impl AsyncFnOnce(&Run, &Status)) {
    paused_runtime().block_on(Box::pin(async {
        let mut run = Run::new(1);
        run.settings.interval = Some(interval);
        run.settings.base_every = BASE_EVERY;
        run.settings.policy.keep = Some(7 * DAY);
        let status = run.new_status();

        let renewals = async {
            for renewal in 1..u64::MAX {
                run.world.put("lease".into(), renewal.to_string().into());
                if renewal % 1_000 == 0 {
                    let revision = run.world.store.view().revision();
                    run.world.commit(|txn| drop(txn.compact(revision - 500)));
                }
                sleep(interval).await;
            }
        };
        tokio::select! {
            biased;
            () = steps(&run, &status) => {}
            () = renewals => {}
            () = run.world.take_samples() => {}
            () = run.archiver_with(&status) => unreachable!("nothing stops the archiver"),
        }
    }));
}

async fn count(run: &Run, span: Duration) -> Counts {
    *run.faulty.counts.lock() = Counts::default();
    sleep(span).await;
    *run.faulty.counts.lock()
}

/// The bucket as somebody else sees it, and its newest timeline.
async fn newest(run: &Run) -> (Archive, Timeline) {
    let archive = archive_in(run.faulty.inner.clone());
    let timeline = load(&archive).await.timelines.pop().unwrap();
    (archive, timeline)
}

#[test]
fn the_listings_do_not_grow_with_the_time_since_the_base() {
    beside_archiver(DEFAULT_INTERVAL, async |run, _| {
        let first = count(run, 45 * MINUTE).await;
        let second = count(run, 45 * MINUTE).await;
        // Listing all segments at each look would take three times as much.
        assert!(
            second.listed_bytes < first.listed_bytes * 3 / 2,
            "{first:?} {second:?}"
        );
    });
}

#[test]
fn a_lost_base_or_last_segment_is_noticed_in_a_minute_and_an_older_segment_later() {
    for (lost, patience) in [("base", MINUTE), ("last", MINUTE), ("older", 5 * MINUTE)] {
        beside_archiver(Duration::from_secs(1), async |run, _| {
            sleep(LONG_AFTER_THE_BASE).await;
            let (archive, timeline) = newest(run).await;
            let key = match lost {
                "base" => timeline.bases[0].data().key(timeline.name()),
                "last" => timeline.segments.last().unwrap().key(timeline.name()),
                _ => timeline.segments[20].key(timeline.name()),
            };
            run.is_damaged.set(true);
            archive.bucket.delete(&key).await.unwrap();

            sleep(patience).await;
            assert!(newest(run).await.1.is_whole_at_end(), "{lost}");
        });
    }
}

#[test]
fn an_older_archiver_is_noticed_in_a_minute() {
    beside_archiver(Duration::from_secs(1), async |run, status| {
        sleep(LONG_AFTER_THE_BASE).await;

        // The other archiver uploads the same changes as the last segment has.
        let (Archive { bucket, keys }, timeline) = newest(run).await;
        let last = *timeline.segments.last().unwrap();
        let segment = Segment::fetch(&bucket, timeline.name(), last)
            .await
            .unwrap();
        let mut reader = segment.open(&keys).unwrap();
        let mut copy = SegmentWriter::new(timeline.name(), Writer(1), &reader.tip, &keys).unwrap();
        while let Some(chunk) = reader.next(|_| ()).unwrap() {
            copy.add(&chunk).unwrap();
        }
        let (name, bytes) = copy.finish(&reader.tip).unwrap();
        bucket.put(&name.key(timeline.name()), bytes).await.unwrap();

        let steps_back = async {
            while status.state(run.world.now()).role == Role::Active {
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(MINUTE, steps_back).await.unwrap();
    });
}

/// Lists as many further segments as a week leaves, all within the timeline's first minutes.
async fn fill_window(run: &Run, interval: Duration) {
    let (_, timeline) = newest(run).await;
    let first = timeline.segments[0];
    let model = run
        .faulty
        .inner
        .head(&first.key(timeline.name()).into())
        .await
        .unwrap();

    for number in 1..=(7 * DAY).as_secs() / interval.as_secs() {
        let name = SegmentName {
            time: clock::plus(first.time, Duration::from_millis(number)),
            from: first.to,
            ..first
        };
        let object = ObjectMeta {
            location: name.key(timeline.name()).into(),
            ..model.clone()
        };
        run.faulty
            .filler
            .lock()
            .insert(object.location.clone(), object);
    }
}

/// Prints the counts behind the bucket's cost in docs/operate/backup.md.
#[test]
#[ignore = "takes minutes; `make archive-requests` runs it"]
#[expect(clippy::print_stdout, reason = "the counts are its result")]
fn a_day_with_a_full_window_lists_under_300_mb() {
    for interval in [MINUTE, DEFAULT_INTERVAL] {
        beside_archiver(interval, async |run, _| {
            // After the second base, only surveys list the first minutes. The next survey comes
            // within an hour, and finds the window full.
            sleep(BASE_EVERY + 5 * MINUTE).await;
            fill_window(run, interval).await;
            sleep(60 * MINUTE).await;

            let day = count(run, DAY).await;
            println!("a day with an interval of {interval:?}: {day:?}");
            assert!(day.listed_bytes < 300_000_000);
        });
    }
}
