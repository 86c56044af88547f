//! Signs and verifies JSON Web Tokens with etcd's claims. OpenSSL does the cryptography.
//!
//! Promises: only the configured algorithm is accepted, and nothing in a token is parsed before its
//! signature is verified. A key that does not fit the algorithm is an error at startup.
//!
//! etcd: server/auth/{jwt,options}.go.

use std::path::Path;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use openssl::bn::BigNum;
use openssl::ecdsa::EcdsaSig;
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::pkey::{Id, PKey, Private, Public};
use openssl::rsa::Padding;
use openssl::sign::{RsaPssSaltlen, Signer, Verifier};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tonic::Status;

use super::{FIRST_REVISION, TokenUser};
use crate::config::auth::JwtOptions;
use crate::transport::tls::pem;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scheme {
    Hmac,
    Rsa,
    RsaPss,
    /// With the size of the curve in bits.
    Ecdsa(u32),
    Ed25519,
}

/// A value of `alg`, its scheme and its hash.
type Algorithm = (&'static str, Scheme, fn() -> MessageDigest);

const ALGORITHMS: [Algorithm; 13] = [
    ("HS256", Scheme::Hmac, MessageDigest::sha256),
    ("HS384", Scheme::Hmac, MessageDigest::sha384),
    ("HS512", Scheme::Hmac, MessageDigest::sha512),
    ("RS256", Scheme::Rsa, MessageDigest::sha256),
    ("RS384", Scheme::Rsa, MessageDigest::sha384),
    ("RS512", Scheme::Rsa, MessageDigest::sha512),
    ("PS256", Scheme::RsaPss, MessageDigest::sha256),
    ("PS384", Scheme::RsaPss, MessageDigest::sha384),
    ("PS512", Scheme::RsaPss, MessageDigest::sha512),
    ("ES256", Scheme::Ecdsa(256), MessageDigest::sha256),
    ("ES384", Scheme::Ecdsa(384), MessageDigest::sha384),
    ("ES512", Scheme::Ecdsa(521), MessageDigest::sha512),
    ("EdDSA", Scheme::Ed25519, MessageDigest::null),
];

#[derive(Deserialize)]
struct Header {
    alg: String,
}

/// Numbers are floats, because other issuers may write them so.
#[derive(Deserialize)]
struct Claims {
    username: String,
    revision: f64,
    exp: Option<f64>,
    nbf: Option<f64>,
}

/// The algorithm and keys of `--auth-token=jwt`.
#[derive(Debug)]
pub struct Jwt {
    name: &'static str,
    scheme: Scheme,
    hash: fn() -> MessageDigest,
    /// `None` on a member that only verifies.
    private: Option<PKey<Private>>,
    /// `None` for HMAC.
    public: Option<PKey<Public>>,
    ttl: Duration,
}

impl Jwt {
    pub fn load(options: &JwtOptions) -> Result<Self, String> {
        let method = &options.sign_method;
        let found = ALGORITHMS.into_iter().find(|(name, ..)| name == method);
        let (name, scheme, hash) = found.ok_or_else(|| {
            let known = ALGORITHMS.map(|(name, ..)| name).join(", ");
            format!("sign-method {method:?} is not one of {known}")
        })?;
        let private_file = options.private_key.as_deref();
        let (private, public) = if scheme == Scheme::Hmac {
            let secret = read("priv-key", private_file, |bytes| {
                PKey::hmac(bytes).map_err(|error| error.to_string())
            })?;
            (Some(secret.ok_or("HMAC needs priv-key")?), None)
        } else {
            let private = read("priv-key", private_file, pem::private_key)?;
            let public = read("pub-key", options.public_key.as_deref(), pem::public_key)?;
            let public = matching_public_key(private.as_ref(), public)?;
            if !scheme.fits(&public) {
                return Err(format!("the type or curve of the key does not fit {name}"));
            }
            (private, Some(public))
        };
        Ok(Self {
            name,
            scheme,
            hash,
            private,
            public,
            ttl: options.ttl,
        })
    }

    pub fn issue(&self, user: &TokenUser, now: SystemTime) -> Result<String, Status> {
        let Some(key) = &self.private else {
            return Err(Status::unknown(
                "auth: token signing attempted with verify-only key",
            ));
        };
        let header = json!({"alg": self.name, "typ": "JWT"});
        let exp = (since_epoch(now) + self.ttl).as_secs();
        let claims = json!({"exp": exp, "revision": user.revision, "username": user.name});
        let text = [header, claims]
            .map(|part| BASE64.encode(part.to_string()))
            .join(".");
        match self.sign(key, text.as_bytes()) {
            Ok(signature) => Ok(format!("{text}.{}", BASE64.encode(signature))),
            Err(error) => Err(Status::internal(format!(
                "ballast: failed to sign a token: {error}"
            ))),
        }
    }

    /// `None` for a token that is malformed, forged or not valid at `now`.
    pub fn verify(&self, token: &[u8], now: SystemTime) -> Option<TokenUser> {
        let (text, signature) = str::from_utf8(token).ok()?.rsplit_once('.')?;
        let signature = BASE64.decode(signature).ok()?;
        if !self.is_signed(text.as_bytes(), signature).ok()? {
            return None;
        }
        let (header, claims) = text.split_once('.')?;
        let (header, claims): (Header, Claims) = (decode(header)?, decode(claims)?);
        let now = since_epoch(now).as_secs_f64();
        let is_valid = header.alg == self.name
            && claims.exp.is_none_or(|exp| now < exp)
            && claims.nbf.is_none_or(|nbf| nbf <= now);
        is_valid.then(|| TokenUser {
            name: claims.username,
            // Another issuer may write a revision that no store has had.
            revision: (claims.revision as u64).max(FIRST_REVISION),
        })
    }

    fn sign(&self, key: &PKey<Private>, text: &[u8]) -> Result<Vec<u8>, ErrorStack> {
        let mut signer = match self.scheme {
            Scheme::Ed25519 => Signer::new_without_digest(key)?,
            _ => Signer::new((self.hash)(), key)?,
        };
        if self.scheme == Scheme::RsaPss {
            signer.set_rsa_padding(Padding::PKCS1_PSS)?;
            signer.set_rsa_pss_saltlen(RsaPssSaltlen::DIGEST_LENGTH)?;
        }
        let signature = signer.sign_oneshot_to_vec(text)?;
        let Scheme::Ecdsa(bits) = self.scheme else {
            return Ok(signature);
        };
        // A token has r and s at a fixed width, where OpenSSL has DER.
        let (pair, width) = (EcdsaSig::from_der(&signature)?, bits.div_ceil(8) as i32);
        Ok([
            pair.r().to_vec_padded(width)?,
            pair.s().to_vec_padded(width)?,
        ]
        .concat())
    }

    fn is_signed(&self, text: &[u8], mut signature: Vec<u8>) -> Result<bool, ErrorStack> {
        let mut verifier = match (self.scheme, &self.public, &self.private) {
            (Scheme::Hmac, _, Some(secret)) => {
                let own = self.sign(secret, text)?;
                return Ok(own.len() == signature.len() && openssl::memcmp::eq(&own, &signature));
            }
            (Scheme::Ed25519, Some(key), _) => Verifier::new_without_digest(key)?,
            (_, Some(key), _) => Verifier::new((self.hash)(), key)?,
            (_, None, _) => return Ok(false),
        };
        if self.scheme == Scheme::RsaPss {
            verifier.set_rsa_padding(Padding::PKCS1_PSS)?;
        }
        if let Scheme::Ecdsa(bits) = self.scheme {
            let width = bits.div_ceil(8) as usize;
            if signature.len() != 2 * width {
                return Ok(false);
            }
            let (r, s) = signature.split_at(width);
            let (r, s) = (BigNum::from_slice(r)?, BigNum::from_slice(s)?);
            signature = EcdsaSig::from_private_components(r, s)?.to_der()?;
        }
        verifier.verify_oneshot(&signature, text)
    }
}

impl Scheme {
    fn fits(self, key: &PKey<Public>) -> bool {
        match self {
            Self::Hmac => false,
            Self::Rsa | Self::RsaPss => key.id() == Id::RSA,
            Self::Ecdsa(bits) => key.id() == Id::EC && key.bits() == bits,
            Self::Ed25519 => key.id() == Id::ED25519,
        }
    }
}

fn matching_public_key(
    private: Option<&PKey<Private>>,
    public: Option<PKey<Public>>,
) -> Result<PKey<Public>, String> {
    match (private, public) {
        (Some(private), Some(public)) if !public.public_eq(private) => {
            Err("pub-key and priv-key do not match".to_owned())
        }
        (_, Some(public)) => Ok(public),
        (Some(private), None) => private
            .public_key_to_der()
            .and_then(|der| PKey::public_key_from_der(&der))
            .map_err(|error| format!("priv-key: {error}")),
        (None, None) => Err("jwt needs priv-key, or pub-key to verify only".to_owned()),
    }
}

fn read<K>(
    option: &str,
    path: Option<&Path>,
    parse: fn(&[u8]) -> Result<K, String>,
) -> Result<Option<K>, String> {
    let Some(path) = path else { return Ok(None) };
    let key = match std::fs::read(path) {
        Ok(bytes) if bytes.is_empty() => Err("is empty".to_owned()),
        Ok(bytes) => parse(&bytes).map(Some),
        Err(error) => Err(format!("cannot be read: {error}")),
    };
    key.map_err(|why| format!("{option} {} {why}", path.display()))
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&BASE64.decode(part).ok()?).ok()
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
}
