//! Takes a snapshot out of the packing that Ballast or another backup tool gave it.
//!
//! The content decides, not the name. Nothing but the one snapshot is written, and never to a path
//! that the archive names. Memory is bounded by the decoders' windows, and disk use by the free
//! space.

mod zip;

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Read, Seek, Write};
use std::path::Path;

use flate2::read::{MultiGzDecoder, ZlibDecoder};

use crate::keys::Keys;
use crate::pack::{self, UnpackError};

/// Enough to recognise every format.
const HEAD_BYTES: u64 = 512;
const DATABASE_MAGIC: &[u8] = b"\xed\xda\x0c\xed";
/// As in a compressed archive of compressed files, compressed again by an upload.
const DEPTH_MAX: u32 = 4;
/// The rest of the free disk is left to others.
const FREE_DISK_PERCENT: u64 = 75;
/// The windows of zstd's ordinary levels and of its `--long`, as powers of two.
const WINDOW_LOG_MIN: u32 = 23;
const WINDOW_LOG_MAX: u32 = 27;
const MEMORY_BESIDE_WINDOW: u64 = 32 << 20;
/// The zstd crate tells its errors apart only by their text.
const WINDOW_TOO_LARGE: &str = "Frame requires too much memory for decoding";

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file holds no snapshot.
    #[error("{0}")]
    Damaged(String),
    /// A key, memory or a working disk is missing, which says nothing about the file.
    #[error("{0}")]
    Lacking(String),
    /// The disk has no room for the unpacked snapshot.
    #[error("{0}")]
    NoRoom(String),
}

/// Reads the keys, or says why not. It is called only for a file that is encrypted.
pub type ReadKeys<'a> = &'a dyn Fn() -> Result<Keys, String>;

#[derive(Clone, Copy)]
enum Format {
    Database,
    Age,
    Gzip,
    Zlib,
    Zstd,
    Tar,
    Zip,
    /// Not a snapshot; says what it is instead.
    Other(&'static str),
    Unknown,
}

/// The offset and the bytes by which each format is known. The packings come first, because zstd
/// may leave a database's magic number as it is, even at its usual offset.
const MAGIC: [(usize, &[u8], Format); 18] = [
    (0, b"\x1f\x8b\x08", Format::Gzip),
    (0, b"\x78\x01", Format::Zlib),
    (0, b"\x78\x9c", Format::Zlib),
    (0, b"\x78\xda", Format::Zlib),
    (0, b"\x28\xb5\x2f\xfd", Format::Zstd),
    // A frame to skip, with which pzstd begins.
    (0, b"\x50\x2a\x4d\x18", Format::Zstd),
    (0, b"PK\x03\x04", Format::Zip),
    (0, b"age-encryption.org/", Format::Age),
    (16, DATABASE_MAGIC, Format::Database),
    (257, b"ustar", Format::Tar),
    (
        0,
        b"\xfd7zXZ\0",
        Format::Other("compressed with xz: unpack it"),
    ),
    (0, b"BZh", Format::Other("compressed with bzip2: unpack it")),
    (
        0,
        b"\x04\x22\x4d\x18",
        Format::Other("compressed with lz4: unpack it"),
    ),
    (
        0,
        b"7z\xbc\xaf",
        Format::Other("compressed with 7-Zip: unpack it"),
    ),
    (
        0,
        b"Salted__",
        Format::Other("encrypted with OpenSSL: decrypt it"),
    ),
    (
        0,
        b"-----BEGIN ",
        Format::Other("PEM or armoured text: decrypt it"),
    ),
    (
        0,
        b"SQLite format 3",
        Format::Other("an SQLite database: run `ballast import FILE --data-dir DIR`"),
    ),
    (
        0,
        b"<",
        Format::Other("XML or HTML, such as the error page of a download"),
    ),
];

/// Whether the file needs `unpack`. A file that is known to hold no snapshot is an error.
pub fn is_packed(path: &Path) -> Result<bool, FileError> {
    let refuse = |why: &str| Err(FileError::Damaged(format!("{} {why}", path.display())));
    let mut file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return refuse("does not exist"),
        opened => opened.map_err(unreadable(path))?,
    };
    match recognise(&mut file).map_err(unreadable(path))?.0 {
        Format::Database | Format::Unknown => Ok(false),
        Format::Other(what) => refuse(&format!("is not a snapshot: it is {what}")),
        Format::Age | Format::Gzip | Format::Zlib | Format::Zstd | Format::Tar | Format::Zip => {
            Ok(true)
        }
    }
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> FileError {
    move |error| FileError::Lacking(format!("cannot read {}: {error}", path.display()))
}

/// Writes the snapshot in `packed` to `to`. `keys_name` says in a message where the keys are from.
pub fn unpack(
    packed: &Path,
    to: &Path,
    keys: ReadKeys<'_>,
    keys_name: &str,
    memory_limit: Option<u64>,
) -> Result<(), FileError> {
    let file = File::open(packed).map_err(unreadable(packed))?;
    let (format, _) = recognise(&mut &file).map_err(unreadable(packed))?;
    let search = || {
        let out = pack::create_private(to)?;
        let disk = rustix::fs::fstatvfs(&out)?;
        let room = disk.f_bavail.saturating_mul(disk.f_frsize) / 100 * FREE_DISK_PERCENT;
        let mut search = Search::new(
            BufWriter::with_capacity(1 << 20, out),
            room,
            memory_limit,
            (keys, keys_name),
        );
        (&file).rewind()?;
        match format {
            Format::Zip => zip::each_file(&file, |name, content| search.visit(name, content, 1))?,
            _ => search.visit("its content", &mut &file, 0)?,
        }
        search.finish()
    };
    search().map_err(|error| {
        let why = format!("{} cannot be unpacked: {error}", packed.display());
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => FileError::NoRoom(why),
            ErrorKind::PermissionDenied | ErrorKind::OutOfMemory => FileError::Lacking(why),
            _ if error.raw_os_error().is_some() => FileError::Lacking(why),
            _ => FileError::Damaged(why),
        }
    })
}

/// The format of the content, and the bytes that were read to tell it.
fn recognise(content: &mut dyn Read) -> io::Result<(Format, Vec<u8>)> {
    let mut head = Vec::new();
    content.take(HEAD_BYTES).read_to_end(&mut head)?;
    let has = |at: usize, magic| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
    let format = match MAGIC.iter().find(|(at, magic, _)| has(*at, magic)) {
        Some((.., format)) => *format,
        None if head.is_empty() => Format::Other("empty"),
        None => Format::Unknown,
    };
    Ok((format, head))
}

/// Looks for the one database among the files of a packing.
struct Search<'a, W> {
    out: W,
    room: u64,
    window_log_max: u32,
    identity: (ReadKeys<'a>, &'a str),
    found: Option<String>,
    /// What the last other file was, for the message if there is no database.
    other: Option<String>,
}

impl<'a, W: Write> Search<'a, W> {
    fn new(
        out: W,
        room: u64,
        memory_limit: Option<u64>,
        identity: (ReadKeys<'a>, &'a str),
    ) -> Self {
        let for_window = memory_limit
            .unwrap_or(u64::MAX)
            .saturating_sub(MEMORY_BESIDE_WINDOW);
        Self {
            out,
            room,
            window_log_max: for_window
                .max(1)
                .ilog2()
                .clamp(WINDOW_LOG_MIN, WINDOW_LOG_MAX),
            identity,
            found: None,
            other: None,
        }
    }

    fn visit(&mut self, name: &str, content: &mut dyn Read, depth: u32) -> io::Result<()> {
        let (format, head) = recognise(content)?;
        let (mut content, inner) = (head.as_slice().chain(content), depth + 1);
        let what = match format {
            Format::Database => return self.keep(name, &mut content),
            Format::Other(what) => what,
            Format::Unknown => "not a snapshot",
            Format::Zip => "a zip archive inside another packing: unpack it",
            _ if depth == DEPTH_MAX => "packed too many times: unpack it",
            Format::Age => return self.decrypt(name, &mut content, inner),
            Format::Gzip => return self.visit(name, &mut MultiGzDecoder::new(content), inner),
            Format::Zlib => return self.visit(name, &mut ZlibDecoder::new(content), inner),
            Format::Zstd => return self.decode_zstd(name, &mut content, inner),
            Format::Tar => {
                return tar::Archive::new(content).entries()?.try_for_each(|entry| {
                    let mut entry = entry?;
                    let name = entry.path()?.display().to_string();
                    self.visit(&name, &mut entry, inner)
                });
            }
        };
        self.other = Some(format!("{name} is {what}"));
        Ok(())
    }

    /// The file chooses the decoder's window, which is refused if it would not fit the memory.
    fn decode_zstd(&mut self, name: &str, content: &mut dyn Read, depth: u32) -> io::Result<()> {
        let mut decoder = zstd::Decoder::new(content)?;
        decoder.window_log_max(self.window_log_max)?;

        match self.visit(name, &mut decoder, depth) {
            Err(error) if error.to_string() == WINDOW_TOO_LARGE => {
                let mib = (1_u64 << self.window_log_max) >> 20;
                let why = format!(
                    "its zstd window is larger than the {mib} MiB that this process allows: where \
                     there is enough memory, unpack it with `zstd -d --long=31`, after `age -d` if \
                     it is encrypted"
                );
                Err(io::Error::new(ErrorKind::OutOfMemory, why))
            }
            other => other,
        }
    }

    fn decrypt(&mut self, name: &str, content: &mut dyn Read, depth: u32) -> io::Result<()> {
        let locked = |why: String| {
            let why = format!("it is encrypted with age, but {why}");
            io::Error::new(ErrorKind::PermissionDenied, why)
        };
        let keys = (self.identity.0)().map_err(locked)?;
        match pack::decrypt(content, &keys) {
            Ok(mut plain) => self.visit(name, &mut plain, depth),
            Err(UnpackError::Unreadable(why)) => Err(io::Error::other(why)),
            Err(UnpackError::NoKey) => Err(locked(format!("{} is not given", self.identity.1))),
            Err(UnpackError::WrongKey) => Err(locked(format!("to no key of {}", self.identity.1))),
        }
    }

    fn keep(&mut self, name: &str, content: &mut dyn Read) -> io::Result<()> {
        if let Some(first) = self.found.replace(name.to_owned()) {
            let why = format!("it holds both {first} and {name}: upload one of them by itself");
            return Err(io::Error::other(why));
        }
        if io::copy(&mut content.take(self.room + 1), &mut self.out)? > self.room {
            let mib = self.room >> 20;
            let why =
                format!("the snapshot is larger than the {mib} MiB that the disk has room for");
            return Err(io::Error::new(ErrorKind::StorageFull, why));
        }
        Ok(())
    }

    fn finish(mut self) -> io::Result<()> {
        if self.found.is_none() {
            let other = self.other.map(|other| format!("; {other}"));
            let why = format!("it holds no snapshot{}", other.unwrap_or_default());
            return Err(io::Error::other(why));
        }
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_KEYS: (ReadKeys<'_>, &str) = (&|| Ok(Keys::default()), "");

    fn database(length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        bytes[16..20].copy_from_slice(DATABASE_MAGIC);
        bytes
    }

    fn pack(bytes: &[u8]) -> Vec<u8> {
        zstd::encode_all(bytes, 1).unwrap()
    }

    #[test]
    fn unpacking_stops_when_the_room_is_used_up() {
        let mut search = Search::new(Vec::new(), 4096, None, NO_KEYS);
        let error = search.visit("a", &mut &pack(&database(1 << 20))[..], 0);
        assert!(error.unwrap_err().to_string().contains("has room for"));
        assert_eq!(search.out.len(), 4097);
    }

    #[test]
    fn a_window_that_does_not_fit_the_memory_is_refused_and_is_no_damage() {
        let folder = tempfile::tempdir().unwrap();
        let (packed, to) = (folder.path().join("packed"), folder.path().join("plain"));
        for (window_log, memory_limit, fits) in [
            (23, Some(0), true),
            (26, Some(128 << 20), true),
            (27, Some(128 << 20), false),
            (27, Some(256 << 20), true),
            (27, None, true),
            (28, None, false),
        ] {
            let mut encoder = zstd::Encoder::new(File::create(&packed).unwrap(), 1).unwrap();
            encoder.window_log(window_log).unwrap();
            encoder.write_all(&database(1 << 20)).unwrap();
            encoder.finish().unwrap();

            match unpack(&packed, &to, NO_KEYS.0, "", memory_limit) {
                Ok(()) if fits => assert_eq!(std::fs::read(&to).unwrap(), database(1 << 20)),
                Err(FileError::Lacking(why)) if !fits => assert!(why.contains("zstd -d"), "{why}"),
                other => panic!("2^{window_log} in {memory_limit:?}: {other:?}"),
            }
        }
    }

    #[test]
    fn packings_are_followed_only_to_a_fixed_depth() {
        for (depth, found) in [(DEPTH_MAX, true), (DEPTH_MAX + 1, false)] {
            let packed = (0..depth).fold(database(512), |bytes, _| pack(&bytes));
            let mut search = Search::new(Vec::new(), 4096, None, NO_KEYS);
            search.visit("a", &mut &packed[..], 0).unwrap();
            assert_eq!(search.finish().is_ok(), found);
        }
    }
}
