//! Reads certificates, and verifies those from other issuers before a member gets them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use x509_parser::parse_x509_certificate;

use super::{BACKDATE_SECS, Chain, Credentials, Link, RESERVED_NAMES};
use crate::clock;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// Times in the life of a certificate, in seconds since the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// After two thirds of the lifetime.
    pub renew_at: i64,
    pub not_after: i64,
}

/// The validity of the first certificate in `pem`.
pub fn validity(pem: &str) -> Option<Validity> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let (_, certificate) = parse_x509_certificate(&der).ok()?;
    let issued = certificate.validity().not_before.timestamp() + BACKDATE_SECS;
    let not_after = certificate.validity().not_after.timestamp();
    Some(Validity {
        renew_at: issued + (not_after - issued) * 2 / 3,
        not_after,
    })
}

/// One bundle with each readable certificate of `bundles`. Equal sets give equal text.
pub fn merge<'a>(bundles: impl IntoIterator<Item = &'a str>) -> String {
    let mut certificates: Vec<String> = bundles.into_iter().flat_map(blocks).collect();
    certificates.sort();
    certificates.dedup();
    certificates.retain(|pem| validity(pem).is_some());
    certificates.concat()
}

/// Whether `bundle` has every certificate of `part`.
pub fn includes(bundle: &str, part: &str) -> bool {
    let all: Vec<String> = blocks(bundle).collect();
    blocks(part).all(|pem| all.contains(&pem))
}

/// The certificates of a bundle, without the text and the blanks around their lines.
pub(super) fn blocks(bundle: &str) -> impl Iterator<Item = String> {
    bundle.split(BEGIN).skip(1).filter_map(|rest| {
        let lines: Vec<&str> = rest.split_once(END)?.0.split_whitespace().collect();
        Some(format!("{BEGIN}\n{}\n{END}\n", lines.join("\n")))
    })
}

/// Whether the certificate and the key are readable and belong together.
pub fn has_matching_key(credentials: &Credentials) -> bool {
    certified_key(credentials).is_ok()
}

/// Checks that the credentials work for a client, and for a server of each of `hosts`. Without a
/// `common_name`, any that is not reserved will do. Returns the certificate's chain.
pub fn verify(
    credentials: &Credentials,
    common_name: Option<&str>,
    hosts: &[String],
    now: i64,
) -> anyhow::Result<Chain> {
    let chain = certified_key(credentials)?.cert;
    let (leaf, intermediates) = (&chain[0], &chain[1..]);
    let (_, parsed) = parse_x509_certificate(leaf).context("tls.crt is invalid")?;
    let found = parsed.subject().iter_common_name().last();
    let found = found
        .and_then(|name| name.as_str().ok())
        .unwrap_or_default();
    match common_name {
        Some(wanted) => ensure!(
            found == wanted,
            "the common name is {found:?} and must be {wanted}"
        ),
        None => ensure!(
            !RESERVED_NAMES.contains(&found),
            "the common name {found} is reserved"
        ),
    }

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(&credentials.trust));
    ensure!(!roots.is_empty(), "ca.crt holds no certificate");
    let (roots, provider) = (Arc::new(roots), Arc::new(provider()));
    let links = check_authorities(credentials, now)?;
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now.unsigned_abs()));
    WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
        .build()?
        .verify_client_cert(leaf, intermediates, now)
        .map_err(without_time)
        .context("tls.crt is not valid for a client under ca.crt")?;
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider).build()?;
    for host in hosts {
        verifier
            .verify_server_cert(
                leaf,
                intermediates,
                &ServerName::try_from(host.as_str())?,
                &[],
                now,
            )
            .with_context(|| format!("tls.crt is not valid for the server {host}"))?;
    }
    Ok(links)
}

/// webpki ignores the dates of a trusted authority, but members and Go's clients do not.
fn check_authorities(credentials: &Credentials, now: i64) -> anyhow::Result<Chain> {
    let chain = Chain::of(&credentials.certificate, &credentials.trust);
    let chain = chain.context("tls.crt is invalid")?;
    for Link {
        name,
        not_before,
        not_after,
        ..
    } in chain.authorities()
    {
        let [start, end] = [not_before, not_after].map(|time| clock::at(*time).0);
        ensure!(now <= *not_after, "its authority {name} expired at {end}");
        ensure!(
            now >= *not_before,
            "its authority {name} is not valid before {start}"
        );
    }
    Ok(chain)
}

/// These errors quote the current time, which would change the status on every pass.
fn without_time(error: rustls::Error) -> rustls::Error {
    use rustls::CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    match error {
        rustls::Error::InvalidCertificate(ExpiredContext { .. }) => Expired.into(),
        rustls::Error::InvalidCertificate(NotValidYetContext { .. }) => NotValidYet.into(),
        other => other,
    }
}

fn certified_key(credentials: &Credentials) -> anyhow::Result<CertifiedKey> {
    let chain = certificates(&credentials.certificate);
    ensure!(!chain.is_empty(), "tls.crt holds no certificate");
    let key = PrivateKeyDer::from_pem_slice(credentials.key.as_bytes())
        .ok()
        .context("tls.key holds no unencrypted private key")?;
    CertifiedKey::from_der(chain, key, &provider()).context("tls.key cannot be used with tls.crt")
}

#[expect(deprecated, reason = "ring has no post-quantum key exchange")]
pub(super) fn provider() -> CryptoProvider {
    ring::default_provider()
}

fn certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .map_while(Result::ok)
        .collect()
}
