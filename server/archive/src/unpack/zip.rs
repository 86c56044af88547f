//! Reads the files of a zip archive, one at a time, through its central directory.
//!
//! The archive cannot be streamed: Go's writer, which k3s and RKE use, leaves the sizes out of each
//! file's own header.

use std::cell::Cell;
use std::io::{self, Read, Seek, SeekFrom};

use zip::CompressionMethod::{Deflated, Stored};
use zip::ZipArchive;
use zip::read::{ArchiveOffset, Config};
use zip::result::ZipError;

/// The library keeps the whole directory in memory. This much lists tens of thousands of files.
const DIRECTORY_BYTES_MAX: u64 = 4 << 20;

/// Calls `visit` with the name and the content of each file.
pub(super) fn each_file(
    file: impl Read + Seek,
    mut visit: impl FnMut(&str, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let left = &Cell::new(DIRECTORY_BYTES_MAX);
    let archive_offset = ArchiveOffset::Known(0);
    let opened = ZipArchive::with_config(Config { archive_offset }, Limited { file, left });
    if left.replace(u64::MAX) == 0 {
        return Err(io::Error::other(
            "the zip archive lists too many files: unpack it",
        ));
    }
    let mut archive = opened.map_err(|error| explain("the zip archive", error))?;
    // The library shows only the last file of a name, which could hide a second snapshot.
    if archive.has_duplicate_names() {
        return Err(io::Error::other(
            "the zip archive has two files of one name: unpack it",
        ));
    }
    for index in 0..archive.len() {
        let name = String::from_utf8_lossy(archive.by_index_data(index)?.name_raw()).into_owned();
        let mut content = archive
            .by_index(index)
            .map_err(|error| explain(&name, error))?;
        if ![Stored, Deflated].contains(&content.compression()) {
            let why = format!("{name} is compressed, but not with deflate: unpack it");
            return Err(io::Error::other(why));
        }
        visit(&name, &mut content)?;
    }
    Ok(())
}

fn explain(name: &str, error: ZipError) -> io::Error {
    io::Error::other(match error {
        ZipError::Io(error) if error.raw_os_error().is_some() => return error,
        ZipError::UnsupportedArchive(ZipError::PASSWORD_REQUIRED) => {
            format!("{name} has a password")
        }
        ZipError::UnsupportedArchive(why) => format!("{name} is not supported: {why}"),
        _ => "the zip archive is truncated or damaged".to_owned(),
    })
}

/// A file that seems to end once `left` more bytes have been read, from any position.
struct Limited<'a, R> {
    file: R,
    left: &'a Cell<u64>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.by_ref().take(self.left.get()).read(buffer)?;
        self.left.update(|left| left - count as u64);
        Ok(count)
    }
}

impl<R: Seek> Seek for Limited<'_, R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, Write};

    use zip::ZipWriter;
    use zip::write::SimpleFileOptions;

    use super::*;

    fn archive(names: &[String], content: &[u8]) -> Vec<u8> {
        let options = SimpleFileOptions::default().compression_method(Stored);
        let mut writer = ZipWriter::new(Cursor::new(Vec::new()));
        for name in names {
            writer.start_file(name, options).unwrap();
            writer.write_all(content).unwrap();
        }
        writer.finish().unwrap().into_inner()
    }

    fn read(archive: &[u8]) -> io::Result<usize> {
        let mut all = Vec::new();
        each_file(Cursor::new(archive), |_, file| {
            file.read_to_end(&mut all).map(drop)
        })?;
        Ok(all.len())
    }

    #[test]
    fn the_directory_is_bounded_and_the_content_is_not() {
        let large = archive(&["a".into()], &vec![0; 5 << 20]);
        assert_eq!(read(&large).unwrap(), 5 << 20);
        let names: Vec<_> = (0..1100).map(|number| format!("{number:04000}")).collect();
        let error = read(&archive(&names, b"")).unwrap_err().to_string();
        assert!(error.contains("lists too many files"), "{error}");
    }

    #[test]
    fn an_unreadable_entry_is_refused_with_its_cause() {
        let sound = archive(&["a".into(), "b".into()], b"text");
        let entry = sound
            .windows(4)
            .position(|bytes| bytes == b"PK\x01\x02")
            .unwrap();
        // In the directory's first entry: the flags, the method, the file's offset and its name.
        for (at, byte, why) in [
            (8, 1, "a has a password"),
            (10, 12, "a is compressed, but not with deflate"),
            (42, 1, "truncated or damaged"),
            (46, b'b', "two files of one name"),
        ] {
            let mut changed = sound.clone();
            changed[entry + at] = byte;
            let error = read(&changed).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
