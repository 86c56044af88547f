//! Tests that each damage of an archive is named, with the nearest point that can be restored.

use std::fs;

use ballast_archive::documents::{self, BaseDocument};
use ballast_archive::layout::Object;
use ballast_archive::report::Outcome;
use ballast_testkit::ports::free_port;
use sha2::{Digest as _, Sha256};

use super::bucket::Bucket;
use super::sample::{self, FIRST_BASE, LAST, SECOND_BASE};

const RESTORE: &str = "restore --from=bucket --data-dir=data";

#[derive(Clone, Copy, Debug)]
enum Damage<'a> {
    Missing,
    Cut,
    Flipped,
    /// Replaced by the object with this key.
    Swapped(&'a str),
    /// Replaced by something that is no part of any archive.
    Foreign,
}

impl Damage<'_> {
    fn apply(self, bucket: &Bucket, key: &str) {
        let path = bucket.object(key);
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        match self {
            Self::Missing => return fs::remove_file(path).unwrap(),
            Self::Cut => bytes.truncate(middle),
            Self::Flipped => bytes[middle] ^= 1,
            Self::Swapped(other) => bytes = fs::read(bucket.object(other)).unwrap(),
            Self::Foreign => bytes = b"<html>502 Bad Gateway</html>".to_vec(),
        }
        fs::write(path, bytes).unwrap();
    }
}

/// The flag that a refusal offers for the nearest point on this side.
#[track_caller]
fn nearest<'a>(refusal: &'a str, side: &str) -> &'a str {
    let offer = refusal.split_once(&format!("The nearest point {side} it: "));
    offer.expect(refusal).1.split(' ').next().unwrap()
}

#[track_caller]
fn assert_proof_fails(bucket: &Bucket, cause: &str) {
    let proof = bucket.verify("");
    let has_cause = proof.message.as_ref().is_some_and(|it| it.contains(cause));
    assert!(
        proof.outcome == Outcome::Failed && has_cause,
        "{cause}: {proof:?}"
    );
    assert_eq!(bucket.summary().last_proof, Some(proof));
}

#[test]
fn a_damaged_segment_stops_a_restore_which_offers_the_point_before_it() {
    let lost = LAST - 2;
    let other = sample::segment(&sample::copy(), lost - 1);
    for (damage, cause) in [
        (Damage::Missing, "is missing after"),
        (Damage::Cut, "is damaged or cut short"),
        (Damage::Flipped, "its checksum is wrong"),
        (Damage::Swapped(&other), "does not belong here"),
        (Damage::Foreign, "is not a segment"),
    ] {
        let bucket = sample::copy();
        damage.apply(&bucket, &sample::segment(&bucket, lost));
        let refusal = bucket.refuses(RESTORE, &[cause]);
        bucket.refuses(
            &format!("archive export bucket a.db --at=revision:{lost}"),
            &[cause],
        );
        assert_eq!(
            bucket.restore(nearest(&refusal, "before")).revision,
            lost - 1
        );

        assert_proof_fails(&bucket, cause);
        let timeline = bucket.summary().timelines.remove(0);
        assert_eq!(timeline.intervals.last().unwrap().to_revision, lost - 1);
    }
}

#[test]
fn a_lost_segment_before_a_base_fails_its_proof_and_is_a_hole_in_the_listing() {
    let bucket = sample::copy();
    Damage::Missing.apply(&bucket, &sample::segment(&bucket, FIRST_BASE + 1));
    assert_proof_fails(&bucket, "with revisions 3 to 3");
    let intervals = bucket.summary().timelines.remove(0).intervals;
    let revisions: Vec<_> = intervals
        .iter()
        .map(|it| (it.from_revision, it.to_revision))
        .collect();
    assert_eq!(revisions, [(FIRST_BASE, FIRST_BASE), (SECOND_BASE, LAST)]);
    let refusal = bucket.refuses(&format!("{RESTORE} --at=revision:3"), &["is missing"]);
    assert_eq!(
        bucket.restore(nearest(&refusal, "before")).revision,
        FIRST_BASE
    );
    assert_eq!(bucket.restore("").revision, LAST);
}

#[test]
fn a_damaged_base_is_reported_and_the_base_before_it_reaches_the_same_point() {
    let [first, second] = sample::bases(&sample::copy());
    for (damage, cause) in [
        (Damage::Missing, "is missing"),
        (Damage::Cut, "is cut short"),
        (Damage::Flipped, "its checksum is wrong"),
        (Damage::Swapped(&first), "or replaced"),
    ] {
        let bucket = sample::copy();
        damage.apply(&bucket, &second);
        let restored = bucket.restore("");
        assert_eq!((restored.revision, restored.keys), (LAST, LAST as u64 - 1));
        let warnings = restored.warnings.concat();
        assert!(
            warnings.contains(&second) && warnings.contains(cause),
            "{warnings}"
        );
        assert_proof_fails(&bucket, cause);

        let before = bucket.objects();
        bucket.refuses(
            "archive prune bucket --keep=1s",
            &["the last restore test failed"],
        );
        assert!(bucket.objects() == before);
        Damage::Flipped.apply(&bucket, &first);
        bucket.refuses(RESTORE, &["cannot restore", &first]);
    }
}

#[test]
fn a_damaged_document_or_a_stray_file_is_listed_and_costs_no_point() {
    let bucket = sample::copy();
    let base = bucket.find(|it| matches!(it, Object::Base(_))).remove(1);
    let timeline = bucket.find(|it| it == Object::Timeline).remove(0);
    let stray = format!("{}.bak", sample::segment(&bucket, LAST));
    fs::write(bucket.object(&stray), "a copy").unwrap();
    for key in [&base, &timeline, "archive.json"] {
        Damage::Flipped.apply(&bucket, key);
    }
    let listed = bucket.run("archive list bucket");
    for key in [&base, &timeline, "archive.json", &stray] {
        assert!(listed.contains(key), "{key}: {listed}");
    }
    assert_eq!(bucket.restore("").revision, LAST);
}

#[test]
fn a_point_outside_the_archive_is_refused_with_the_nearest_one() {
    let bucket = sample::copy();
    for (point, cause, side, revision) in [
        (
            "2999-01-01T00:00:00Z",
            "after the archive's end",
            "before",
            LAST,
        ),
        ("revision:1000", "after the archive's end", "before", LAST),
        (
            "3d-ago",
            "before the archive's oldest base",
            "after",
            FIRST_BASE,
        ),
        (
            "revision:1",
            "before the archive's oldest base",
            "after",
            FIRST_BASE,
        ),
    ] {
        let refusal = bucket.refuses(&format!("{RESTORE} --at={point}"), &[cause]);
        assert_eq!(bucket.restore(nearest(&refusal, side)).revision, revision);
    }
}

#[test]
fn an_archive_of_a_newer_release_is_refused_and_left_unchanged() {
    let run = format!(
        "archive run --to=bucket --keep=1s --endpoints=127.0.0.1:{}",
        free_port()
    );
    let readers = [
        RESTORE,
        "archive verify bucket",
        "archive export bucket a.db",
        &run,
    ];
    let assert_refused = |bucket: &Bucket, lines: &[&str]| {
        let before = bucket.objects();
        for line in lines {
            bucket.refuses(line, &["a newer release wrote it", "format 2"]);
        }
        assert!(bucket.objects() == before);
    };

    let bucket = sample::copy();
    fs::write(bucket.object("archive.json"), r#"{"format": 2}"#).unwrap();
    assert_refused(&bucket, &readers);
    assert_refused(&bucket, &["archive prune bucket --keep=1ms --no-proofs"]);
    assert!(bucket.summary().problems[0].contains("a newer release wrote it"));

    let bucket = sample::copy();
    let newest = bucket
        .find(|it| matches!(it, Object::Segment(_)))
        .pop()
        .unwrap();
    let mut bytes = fs::read(bucket.object(&newest)).unwrap();
    bytes.truncate(bytes.len() - Sha256::output_size());
    bytes[b"BLSTSEG\n".len()] = 2;
    fs::write(
        bucket.object(&newest),
        [&bytes[..], &Sha256::digest(&bytes)].concat(),
    )
    .unwrap();
    assert_refused(&bucket, &readers);
}

#[test]
fn a_base_too_large_for_the_disk_is_refused_and_its_proof_could_not_run() {
    let bucket = sample::copy();
    let path = bucket.object(&bucket.find(|it| matches!(it, Object::Base(_)))[1]);
    let mut json: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let mut base: BaseDocument = serde_json::from_value(json["content"].take()).unwrap();
    base.snapshot_bytes = 1 << 60;
    fs::write(path, documents::encode(&base)).unwrap();

    bucket.refuses(RESTORE, &["the disk is too full", "--scratch-dir"]);
    let proof = bucket.verify("");
    assert_eq!(proof.outcome, Outcome::CouldNotRun);
    assert!(proof.message.unwrap().contains("bytes are free"));
    assert_eq!(bucket.summary().last_proof, None);
}
