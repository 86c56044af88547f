//! Compresses with zstd and then encrypts with age, so that `age -d | zstd -d` undoes it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use age::DecryptError;
use age::stream::StreamWriter;

use crate::keys::Keys;

const ZSTD_LEVEL: i32 = 3;

#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    #[error("it is encrypted, and no key was given")]
    NoKey,
    #[error("it is encrypted to none of the given keys")]
    WrongKey,
    #[error("{0}")]
    Unreadable(String),
}

/// Like [`File::create`], for a copy of a store: only its owner may read a new file.
pub fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true);
    options.mode(0o600).open(path)
}

/// Packs what is written to it. The result is complete only after [`Self::finish`].
pub struct Packer<W: Write>(zstd::Encoder<'static, Output<W>>);

enum Output<W> {
    Plain(W),
    Encrypted(Box<StreamWriter<W>>),
}

impl<W: Write> Packer<W> {
    /// Encrypts unless `keys` is empty.
    pub fn new(out: W, keys: &Keys) -> io::Result<Self> {
        let out = if keys.encrypts() {
            let encryptor = age::Encryptor::with_recipients(keys.recipients());
            let encryptor = encryptor.map_err(io::Error::other)?;
            Output::Encrypted(Box::new(encryptor.wrap_output(out)?))
        } else {
            Output::Plain(out)
        };
        let mut encoder = zstd::Encoder::new(out, ZSTD_LEVEL)?;
        encoder.include_checksum(true)?;
        Ok(Self(encoder))
    }

    pub fn finish(self) -> io::Result<W> {
        match self.0.finish()? {
            Output::Plain(out) => Ok(out),
            Output::Encrypted(out) => out.finish(),
        }
    }
}

impl<W: Write> Write for Packer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl<W: Write> Write for Output<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(out) => out.write(bytes),
            Self::Encrypted(out) => out.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(out) => out.flush(),
            Self::Encrypted(out) => out.flush(),
        }
    }
}

/// Undoes the encryption only.
pub fn decrypt<R: Read>(input: R, keys: &Keys) -> Result<impl Read + use<R>, UnpackError> {
    let decrypted = age::Decryptor::new(input).and_then(|file| file.decrypt(keys.identities()));
    decrypted.map_err(|error| match error {
        DecryptError::NoMatchingKeys if keys.encrypts() => UnpackError::WrongKey,
        DecryptError::NoMatchingKeys => UnpackError::NoKey,
        error => UnpackError::Unreadable(error.to_string()),
    })
}

/// Undoes a [`Packer`].
pub fn unpack<'a>(
    input: impl Read + 'a,
    encrypted: bool,
    keys: &Keys,
) -> Result<Box<dyn Read + 'a>, UnpackError> {
    let input: Box<dyn Read + 'a> = if encrypted {
        Box::new(decrypt(input, keys)?)
    } else {
        Box::new(input)
    };
    match zstd::Decoder::new(input) {
        Ok(decoder) => Ok(Box::new(decoder)),
        Err(error) => Err(UnpackError::Unreadable(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::testing::new_keys;

    #[test]
    fn only_the_right_key_unpacks_what_was_encrypted() {
        let keys = new_keys();
        let mut packer = Packer::new(Vec::new(), &keys).unwrap();
        packer.write_all(b"a secret").unwrap();
        let packed = packer.finish().unwrap();
        assert!(packed.starts_with(b"age-encryption.org/v1\n"));
        let open = |keys: &Keys| unpack(&packed[..], true, keys);
        assert_eq!(
            io::read_to_string(open(&keys).unwrap()).unwrap(),
            "a secret"
        );
        assert_matches!(open(&new_keys()).err(), Some(UnpackError::WrongKey));
        assert_matches!(open(&Keys::default()).err(), Some(UnpackError::NoKey));
    }
}
