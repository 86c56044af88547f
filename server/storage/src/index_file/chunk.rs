//! Encodes the chunks of an index file.
//!
//!     chunk     CRC32C of the rest u32 LE | frame length u32 LE | kind u8 | zstd frame
//!     kind 1    entries, ascending over the whole file
//!     entry     main | sub | value length | create | version | lease | key length (all varints)
//!               | key | CRC32C of the value u32 LE
//!     kind 2    the records that one batch removes: key length u8 | engine key, ...

use std::io::{self, ErrorKind, Read};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use crc32c::{crc32c, crc32c_append};
use prost::encoding::{decode_varint, encode_varint};

use crate::record::{Entry, Record};

const HEAD_BYTES: usize = 9;
const LEVEL: i32 = 1;
/// A longer chunk must be damaged: a key has at most a few megabytes.
const CONTENT_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Records = 1,
    Removals = 2,
}

/// A chunk whose checksum matches.
pub(super) struct Chunk {
    pub(super) kind: Kind,
    frame: Vec<u8>,
}

pub(super) fn pack(kind: Kind, content: &[u8]) -> io::Result<Vec<u8>> {
    let frame = zstd::bulk::compress(content, LEVEL)?;
    let mut chunk = vec![0; 4];
    chunk.put_u32_le(frame.len() as u32);
    chunk.put_u8(kind as u8);
    chunk.extend(frame);
    let crc = crc32c(&chunk[4..]);
    chunk[..4].copy_from_slice(&crc.to_le_bytes());
    Ok(chunk)
}

pub(super) fn invalid(why: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}

impl Chunk {
    pub(super) fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut head = [0; HEAD_BYTES];
        from.read_exact(&mut head)?;
        let mut fields = &head[..];
        let (crc, len) = (fields.get_u32_le(), fields.get_u32_le() as usize);
        let kind = match fields.get_u8() {
            1 if len <= CONTENT_BYTES_MAX => Kind::Records,
            2 if len <= CONTENT_BYTES_MAX => Kind::Removals,
            _ => return Err(invalid("invalid chunk header")),
        };
        let mut frame = vec![0; len];
        from.read_exact(&mut frame)?;
        if crc != crc32c_append(crc32c(&head[4..]), &frame) {
            return Err(invalid("checksum mismatch"));
        }
        Ok(Self { kind, frame })
    }

    /// The chunk's length in the file.
    pub(super) fn bytes(&self) -> u64 {
        (HEAD_BYTES + self.frame.len()) as u64
    }

    fn content(&self) -> io::Result<Bytes> {
        let len = zstd::zstd_safe::get_frame_content_size(&self.frame).ok();
        let len = len.flatten().filter(|len| *len <= CONTENT_BYTES_MAX as u64);
        let len = len.ok_or_else(|| invalid("invalid frame length"))?;
        zstd::bulk::decompress(&self.frame, len as usize).map(Bytes::from)
    }

    /// The content of a chunk of [`Kind::Records`].
    pub(super) fn entries(&self) -> io::Result<Vec<Entry>> {
        all(self.content()?, take_entry)
    }

    /// The content of a chunk of [`Kind::Removals`].
    pub(super) fn removals(&self) -> io::Result<Vec<Bytes>> {
        all(self.content()?, |from| {
            let len = usize::from(from.try_get_u8().ok()?);
            (len <= from.len()).then(|| from.split_to(len))
        })
    }
}

fn all<T>(mut content: Bytes, take: impl Fn(&mut Bytes) -> Option<T>) -> io::Result<Vec<T>> {
    let mut items = Vec::new();
    while !content.is_empty() {
        items.push(take(&mut content).ok_or_else(|| invalid("truncated entry"))?);
    }
    Ok(items)
}

pub(super) fn of_removals(keys: &[&[u8]]) -> Vec<u8> {
    let mut content = Vec::new();
    for key in keys {
        content.push(key.len() as u8);
        content.extend_from_slice(key);
    }
    content
}

pub(super) fn put_entry(out: &mut BytesMut, entry: &Entry) {
    let head = &entry.head;
    for number in [
        head.main.cast_unsigned(),
        head.sub.into(),
        head.bytes.into(),
        head.create.cast_unsigned(),
        head.version.cast_unsigned(),
        entry.lease.cast_unsigned(),
        entry.key.len() as u64,
    ] {
        encode_varint(number, out);
    }
    out.put_slice(&entry.key);
    out.put_u32_le(entry.crc);
}

fn take_entry(from: &mut Bytes) -> Option<Entry> {
    let mut number = || decode_varint(from).ok();
    let head = Record {
        main: number()?.cast_signed(),
        sub: number()?.try_into().ok()?,
        bytes: number()?.try_into().ok()?,
        create: number()?.cast_signed(),
        version: number()?.cast_signed(),
    };
    let lease = number()?.cast_signed();
    let len = usize::try_from(number()?).ok()?;
    let key = (len <= from.len()).then(|| from.split_to(len))?;
    let crc = from.try_get_u32_le().ok()?;
    Some(Entry {
        key,
        head,
        lease,
        crc,
    })
}
