//! Reads certificate revocation lists, and rejects the certificates on them.
//!
//! As in etcd, the file is trusted like the CA file: a serial number on it is revoked whatever the
//! list's issuer, signature and dates. An outdated list therefore still protects.
//!
//! etcd: checkCRL in client/pkg/transport/listener_tls.go.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, OtherError};
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use super::pem;

/// The revoked serial numbers.
#[derive(Debug, Default)]
pub(super) struct Revoked(HashSet<BigUint>);

impl Revoked {
    /// Reads one or more lists, in DER or PEM.
    pub(super) fn parse(file: &[u8]) -> Result<Self, String> {
        let der = match CertificateRevocationList::from_der(file) {
            Ok(_) => file.to_vec(),
            Err(_) => pem::revocation_lists(file)?,
        };
        let (mut serials, mut rest, mut number) = (HashSet::new(), &der[..], 0);
        while !rest.trim_ascii().is_empty() {
            number += 1;
            let (after, list) = CertificateRevocationList::from_der(rest)
                .map_err(|_| format!("is damaged at revocation list {number}"))?;
            serials.extend(
                list.iter_revoked_certificates()
                    .map(|entry| entry.serial().clone()),
            );
            rest = after;
        }
        Ok(Self(serials))
    }

    /// Checks the certificates that the other side presented.
    pub(super) fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), CertificateError> {
        if self.0.is_empty() {
            return Ok(());
        }
        for der in intermediates.iter().chain([leaf]) {
            let (_, certificate) =
                X509Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
            if self.0.contains(&certificate.serial) {
                let why = io::Error::other(format!(
                    "certificate serial {:x} revoked",
                    certificate.serial
                ));
                return Err(CertificateError::Other(OtherError(Arc::new(why))));
            }
        }
        Ok(())
    }
}
