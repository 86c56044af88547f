//! Tests restores of snapshots that other tools have packed.
//!
//! The files in `packed/` hold `snapshot()`. They were made with gzip, tar and Python's zipfile.

use std::fs;
use std::path::Path;

use sha2::{Digest, Sha256};

use super::bucket::{Bucket, KEY};
use super::{RESTORE, snapshot};

fn file(name: &str) -> Vec<u8> {
    let folder = Path::new("tests/operator/agent/packed");
    fs::read(folder.join(name)).unwrap()
}

fn zstd(content: &[u8]) -> Vec<u8> {
    zstd::encode_all(content, 1).unwrap()
}

#[test]
fn a_packed_snapshot_is_restored_and_its_unpacked_copy_removed() {
    let bucket = Bucket::new();
    let files = [
        "two-members.gz",
        "snapshot.zlib",
        "with-manifests.tar.gz",
        // As RKE's: a second file, and no sizes in the files' headers.
        "streamed.zip",
        "stored-zip64.zip",
    ];
    for content in files.map(file).into_iter().chain([zstd(&snapshot())]) {
        bucket.upload(&content);
        bucket.restores(&snapshot());
        assert!(!bucket.sandbox.path("snapshot.unpacked").exists());
    }
}

#[test]
fn a_compressed_file_is_unpacked_even_if_it_shows_a_databases_magic_number() {
    let mut content = snapshot()[..512].to_vec();
    content.copy_within(16..20, 7);
    content.extend(Sha256::digest(&content));
    // A zstd frame with one block of 544 bytes, which is stored as it is.
    let packed = [b"\x28\xb5\x2f\xfd\0\0\x01\x11\0", &content[..]].concat();
    assert_eq!(packed[16..20], content[16..20]);
    let bucket = Bucket::new();
    bucket.upload(&packed);
    bucket.restores(&content);
}

#[test]
fn a_file_that_cannot_be_restored_is_named_with_what_it_is() {
    let (bucket, uri) = (Bucket::new(), format!("s3://backups/{KEY}"));
    let half = |name| file(name)[..file(name).len() / 2].to_vec();
    for (content, why) in [
        (Vec::new(), "is not a snapshot: it is empty"),
        (
            b"\xfd7zXZ\0\0".to_vec(),
            "is not a snapshot: it is compressed with xz",
        ),
        (b"<?xml version".to_vec(), "is not a snapshot: it is XML"),
        (
            half("streamed.zip"),
            "cannot be unpacked: the zip archive is truncated",
        ),
        (half("two-members.gz"), "cannot be unpacked"),
        (
            file("two-snapshots.zip"),
            "cannot be unpacked: it holds both a.db and b.db",
        ),
        (zstd(b"hello"), "cannot be unpacked: it holds no snapshot"),
    ] {
        bucket.upload(&content);
        bucket.fails(RESTORE, &format!("{uri} {why}"));
    }
    bucket.upload(&zstd(&snapshot()[..1024]));
    bucket.fails(RESTORE, &format!("the file in {uri} is not a snapshot"));
    assert!(!bucket.sandbox.path("data").exists());
}
