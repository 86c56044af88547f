//! Verifies certificate chains, with the same results as Go's crypto/x509.
//!
//! OpenSSL validates a chain: signatures, dates, constraints, critical extensions and key strength.
//! It differs from etcd in three ways, which this file corrects:
//!
//! - Every possible chain is tried. OpenSSL tries one, and fails when an old and a new CA have the
//!   same name.
//! - Only extended key usages say what a certificate is for. OpenSSL's purposes also read key
//!   usages and Netscape's types.
//! - Names and signatures alone link certificates (see [`validate`]).
//!
//! Not here: host names (`names.rs`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openssl::error::ErrorStack;
use openssl::nid::Nid;
use openssl::pkey::{PKey, Public};
use openssl::stack::Stack;
use openssl::x509::store::X509StoreBuilder;
use openssl::x509::verify::{X509CheckFlags, X509VerifyFlags, X509VerifyParam};
use openssl::x509::{X509, X509StoreContext, X509VerifyResult};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, OtherError};
use x509_parser::prelude::{ASN1Time, FromDer as _, X509Certificate};

use super::keys::RSA_BITS_MAX;

/// Bounds the search among certificates that sign each other. Go's limit.
const SIGNATURE_CHECKS_MAX: usize = 100;
/// OpenSSL's level that refuses RSA keys below 1024 bits, as Go does.
const SECURITY_LEVEL: i32 = 1;
/// OpenSSL's `X509_V_ERR_` codes.
const NOT_YET_VALID: i32 = 9;
const EXPIRED: i32 = 10;
const SELF_SIGNED: i32 = 18;
const SELF_SIGNED_IN_CHAIN: i32 = 19;
const NO_ISSUER: i32 = 20;

/// The role in which a certificate is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    Client,
    Server,
}

/// A parsed certificate.
#[derive(Debug)]
pub(super) struct Certificate {
    pub(super) der: CertificateDer<'static>,
    pub(super) key: PKey<Public>,
    /// DER-encoded, like `issuer`.
    pub(super) subject: Vec<u8>,
    issuer: Vec<u8>,
    pub(super) not_before: UnixTime,
    pub(super) not_after: UnixTime,
    /// The extended key usages. None allows any.
    usages: Option<Vec<Usage>>,
    may_sign: bool,
    constrains_names: bool,
    x509: X509,
}

impl Certificate {
    pub(super) fn parse(der: &[u8]) -> Result<Self, String> {
        Self::read(der).ok_or_else(|| "x509: malformed certificate".to_owned())
    }

    fn read(der: &[u8]) -> Option<Self> {
        let x509 = X509::from_der(der).ok()?;
        // For the fields that OpenSSL's bindings do not expose.
        let (_, fields) = X509Certificate::from_der(der).ok()?;
        let time = |at: ASN1Time| {
            UnixTime::since_unix_epoch(Duration::from_secs(at.timestamp().max(0) as u64))
        };
        let is_ca = match fields.basic_constraints().ok()? {
            Some(constraints) => constraints.value.ca,
            None => !has_extensions(&x509),
        };
        let key_usage = fields.key_usage().ok()?;
        let extended = fields.extended_key_usage().ok()?.map(|usage| usage.value);
        let usages = extended.filter(|usage| !usage.any).map(|usage| {
            let client = usage.client_auth.then_some(Usage::Client);
            let server = usage.server_auth.then_some(Usage::Server);
            client.into_iter().chain(server).collect()
        });
        Some(Self {
            der: der.to_vec().into(),
            key: x509.public_key().ok()?,
            subject: fields.subject().as_raw().to_vec(),
            issuer: fields.issuer().as_raw().to_vec(),
            not_before: time(fields.validity().not_before),
            not_after: time(fields.validity().not_after),
            usages,
            may_sign: is_ca && key_usage.is_none_or(|usage| usage.value.key_cert_sign()),
            constrains_names: !matches!(fields.name_constraints(), Ok(None)),
            x509,
        })
    }

    /// The subject, for messages.
    pub(super) fn name(&self) -> String {
        format!("{:?}", self.x509.subject_name())
    }

    /// Whether trust in this CA extends to what `other` issues: both have one key, or this one
    /// signed `other`.
    pub(super) fn vouches_for(&self, other: &Self) -> bool {
        (self.subject == other.subject && self.key.public_eq(&other.key))
            || (self.subject == other.issuer && other.x509.verify(&self.key).unwrap_or(false))
    }

    fn has_weak_signature(&self) -> bool {
        let algorithm = self.x509.signature_algorithm().object().nid();
        let digest = algorithm.signature_algorithms().map(|parts| parts.digest);
        // The names of Ed25519 and RSA-PSS include no digest.
        !matches!(
            digest,
            Some(Nid::SHA256 | Nid::SHA384 | Nid::SHA512 | Nid::UNDEF)
        )
    }
}

/// True for X.509 version 3, which is stored as 2. Earlier versions cannot mark a certificate as a
/// CA.
fn has_extensions(certificate: &X509) -> bool {
    certificate.version() >= 2
}

/// Succeeds when `leaf` is one of `trusted`, or a chain leads from it through some of
/// `intermediates` to one of them.
pub(super) fn verify(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    trusted: &[Certificate],
    usage: Usage,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let parse = |der: &CertificateDer<'_>| match Certificate::read(der) {
        Some(presented) if presented.key.bits() > RSA_BITS_MAX => {
            Err(refusal(&presented, "the key is too large"))
        }
        presented => presented.ok_or(CertificateError::BadEncoding),
    };
    let leaf = parse(leaf)?;
    if trusted.iter().any(|pinned| pinned.der == leaf.der) {
        return validate(&[&leaf], usage, now);
    }
    let intermediates: Vec<_> = intermediates.iter().map(parse).collect::<Result<_, _>>()?;
    let mut search = Search {
        trusted,
        intermediates: &intermediates,
        usage,
        now,
        checks_left: SIGNATURE_CHECKS_MAX,
    };
    search.extend(&[&leaf])
}

/// A depth-first search for a valid chain.
struct Search<'a> {
    trusted: &'a [Certificate],
    intermediates: &'a [Certificate],
    usage: Usage,
    now: UnixTime,
    checks_left: usize,
}

impl Search<'_> {
    fn extend(&mut self, chain: &[&Certificate]) -> Result<(), CertificateError> {
        let child = chain[chain.len() - 1];
        let trusted = self.trusted.iter().map(|parent| (parent, true));
        let presented = self.intermediates.iter().map(|parent| (parent, false));
        let mut failure = CertificateError::UnknownIssuer;
        for (parent, is_trusted) in trusted.chain(presented) {
            if parent.subject != child.issuer || chain.iter().any(|used| used.der == parent.der) {
                continue;
            }
            if self.checks_left == 0 {
                return Err(refusal(child, "signature check attempts limit reached"));
            }
            self.checks_left -= 1;
            if !child.x509.verify(&parent.key).unwrap_or(false) {
                continue;
            }
            let longer = [chain, &[parent]].concat();
            let outcome = check_link(chain, parent, is_trusted).and_then(|()| {
                if is_trusted {
                    validate(&longer, self.usage, self.now)
                } else {
                    self.extend(&longer)
                }
            });
            match outcome {
                Ok(()) => return Ok(()),
                Err(CertificateError::UnknownIssuer) => {}
                Err(specific) => failure = specific,
            }
        }
        Err(failure)
    }
}

/// Checks that `parent` may sign the last certificate of `chain`, and used a secure algorithm.
fn check_link(
    chain: &[&Certificate],
    parent: &Certificate,
    is_trusted: bool,
) -> Result<(), CertificateError> {
    let intermediates = chain.len() - 1;
    let child = chain[intermediates];
    if !parent.may_sign || !(is_trusted || has_extensions(&parent.x509)) {
        return Err(refusal(
            parent,
            "certificate is not authorized to sign other certificates",
        ));
    }
    if parent
        .x509
        .pathlen()
        .is_some_and(|max| intermediates > max as usize)
    {
        return Err(refusal(
            parent,
            "too many intermediates for path length constraint",
        ));
    }
    if child.has_weak_signature() {
        return Err(refusal(
            child,
            "cannot verify signature: insecure algorithm",
        ));
    }
    Ok(())
}

/// Validates a chain whose links have been checked, from the leaf to the trusted certificate.
///
/// OpenSSL misses a link when a certificate has the same subject as its issuer, or names the serial
/// number of a CA that has since been renewed. Each certificate is then validated alone, unless
/// that would skip name constraints.
fn validate(chain: &[&Certificate], usage: Usage, now: UnixTime) -> Result<(), CertificateError> {
    for certificate in chain {
        if certificate
            .usages
            .as_ref()
            .is_some_and(|usages| !usages.contains(&usage))
        {
            return Err(refusal(
                certificate,
                "certificate specifies an incompatible key usage",
            ));
        }
    }
    let verdict =
        verify_with_openssl(chain, now).map_err(|error| refusal(chain[0], &error.to_string()))?;
    let Err((error, depth)) = verdict else {
        return Ok(());
    };
    let culprit = chain[depth.min(chain.len() - 1)];
    match error.as_raw() {
        SELF_SIGNED | SELF_SIGNED_IN_CHAIN | NO_ISSUER
            if chain.len() > 1 && !chain.iter().any(|each| each.constrains_names) =>
        {
            chain
                .chunks(1)
                .try_for_each(|one| validate(one, usage, now))
        }
        EXPIRED => Err(CertificateError::ExpiredContext {
            time: now,
            not_after: culprit.not_after,
        }),
        NOT_YET_VALID => Err(CertificateError::NotValidYetContext {
            time: now,
            not_before: culprit.not_before,
        }),
        _ => Err(refusal(culprit, error.error_string())),
    }
}

/// OpenSSL's result. An error comes with the position of the certificate in the chain.
type Verdict = Result<(), (X509VerifyResult, usize)>;

fn verify_with_openssl(chain: &[&Certificate], now: UnixTime) -> Result<Verdict, ErrorStack> {
    let mut rules = X509VerifyParam::new()?;
    // The trusted certificate need not be self-signed.
    rules.set_flags(X509VerifyFlags::PARTIAL_CHAIN)?;
    // A common name is not a host name, so name constraints do not apply to it.
    rules.set_hostflags(X509CheckFlags::NEVER_CHECK_SUBJECT);
    rules.set_auth_level(SECURITY_LEVEL);
    rules.set_time(now.as_secs() as _);
    let last = chain.len() - 1;
    let mut store = X509StoreBuilder::new()?;
    store.set_param(&rules)?;
    store.add_cert(chain[last].x509.clone())?;
    let mut intermediates = Stack::new()?;
    for certificate in chain[..last].iter().skip(1) {
        intermediates.push(certificate.x509.clone())?;
    }
    X509StoreContext::new()?.init(&store.build(), &chain[0].x509, &intermediates, |context| {
        Ok(if context.verify_cert()? {
            Ok(())
        } else {
            Err((context.error(), context.error_depth() as usize))
        })
    })
}

fn refusal(certificate: &Certificate, why: &str) -> CertificateError {
    let text = format!("{why}: {}", certificate.name());
    CertificateError::Other(OtherError(Arc::new(io::Error::other(text))))
}
