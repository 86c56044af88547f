//! Finds the date on which each of a member's certificate files stops working.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;

use super::chain::Certificate;
use super::{File, Files, Tls, date, pem};

/// The reminder comes in the last tenth of a lifetime, when an automatic renewal is overdue.
const LIFETIME_PARTS: u64 = 10;
const NOTICE_MAX: Duration = Duration::from_hours(30 * 24);

/// The certificate that decides how long a file works.
#[derive(Clone, Debug)]
pub(crate) struct Expiry {
    pub(crate) flag: String,
    path: PathBuf,
    not_before: UnixTime,
    pub(crate) not_after: UnixTime,
}

impl Expiry {
    fn new(file: &File, certificate: &Certificate) -> Self {
        Self {
            flag: file.flag.clone(),
            path: file.path.clone(),
            not_before: certificate.not_before,
            not_after: certificate.not_after,
        }
    }

    /// None while there is time. The text completes a sentence that begins with the member.
    pub(crate) fn reminder(&self) -> Option<String> {
        let (now, end) = (UnixTime::now().as_secs(), self.not_after.as_secs());
        let lifetime = end.saturating_sub(self.not_before.as_secs());
        let notice = (lifetime / LIFETIME_PARTS).min(NOTICE_MAX.as_secs());
        if now + notice < end {
            return None;
        }

        let verb = if now > end { "expired" } else { "expires" };
        Some(format!(
            "has a certificate that {verb} at {}; renew {} {}",
            date(self.not_after),
            self.flag,
            self.path.display()
        ))
    }
}

/// `trusted` holds the certificates of the CA file.
pub(super) fn of_files(files: &Files, trusted: &[Certificate]) -> Vec<Expiry> {
    let (mut expiries, mut own) = (Vec::new(), Vec::new());
    for pair in files.own.iter().chain(&files.own_client) {
        let chain = pem::certificates(&pair.cert.bytes).unwrap_or_default();
        let first = chain.iter().min_by_key(|link| link.not_after);
        expiries.extend(first.map(|link| Expiry::new(&pair.cert, link)));
        own.extend(chain);
    }

    // A CA file may also hold authorities that are retired, or of no concern here. The member's own
    // issuer counts, or else the authority that lasts longest.
    if let Some(file) = &files.authorities {
        let deciding = trusted.iter().max_by_key(|authority| {
            let is_issuer = own.iter().any(|link| authority.vouches_for(link));
            (is_issuer, authority.not_after)
        });
        expiries.extend(deciding.map(|authority| Expiry::new(file, authority)));
    }
    expiries
}

impl Tls {
    /// As of the last read of the files.
    pub(crate) fn expiries(&self) -> Vec<Expiry> {
        // Nobody verifies a generated certificate.
        if self.options.auto {
            return Vec::new();
        }
        self.current.lock().expiries.clone()
    }

    pub(crate) async fn refresh_expiries(self: &Arc<Self>) {
        if !self.expiries().is_empty() {
            self.reload_or_keep().await;
        }
    }
}
