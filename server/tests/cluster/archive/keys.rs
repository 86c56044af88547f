//! Tests encrypted archives: what they hide, wrong keys, and rotation.

use std::fs;
use std::io::Read as _;

use ballast_archive::keys::Keys;
use ballast_archive::layout::Object;
use ballast_archive::pack::unpack;
use ballast_archive::report::Outcome;
use ballast_testkit::dynamic::Session;

use super::bucket::Bucket;
use super::{Archiver, assert_latest_is};
use crate::harness::Cluster;

/// Made by `age-keygen` for these tests.
pub(super) struct Key {
    pub(super) secret: &'static str,
    public: &'static str,
}

pub(super) const OLD: Key = Key {
    secret: "AGE-SECRET-KEY-1DH34H379AKDJPXA3MYHHP4P6MQ6NED484PTLPNZL6XQ4K95V4MTSDTNCCC",
    public: "age1rrv2hf7z8c9dtlzcp6ppvrdl82e0l85mqxfan0z7k0xz9derg4as075ceh",
};
const NEW: Key = Key {
    secret: "AGE-SECRET-KEY-1CP0KQRRNUAETD67PJZ099FVY8VP9KFS84APS4HU3NFZ5Y66LK9AQ5Y44JL",
    public: "age1mpem07uzl8ed5x92az39ef3kgmwq0u86mck45wa7la93cuscse2st9w8f3",
};
const ESCROW: Key = Key {
    secret: "AGE-SECRET-KEY-19U424M860LLYX0YA7L5L37EXJWCXLH8T8M8TG2GJSFTAJLXSAMFQ67MWHC",
    public: "age1zy9y55u5mww75qfr0th52pqpmsk3ltl7d767rccau67pmknms54sq2js9s",
};
/// Random, so that compression leaves them as they are.
const SECRETS: [&str; 5] = [
    "qX7vK2mZ9wLp",
    "Jd4Rt8nYc1Hs",
    "b6GfU3eA0oTi",
    "Ny5zPk8WqE2r",
    "hV9sC4xM7uDg",
];

fn write_keys(bucket: &Bucket, name: &str, keys: &[&Key]) {
    let entry = |key: &&Key| format!("# public key: {}\n{}\n", key.public, key.secret);
    fs::write(
        bucket.path(name),
        keys.iter().map(entry).collect::<Vec<_>>().concat(),
    )
    .unwrap();
}

/// The secrets that can be found in the bucket, as it is or after `zstd -d`.
fn readable_secrets(bucket: &Bucket) -> Vec<&'static str> {
    const ZSTD_MAGIC: &[u8] = b"\x28\xb5\x2f\xfd";
    let find = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).position(|it| it == part);
    let mut all = Vec::new();
    for (key, bytes) in bucket.objects() {
        if let Some(frame) = find(&bytes, ZSTD_MAGIC) {
            let mut unpacked = unpack(&bytes[frame..], false, &Keys::default()).unwrap();
            // A segment's hash follows its frame.
            let _ = unpacked.read_to_end(&mut all);
        }
        all.extend([key.as_bytes(), &bytes].concat());
    }
    SECRETS
        .into_iter()
        .filter(|it| find(&all, it.as_bytes()).is_some())
        .collect()
}

#[tokio::test]
async fn an_encrypted_archive_hides_the_store_and_never_falls_back_to_plain_text() {
    let cluster = Cluster::start(1, &["--bcrypt-cost=4"]).await;
    let (member, plain, bucket) = (&cluster.members[0], Bucket::new(), Bucket::new());
    write_keys(&bucket, "key", &[&OLD]);
    write_keys(&bucket, "escrow", &[&ESCROW]);
    write_keys(&bucket, "wrong", &[&NEW]);
    member.put(SECRETS[0], SECRETS[1]).await.unwrap();
    let flags = ["--identity=key", "--recipient", ESCROW.public];
    let mut archivers = [
        Archiver::spawn(&plain, [member], &[]),
        Archiver::spawn(&bucket, [member], &flags),
    ];
    for archiver in &mut archivers {
        archiver.proves().await;
    }
    let session = Session::at(&member.client_url()).unwrap();
    session.add_user(SECRETS[2], &[]).await.unwrap();
    let revision = member.put(SECRETS[3], SECRETS[4]).await.unwrap();
    let mut warnings = Vec::new();
    for mut archiver in archivers {
        archiver.reaches(revision).await;
        warnings.push(
            archiver
                .stop()
                .await
                .contains("the archive is not encrypted"),
        );
    }
    assert_eq!(warnings, [true, false]);
    assert_eq!(readable_secrets(&plain), SECRETS);
    assert_eq!(readable_secrets(&bucket), [""; 0]);
    assert_latest_is(&bucket, "--identity=escrow", member).await;

    let before = bucket.objects();
    for (flag, cause) in [
        ("", "no key was given"),
        ("--identity=wrong", "none of the given keys"),
    ] {
        bucket.refuses(
            &format!("restore --from=bucket {flag}"),
            &[cause, OLD.public, ESCROW.public],
        );
        let proof = bucket.verify(flag);
        assert_eq!(proof.outcome, Outcome::CouldNotRun);
        assert!(proof.message.unwrap().contains(cause));
    }
    let run = format!(
        "archive run --to=bucket --endpoints={}",
        member.client_url()
    );
    fs::write(bucket.path("cut"), &OLD.secret[..60]).unwrap();
    fs::write(bucket.path("empty"), "").unwrap();
    for (flag, cause) in [
        ("", "is encrypted: give its key"),
        ("--identity=cut", "cut or mistyped"),
        ("--identity=empty", "holds no line"),
        (&format!("--identity={}", OLD.secret), "not the key itself"),
    ] {
        let printed = bucket.refuses(&format!("{run} {flag}"), &[cause]);
        assert!(!printed.contains(&OLD.secret[..60]), "{printed}");
    }
    assert!(bucket.objects() == before);
}

#[tokio::test]
#[ignore = "waits until the archiver looks at its key file"]
async fn a_new_first_key_brings_a_base_and_older_points_name_the_key_that_they_need() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    write_keys(&bucket, "key", &[&OLD]);
    write_keys(&bucket, "new", &[&NEW]);
    let old_revision = member.put("old", "v").await.unwrap();
    let mut archiver = Archiver::spawn(&bucket, [member], &["--identity=key"]);
    let before = archiver.proves().await;

    member.put("between", "v").await.unwrap();
    write_keys(&bucket, "key", &[&NEW, &OLD]);
    archiver
        .until("a new base", |it| it.last_base > before.last_base)
        .await;
    archiver.proves().await;
    let after = archiver
        .reaches(member.put("new", "v").await.unwrap())
        .await;
    archiver.stop().await;
    assert_eq!(after.timeline, before.timeline);
    assert_eq!(bucket.find(|it| matches!(it, Object::Base(_))).len(), 2);
    let listed = bucket.summary().keys;
    assert!(listed.len() == 2 && listed.iter().all(|it| it == OLD.public || it == NEW.public));

    assert_latest_is(&bucket, "--identity=new", member).await;
    let at = format!("--at=revision:{old_revision}");
    bucket.refuses(
        &format!("restore --from=bucket --identity=new {at}"),
        &[OLD.public],
    );
    assert_eq!(bucket.restore(&format!("--identity=key {at}")).keys, 1);
    assert_eq!(
        bucket.verify("--identity=new").outcome,
        Outcome::CouldNotRun
    );
}
