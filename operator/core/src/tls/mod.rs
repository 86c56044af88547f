//! Issues, reads and verifies certificates. Nothing here knows Kubernetes.

mod chain;
mod issue;
mod read;
mod served;

use std::fmt;

pub use chain::{Chain, Link};
pub use issue::{issue, new_authority};
pub use read::{Validity, has_matching_key, includes, merge, validity, verify};
use serde::Serialize;
pub use served::ServedNames;
use sha2::{Digest, Sha256};

/// Common name of members, the only one that the peer port accepts.
pub const MEMBER_NAME: &str = "ballast-member";
/// Common name of the operator, which members restrict to maintenance.
pub const OPERATOR_NAME: &str = "ballast-operator";
/// Common name of backup pods, which members restrict to snapshots.
pub const BACKUP_NAME: &str = "ballast-backup";
/// Common names that no client may have.
pub const RESERVED_NAMES: [&str; 3] = [MEMBER_NAME, OPERATOR_NAME, BACKUP_NAME];
/// Certificates are valid from this long before they are issued, for nodes whose clock is late.
const BACKDATE_SECS: i64 = 300;

/// A certificate, its key, and the authorities that its holder trusts, all in PEM.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Credentials {
    pub trust: String,
    pub certificate: String,
    pub key: String,
}

/// Keeps the key out of logs.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// What a certificate says about its holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Subject {
    pub common_name: String,
    /// DNS names and IP addresses. Only a certificate with some is valid for a server.
    pub hosts: Vec<String>,
    pub validity_secs: i64,
}

/// The digest by which a member reports a file that it has loaded.
pub fn digest(pem: &str) -> String {
    hex::encode(Sha256::digest(pem))
}
