//! Fuzzes the index file of a sound database, which must open whatever that file holds.
//!
//! Each part of an input is a chunk's kind and its content. The last part ends the file as it is.

use std::fs;
use std::path::PathBuf;
use std::sync::LazyLock;

use ballast_storage::backend::current;
use bytes::Buf as _;

use super::{SEPARATOR, Target, parts, store};

pub(super) const TARGET: Target = Target {
    name: "index",
    seeds,
    check,
};

const MAGIC_BYTES: usize = 8;

/// The files of a closed store, by their names.
struct Original {
    files: Vec<(PathBuf, Vec<u8>)>,
    index_name: PathBuf,
    index: Vec<u8>,
}

static ORIGINAL: LazyLock<Original> = LazyLock::new(|| {
    let dir = tempfile::tempdir().unwrap();
    store::filled(dir.path(), 1).close().unwrap();

    let read = |path: PathBuf| (path.file_name().unwrap().into(), fs::read(path).unwrap());
    let (index_name, index) = read(current::index_path(&current::find(dir.path()).unwrap().1));
    let files = fs::read_dir(&dir).unwrap();
    let files = files.map(|file| read(file.unwrap().path())).collect();
    Original {
        files,
        index_name,
        index,
    }
});

fn seeds() -> Vec<Vec<u8>> {
    let packed = &ORIGINAL.index[MAGIC_BYTES..];
    let (mut rest, mut unpacked) = (packed, Vec::new());
    while !rest.is_empty() {
        let (_checksum, length) = (rest.get_u32_le(), rest.get_u32_le() as usize);
        unpacked.push(rest.get_u8());
        unpacked.extend(zstd::decode_all(rest.split_off(..length).unwrap()).unwrap());
        unpacked.extend(SEPARATOR);
    }
    vec![unpacked, packed.to_vec()]
}

fn check(input: &[u8]) -> bool {
    let mut chunks = parts(input);
    let tail = chunks.pop().unwrap();
    let mut index = ORIGINAL.index[..MAGIC_BYTES].to_vec();
    for (kind, content) in chunks.into_iter().filter_map(<[u8]>::split_first) {
        let frame = zstd::bulk::compress(content, 1).unwrap();
        let chunk = [&(frame.len() as u32).to_le_bytes()[..], &[*kind], &frame].concat();
        index.extend(crc32c::crc32c(&chunk).to_le_bytes());
        index.extend(chunk);
    }
    index.extend(tail);

    let dir = tempfile::tempdir().unwrap();
    for (name, bytes) in &ORIGINAL.files {
        fs::write(dir.path().join(name), bytes).unwrap();
    }
    let path = dir.path().join(&ORIGINAL.index_name);
    fs::write(&path, &index).unwrap();

    // An open replaces what it could not use.
    store::open(dir.path()).close().unwrap();
    fs::read(&path).unwrap() == index
}
