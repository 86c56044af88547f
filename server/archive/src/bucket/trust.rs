//! Trusts the certificates that a user has named for a bucket, as `curl --cacert` does.
//!
//! rustls follows the rules of the public web, which refuse much of what OpenSSL's commands make: a
//! server's certificate that is marked as a CA, has version 1, or has only a common name. Nor can
//! rustls trust a server's certificate without its issuer. What it refuses is therefore checked
//! again here, against the named certificates alone.
//!
//! Promises: the host's name, every date, and the server's possession of its key are checked.
//!
//! Not here: the members' TLS. That uses OpenSSL, which the operator does not link.

use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{
    ASN1Time, FromDer as _, GeneralName, ParsedExtension, X509Certificate, X509Version,
};

/// Bounds the search among certificates that sign each other.
const SIGNATURE_CHECKS_MAX: usize = 100;

#[derive(Debug)]
pub(super) struct Verifier {
    pub named: Vec<CertificateDer<'static>>,
    /// The authorities that are trusted without being named.
    pub public: RootCertStore,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn verify_by_web_rules(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        // rustls looks neither at a root's dates, nor at whether the root may sign for servers.
        let authorities = self.named.iter().filter(|der| {
            parse(der).is_ok_and(|named| {
                may_sign(&named, 0)
                    && check_dates(&named, now).is_ok()
                    && check_extensions(&named) != Err(CertificateError::InvalidPurpose)
            })
        });
        let mut roots = self.public.clone();
        roots.add_parsable_certificates(authorities.cloned());

        let leaf = ParsedCertificate::try_from(leaf)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&leaf, &roots, intermediates, now, algorithms)?;
        verify_server_name(&leaf, host)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Err(refusal) = self.verify_by_web_rules(leaf, intermediates, host, now) else {
            return Ok(ServerCertVerified::assertion());
        };

        let named: Vec<_> = self.named.iter().flat_map(|der| parse(der)).collect();
        let presented: Vec<_> = intermediates.iter().flat_map(|der| parse(der)).collect();
        let mut search = Search {
            named: &named,
            presented: &presented,
            now,
            checks_left: SIGNATURE_CHECKS_MAX,
        };
        match search.reach_named(&parse(leaf)?, 0) {
            Ok(()) => check_name(leaf, host).map(|()| ServerCertVerified::assertion()),
            // The issuer may be a public one, and then rustls has the better reason.
            Err(CertificateError::UnknownIssuer) => Err(refusal),
            Err(reason) => Err(reason.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(leaf)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key);
        let key = key.map_err(|_| CertificateError::BadEncoding)?;

        // In TLS 1.2 a scheme does not name the curve, so it stands for several algorithms.
        let signature = signed.signature();
        let is_valid = (self.algorithms.mapping.iter())
            .filter(|(scheme, _)| *scheme == signed.scheme)
            .flat_map(|(_, algorithms)| *algorithms)
            .any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok());
        if !is_valid {
            return Err(CertificateError::BadSignature.into());
        }
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(leaf)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// A depth-first search for a chain that ends at a named certificate.
struct Search<'a> {
    named: &'a [X509Certificate<'a>],
    presented: &'a [X509Certificate<'a>],
    now: UnixTime,
    checks_left: usize,
}

impl Search<'_> {
    /// `depth` is the place of `child` in the chain, in which the server's certificate has 0.
    fn reach_named(
        &mut self,
        child: &X509Certificate<'_>,
        depth: u32,
    ) -> Result<(), CertificateError> {
        check_dates(child, self.now)?;
        check_extensions(child)?;
        let is_child = |other: &X509Certificate<'_>| other.as_ref() == child.as_ref();
        if self.named.iter().any(is_child) {
            return Ok(());
        }

        // Only version 3 can say that it is a CA. An older certificate signs only if it is named.
        let presented = (self.presented.iter()).filter(|other| other.version() == X509Version::V3);
        let mut failure = CertificateError::UnknownIssuer;
        for parent in self.named.iter().chain(presented) {
            let is_issuer = parent.subject().as_raw() == child.issuer().as_raw();
            if !is_issuer || is_child(parent) || self.checks_left == 0 {
                continue;
            }
            self.checks_left -= 1;
            if !may_sign(parent, depth) || !has_signed(parent, child) {
                continue;
            }
            match self.reach_named(parent, depth + 1) {
                Ok(()) => return Ok(()),
                Err(CertificateError::UnknownIssuer) => {}
                Err(reason) => failure = reason,
            }
        }
        Err(failure)
    }
}

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding),
    }
}

/// rustls cannot read the key of a certificate of version 1.
fn public_key(der: &[u8]) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    Ok(parse(der)?.public_key().raw.to_vec().into())
}

/// Whether this is a CA that may have so many `intermediates` below it.
fn may_sign(certificate: &X509Certificate<'_>, intermediates: u32) -> bool {
    let (Ok(constraints), Ok(usage)) = (certificate.basic_constraints(), certificate.key_usage())
    else {
        return false;
    };
    let is_ca = if let Some(constraints) = constraints {
        let limit = constraints.value.path_len_constraint;
        constraints.value.ca && limit.is_none_or(|limit| intermediates <= limit)
    } else {
        // OpenSSL accepts these two kinds of old root.
        let is_root = certificate.subject().as_raw() == certificate.issuer().as_raw();
        is_root && (certificate.version() == X509Version::V1 || usage.is_some())
    };
    is_ca && usage.is_none_or(|usage| usage.value.key_cert_sign())
}

fn has_signed(parent: &X509Certificate<'_>, child: &X509Certificate<'_>) -> bool {
    let algorithm = &child.signature_algorithm.algorithm;
    let is_weak = *algorithm == OID_PKCS1_SHA1WITHRSA || *algorithm == OID_SHA1_WITH_RSA;
    !is_weak && child.verify_signature(Some(parent.public_key())).is_ok()
}

fn check_dates(certificate: &X509Certificate<'_>, time: UnixTime) -> Result<(), CertificateError> {
    let unix = |date: ASN1Time| {
        UnixTime::since_unix_epoch(Duration::from_secs(date.timestamp().max(0) as u64))
    };
    let not_before = unix(certificate.validity().not_before);
    let not_after = unix(certificate.validity().not_after);

    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before });
    }
    if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after });
    }
    Ok(())
}

/// Refuses a certificate that is not for servers, or has a restriction that is not enforced here.
fn check_extensions(certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
    for extension in certificate.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::ExtendedKeyUsage(usage) if !usage.server_auth => {
                return Err(CertificateError::InvalidPurpose);
            }
            // Only rustls enforces name constraints, so its verdict stands.
            ParsedExtension::NameConstraints(_) => return Err(CertificateError::UnknownIssuer),
            ParsedExtension::ParseError { .. } => return Err(CertificateError::BadEncoding),
            ParsedExtension::BasicConstraints(_)
            | ParsedExtension::CertificatePolicies(_)
            | ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::SubjectAlternativeName(_) => {}
            _ if extension.critical => return Err(CertificateError::UnhandledCriticalExtension),
            _ => {}
        }
    }
    Ok(())
}

/// The common name counts only if no host and no address is among the alternative names.
fn check_name(der: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
    let leaf = parse(der)?;
    let alternatives = leaf.subject_alternative_name();
    let alternatives = alternatives.map_err(|_| CertificateError::BadEncoding)?;
    let mut alternatives = alternatives.iter().flat_map(|all| &all.value.general_names);
    if alternatives.any(|name| matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_)))
    {
        return verify_server_name(&ParsedCertificate::try_from(der)?, host);
    }

    let common_name = leaf.subject().iter_common_name().last();
    let common_name = common_name.and_then(|name| name.as_str().ok());
    if common_name.is_some_and(|name| covers(name, host)) {
        return Ok(());
    }
    Err(Error::from(CertificateError::NotValidForNameContext {
        expected: host.to_owned(),
        presented: common_name.into_iter().map(str::to_owned).collect(),
    }))
}

/// A wildcard stands for the first of at least three labels, and never for a part of an address.
fn covers(common_name: &str, host: &ServerName<'_>) -> bool {
    let text = host.to_str();
    let text = text.trim_end_matches('.');
    match (common_name.strip_prefix("*."), host, text.split_once('.')) {
        (Some(domain), ServerName::DnsName(_), Some((_, parent))) => {
            domain.contains('.') && domain.eq_ignore_ascii_case(parent)
        }
        _ => common_name.eq_ignore_ascii_case(text),
    }
}
