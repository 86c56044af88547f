//! Computes the archive's SHA-256 digests with ring.
//!
//! A restore hashes every value. On a processor without SHA instructions, ring's assembly is about
//! twice as fast as the crate `sha2`.

use std::fmt;

use ring::digest::{Context, SHA256};

/// A running hash.
#[derive(Clone)]
pub struct Sha256(Box<Context>);

impl Sha256 {
    pub fn of(bytes: impl AsRef<[u8]>) -> [u8; 32] {
        let mut hash = Self::default();
        hash.update(bytes);
        hash.finish()
    }

    pub fn update(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.update(bytes.as_ref());
    }

    pub fn finish(self) -> [u8; 32] {
        let digest = self.0.finish();
        digest.as_ref().try_into().expect("a SHA-256 has 32 bytes")
    }
}

impl Default for Sha256 {
    fn default() -> Self {
        Self(Box::new(Context::new(&SHA256)))
    }
}

impl fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sha256").finish_non_exhaustive()
    }
}
