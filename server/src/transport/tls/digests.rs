//! Reports which TLS files are in use, so that a supervisor can tell when a renewal has arrived.

use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use super::{File, Tls};

/// The hexadecimal SHA-256 of each file's bytes.
#[derive(Debug)]
pub struct Digests {
    pub cert_file: String,
    pub trusted_ca_file: Option<String>,
}

impl Tls {
    /// Reloads the files as a handshake would. None if there is no certificate.
    pub async fn digests(self: &Arc<Self>) -> Option<Digests> {
        self.options.cert_file.as_ref()?;
        let loaded = self.reload_or_keep().await;
        let digest = |file: &File| hex::encode(Sha256::digest(&file.bytes));
        Some(Digests {
            cert_file: digest(&loaded.files.own.as_ref()?.cert),
            trusted_ca_file: loaded.files.authorities.as_ref().map(digest),
        })
    }
}
