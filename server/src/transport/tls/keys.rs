//! Signs and verifies handshakes with OpenSSL, for every key type that Go accepts.
//!
//! Those are RSA, P-256, P-384, P-521 and Ed25519. rustls's own provider lacks P-521 and large RSA
//! keys, and cannot read the key of an X.509 version 1 certificate.
//!
//! Go: crypto/tls/auth.go.

use openssl::error::ErrorStack;
use openssl::md::{Md, MdRef};
use openssl::md_ctx::MdCtx;
use openssl::nid::Nid;
use openssl::pkey::{HasParams, HasPublic, Id, PKey, PKeyRef, Private};
use openssl::pkey_ctx::PkeyCtxRef;
use openssl::rsa::Padding;
use openssl::sign::RsaPssSaltlen;
use openssl::x509::X509;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::sign::{Signer, SigningKey};
use rustls::{
    CertificateError, DigitallySignedStruct, Error, PeerMisbehaved, ProtocolVersion,
    SignatureAlgorithm, SignatureScheme,
};

/// Go's limits. The upper one bounds the work that an untrusted certificate can cause.
const RSA_BITS_MIN: u32 = 1024;
pub(super) const RSA_BITS_MAX: u32 = 8192;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Ecdsa(Nid),
    Ed25519,
    RsaPss,
    RsaPkcs1,
}

#[derive(Debug)]
struct Scheme {
    id: SignatureScheme,
    method: Method,
    digest: Option<fn() -> &'static MdRef>,
}

const fn scheme(
    id: SignatureScheme,
    method: Method,
    digest: Option<fn() -> &'static MdRef>,
) -> Scheme {
    Scheme { id, method, digest }
}

/// In order of preference.
#[rustfmt::skip]
static SCHEMES: [Scheme; 10] = [
    scheme(SignatureScheme::ECDSA_NISTP256_SHA256, Method::Ecdsa(Nid::X9_62_PRIME256V1), Some(Md::sha256)),
    scheme(SignatureScheme::ECDSA_NISTP384_SHA384, Method::Ecdsa(Nid::SECP384R1), Some(Md::sha384)),
    scheme(SignatureScheme::ECDSA_NISTP521_SHA512, Method::Ecdsa(Nid::SECP521R1), Some(Md::sha512)),
    scheme(SignatureScheme::ED25519, Method::Ed25519, None),
    scheme(SignatureScheme::RSA_PSS_SHA256, Method::RsaPss, Some(Md::sha256)),
    scheme(SignatureScheme::RSA_PSS_SHA384, Method::RsaPss, Some(Md::sha384)),
    scheme(SignatureScheme::RSA_PSS_SHA512, Method::RsaPss, Some(Md::sha512)),
    scheme(SignatureScheme::RSA_PKCS1_SHA256, Method::RsaPkcs1, Some(Md::sha256)),
    scheme(SignatureScheme::RSA_PKCS1_SHA384, Method::RsaPkcs1, Some(Md::sha384)),
    scheme(SignatureScheme::RSA_PKCS1_SHA512, Method::RsaPkcs1, Some(Md::sha512)),
];

impl Scheme {
    fn fits<T: HasPublic + HasParams>(&self, key: &PKeyRef<T>) -> bool {
        match self.method {
            Method::Ecdsa(curve) => key
                .ec_key()
                .is_ok_and(|key| key.group().curve_name() == Some(curve)),
            Method::Ed25519 => key.id() == Id::ED25519,
            Method::RsaPss | Method::RsaPkcs1 => {
                key.id() == Id::RSA && (RSA_BITS_MIN..=RSA_BITS_MAX).contains(&key.bits())
            }
        }
    }

    fn set_padding<T>(&self, context: &mut PkeyCtxRef<T>) -> Result<(), ErrorStack> {
        if self.method == Method::RsaPss {
            context.set_rsa_padding(Padding::PKCS1_PSS)?;
            context.set_rsa_pss_saltlen(RsaPssSaltlen::DIGEST_LENGTH)?;
        }
        Ok(())
    }

    fn sign(&self, key: &PKeyRef<Private>, message: &[u8]) -> Result<Vec<u8>, ErrorStack> {
        let mut context = MdCtx::new()?;
        self.set_padding(context.digest_sign_init(self.digest.map(|digest| digest()), key)?)?;
        let mut signature = Vec::new();
        context.digest_sign_to_vec(message, &mut signature)?;
        Ok(signature)
    }

    fn verify<T: HasPublic>(
        &self,
        key: &PKeyRef<T>,
        message: &[u8],
        signature: &[u8],
    ) -> Result<bool, ErrorStack> {
        let mut context = MdCtx::new()?;
        self.set_padding(context.digest_verify_init(self.digest.map(|digest| digest()), key)?)?;
        context.digest_verify(message, signature)
    }
}

fn is_supported<T: HasPublic + HasParams>(key: &PKeyRef<T>) -> bool {
    SCHEMES.iter().any(|scheme| scheme.fits(key))
}

/// The schemes that the other side may sign with.
pub(super) fn schemes() -> Vec<SignatureScheme> {
    SCHEMES.iter().map(|scheme| scheme.id).collect()
}

/// Checks that the other side has signed `message` with the key of its certificate.
pub(super) fn verify(
    version: ProtocolVersion,
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = X509::from_der(certificate).and_then(|certificate| certificate.public_key());
    let key = key.map_err(|_| CertificateError::BadEncoding)?;
    let scheme = SCHEMES.iter().find(|scheme| scheme.id == signed.scheme);
    let scheme = scheme.filter(|scheme| match (version, scheme.method) {
        // In TLS 1.2 an ECDSA scheme names the digest only, not the curve.
        (ProtocolVersion::TLSv1_2, Method::Ecdsa(_)) => key.id() == Id::EC && is_supported(&key),
        (ProtocolVersion::TLSv1_3, Method::RsaPkcs1) => false,
        _ => scheme.fits(&key),
    });
    let scheme = scheme.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    match scheme.verify(&key, message, signed.signature()) {
        Ok(true) => Ok(HandshakeSignatureValid::assertion()),
        Ok(false) | Err(_) => Err(CertificateError::BadSignature.into()),
    }
}

/// This member's private key.
#[derive(Debug)]
pub(super) struct Key(PKey<Private>);

impl Key {
    pub(super) fn new(key: PKey<Private>) -> Result<Self, String> {
        if !is_supported(&key) {
            return Err(format!(
                "contains an unsupported key; use RSA of {RSA_BITS_MIN} to {RSA_BITS_MAX} bits, P-256, P-384, P-521 or Ed25519"
            ));
        }
        Ok(Self(key))
    }
}

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let scheme = SCHEMES
            .iter()
            .find(|scheme| offered.contains(&scheme.id) && scheme.fits(&self.0))?;
        let key = self.0.clone();
        Some(Box::new(KeyWithScheme { key, scheme }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self.0.id() {
            Id::RSA => SignatureAlgorithm::RSA,
            Id::EC => SignatureAlgorithm::ECDSA,
            _ => SignatureAlgorithm::ED25519,
        }
    }
}

#[derive(Debug)]
struct KeyWithScheme {
    key: PKey<Private>,
    scheme: &'static Scheme,
}

impl Signer for KeyWithScheme {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signed = self.scheme.sign(&self.key, message);
        signed.map_err(|error| Error::General(error.to_string()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme.id
    }
}
