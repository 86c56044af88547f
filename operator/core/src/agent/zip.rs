//! Reads the files of a zip archive, one at a time, through its central directory.
//!
//! Go's writer, which k3s and RKE use, leaves the sizes out of each file's own header. Checksums
//! are not compared: a snapshot has a hash of its own.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

use flate2::read::DeflateDecoder;

pub(super) const FILE_MAGIC: &[u8] = b"PK\x03\x04";
const ENTRY_MAGIC: &[u8] = b"PK\x01\x02";
const END_MAGIC: &[u8] = b"PK\x05\x06";
const END64_MAGIC: &[u8] = b"PK\x06\x06";
const LOCATOR_MAGIC: &[u8] = b"PK\x06\x07";
const FILE_BYTES: u64 = 30;
const ENTRY_BYTES: u64 = 46;
const END_BYTES: usize = 22;
const END64_BYTES: u64 = 56;
const LOCATOR_BYTES: usize = 20;
/// The locator, the end record and the longest comment.
const TAIL_BYTES_MAX: u64 = (LOCATOR_BYTES + END_BYTES + 0xffff) as u64;
/// In a 32-bit field: the value is in the extra field for zip64.
const IN_ZIP64: u64 = 0xffff_ffff;
const ZIP64_EXTRA: u64 = 1;
const ENCRYPTED: u8 = 1;
const STORED: u64 = 0;
const DEFLATED: u64 = 8;

/// Calls `visit` with the name and the content of each file.
pub(super) fn each_file(
    mut archive: &File,
    mut visit: impl FnMut(&str, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let (count, mut at) = directory(archive)?;
    for _ in 0..count {
        let entry = record(archive, at, ENTRY_BYTES, ENTRY_MAGIC)?;
        let [name, extra, comment] = [28, 30, 32].map(|at| number(&entry[at..at + 2]));
        let rest = record(archive, at + ENTRY_BYTES, name + extra, b"")?;
        at += ENTRY_BYTES + name + extra + comment;
        let (name, extra) = rest.split_at(name as usize);
        let name = String::from_utf8_lossy(name);
        if entry[8] & ENCRYPTED != 0 {
            return Err(io::Error::other(format!("{name} has a password")));
        }
        let mut wide = zip64_values(extra);
        let [_, packed, start] = [24, 20, 42].map(|at| match number(&entry[at..at + 4]) {
            IN_ZIP64 => wide.next().unwrap_or(IN_ZIP64),
            value => value,
        });
        let header = record(archive, start, FILE_BYTES, FILE_MAGIC)?;
        let skipped = FILE_BYTES + number(&header[26..28]) + number(&header[28..30]);
        archive.seek(SeekFrom::Start(start + skipped))?;
        let mut content = archive.take(packed);
        match number(&entry[10..12]) {
            STORED => visit(&name, &mut content)?,
            DEFLATED => visit(&name, &mut DeflateDecoder::new(content))?,
            method => {
                let why = format!("{name} is compressed with zip's method {method}, not deflate");
                return Err(io::Error::other(why));
            }
        }
    }
    Ok(())
}

/// The number of entries, and the offset of the first.
fn directory(archive: &File) -> io::Result<(u64, u64)> {
    let length = archive.metadata()?.len();
    let from = length.saturating_sub(TAIL_BYTES_MAX);
    let tail = record(archive, from, length - from, b"")?;
    let mut records = tail.windows(END_BYTES);
    let end = records.rposition(|record| record.starts_with(END_MAGIC));
    let (before, end) = tail.split_at(end.ok_or_else(damaged)?);
    match before.last_chunk::<LOCATOR_BYTES>() {
        Some(locator) if locator.starts_with(LOCATOR_MAGIC) => {
            let end = record(archive, number(&locator[8..16]), END64_BYTES, END64_MAGIC)?;
            Ok((number(&end[32..40]), number(&end[48..56])))
        }
        _ => Ok((number(&end[10..12]), number(&end[16..20]))),
    }
}

/// The unpacked size, the packed size and the offset, as far as their own fields are too narrow.
fn zip64_values(mut extra: &[u8]) -> impl Iterator<Item = u64> {
    let mut values: &[u8] = &[];
    while let Some((head, rest)) = extra.split_at_checked(4)
        && let Some((field, rest)) = rest.split_at_checked(number(&head[2..]) as usize)
    {
        if number(&head[..2]) == ZIP64_EXTRA {
            values = field;
        }
        extra = rest;
    }
    values.chunks_exact(8).map(number)
}

fn record(archive: &File, at: u64, length: u64, magic: &[u8]) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length as usize];
    match archive.read_exact_at(&mut bytes, at) {
        Ok(()) if bytes.starts_with(magic) => Ok(bytes),
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => Err(damaged()),
    }
}

/// A little-endian number of up to eight bytes.
fn number(bytes: &[u8]) -> u64 {
    let digits = bytes.iter().rev();
    digits.fold(0, |value, byte| (value << 8) | u64::from(*byte))
}

fn damaged() -> io::Error {
    io::Error::other("the zip archive is truncated or damaged")
}
