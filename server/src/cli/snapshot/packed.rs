//! Recognizes a file that was compressed or archived, so that a refusal can say so.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use super::Failure;

/// Each packing with the offset and the bytes of its mark. A snapshot begins with eight zeros, and
/// its first page is empty after byte 80.
const MARKS: [(&str, usize, &[u8]); 7] = [
    ("gzip", 0, b"\x1f\x8b"),
    ("zip", 0, b"PK\x03\x04"),
    ("zstd", 0, b"\x28\xb5\x2f\xfd"),
    ("xz", 0, b"\xfd7zXZ\0"),
    ("bzip2", 0, b"BZh"),
    ("lz4", 0, b"\x04\x22\x4d\x18"),
    ("tar", 257, b"ustar"),
];
const HEAD_BYTES: u64 = 512;

/// A file that cannot be read passes: the caller's own attempt reports that.
pub(super) fn refuse_packed(path: &Path) -> Result<(), Failure> {
    let mut head = Vec::new();
    let _ = File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    for (packing, offset, mark) in MARKS {
        if head.get(offset..offset + mark.len()) == Some(mark) {
            return Err(Failure::Packed(path.to_owned(), packing));
        }
    }
    Ok(())
}
