//! Reads certificates, keys and revocation lists from PEM files, even pasted or concatenated ones.
//!
//! Text around the blocks and blocks of other types are skipped.

use ballast_archive::text_file::decode_pem;
use openssl::pkey::{PKey, Private, Public};
use openssl::x509::X509;
use rustls::pki_types::pem::{Error, PemObject as _};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use super::chain::Certificate;

/// All certificates of a file, at least one.
pub(super) fn certificates(bytes: &[u8]) -> Result<Vec<Certificate>, String> {
    let text = decode_pem(bytes);
    let mut found = Vec::new();
    for (der, number) in CertificateDer::pem_slice_iter(text.as_bytes()).zip(1..) {
        let parsed = der
            .map_err(describe_error)
            .and_then(|der| Certificate::parse(&der));
        found.push(parsed.map_err(|why| format!("is damaged at certificate {number}: {why}"))?);
    }
    if found.is_empty() {
        return Err(missing("certificate", &text));
    }
    Ok(found)
}

/// The file's first private key, in PKCS #1, PKCS #8 or SEC 1, even if it is mislabelled.
pub(crate) fn private_key(bytes: &[u8]) -> Result<PKey<Private>, String> {
    let text = decode_pem(bytes);
    let is_encrypted = text.contains("BEGIN ENCRYPTED") || text.contains("4,ENCRYPTED");
    match PrivateKeyDer::from_pem_slice(text.as_bytes()) {
        Ok(der) => PKey::private_key_from_der(der.secret_der())
            .map_err(|_| "is damaged: the key is not in PKCS #1, PKCS #8 or SEC 1".to_owned()),
        Err(_) if is_encrypted => {
            Err("contains an encrypted key; remove the passphrase with `openssl pkey`".to_owned())
        }
        Err(Error::NoItemsFound) => Err(missing("private key", &text)),
        Err(error) => Err(format!("is damaged: {}", describe_error(error))),
    }
}

/// The file's public key, or that of its first certificate.
pub(crate) fn public_key(bytes: &[u8]) -> Result<PKey<Public>, String> {
    let text = decode_pem(bytes);
    // An empty passphrase keeps OpenSSL from asking for one on the terminal.
    PKey::public_key_from_pem_passphrase(text.as_bytes(), b"")
        .or_else(|_| X509::from_pem(text.as_bytes())?.public_key())
        .map_err(|_| missing("public key", &text))
}

/// All revocation lists of a file, at least one, as concatenated DER.
pub(super) fn revocation_lists(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let text = decode_pem(bytes);
    let mut found = Vec::new();
    for der in CertificateRevocationListDer::pem_slice_iter(text.as_bytes()) {
        found.extend_from_slice(
            &der.map_err(|error| format!("is damaged: {}", describe_error(error)))?,
        );
    }
    if found.is_empty() {
        return Err(missing("revocation list in DER or", &text));
    }
    Ok(found)
}

/// Describes the error without rustls's text, which quotes the line and so could leak a key.
#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn describe_error(error: Error) -> String {
    let why = match error {
        Error::MissingSectionEnd { .. } => "a block has no END line of its own",
        Error::IllegalSectionStart { .. } => "a BEGIN line does not end after its five dashes",
        Error::Base64Decode(_) => "a block is not in base64",
        _ => "a block cannot be read",
    };
    why.to_owned()
}

fn missing(what: &str, text: &str) -> String {
    let other = text
        .lines()
        .find_map(|line| line.strip_prefix("-----BEGIN ")?.split('-').next());
    let why = match other {
        Some(label) => &format!("it begins with a block of type {label}"),
        None => "it has no BEGIN line, so convert it if it is in another format or in base64",
    };
    format!("contains no {what} in PEM: {why}")
}
