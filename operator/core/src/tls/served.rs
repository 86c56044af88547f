//! Asks a TLS server which names its certificate is for.
//!
//! The handshake is broken off once the certificate has arrived. Nothing is trusted and nothing is
//! sent, so this needs neither the server's authority nor a client's certificate.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme,
};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::read::provider;

/// The alternative names of a server's certificate: IP addresses, and DNS names in lower case.
#[derive(Debug, PartialEq, Eq)]
pub struct ServedNames(pub Vec<String>);

impl ServedNames {
    /// Asks the server at `address` as a client of `host` would. Blocks the thread.
    pub fn ask(address: SocketAddr, host: &str, timeout: Duration) -> Result<Self> {
        let recorder = Arc::new(Recorder::default());
        let config = ClientConfig::builder_with_provider(Arc::new(provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(recorder.clone())
            .with_no_client_auth();
        let host = ServerName::try_from(host.to_owned())?;
        let mut connection = ClientConnection::new(Arc::new(config), host)?;

        let mut stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        let handshake = connection.complete_io(&mut stream);

        // The recorder fails every handshake, so the error counts only if no certificate came.
        let Some(certificate) = recorder.0.get() else {
            handshake?;
            anyhow::bail!("the server has sent no certificate");
        };
        Self::of(certificate)
    }

    fn of(certificate: &[u8]) -> Result<Self> {
        let (_, parsed) = parse_x509_certificate(certificate).context("invalid certificate")?;
        let extension = parsed.subject_alternative_name()?;

        let text = |name: &GeneralName<'_>| match *name {
            GeneralName::DNSName(name) => Some(name.to_lowercase()),
            GeneralName::IPAddress(bytes) => {
                let version_4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let address = version_4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                Some(address.ok()?.to_string())
            }
            _ => None,
        };
        let names = extension
            .iter()
            .flat_map(|found| &found.value.general_names);
        Ok(Self(names.filter_map(text).collect()))
    }

    /// Whether a client of `host` finds its name. A wildcard stands for the first label only.
    pub fn cover(&self, host: &str) -> bool {
        let wildcard = host.split_once('.').map(|(_, rest)| format!("*.{rest}"));
        let fits = |name: &String| name == host || Some(name) == wildcard.as_ref();
        self.0.iter().any(fits)
    }
}

/// Keeps the server's certificate, and refuses it.
#[derive(Debug, Default)]
struct Recorder(OnceLock<Vec<u8>>);

fn refusal<T>() -> Result<T, rustls::Error> {
    Err(CertificateError::ApplicationVerificationFailure.into())
}

impl ServerCertVerifier for Recorder {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.0.get_or_init(|| certificate.to_vec());
        refusal()
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        refusal()
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        refusal()
    }

    /// No signature is checked, so P-521 can be offered although ring lacks it.
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = provider().signature_verification_algorithms;
        let mut schemes = algorithms.supported_schemes();
        schemes.push(SignatureScheme::ECDSA_NISTP521_SHA512);
        schemes
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use rustls::pki_types::PrivateKeyDer;
    use rustls::{ServerConfig, ServerConnection};

    use super::*;

    #[test]
    fn the_names_of_an_untrusted_server_are_read_in_both_versions_of_tls() {
        let names = ["Etcd", "*.shop.svc", "10.0.0.1", "fd00::1"].map(str::to_owned);
        let issued = rcgen::generate_simple_self_signed(names).unwrap();

        for version in rustls::ALL_VERSIONS {
            let key = PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
            let config = ServerConfig::builder_with_provider(Arc::new(provider()))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![issued.cert.der().clone()], key)
                .unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            let server = std::thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                let mut connection = ServerConnection::new(Arc::new(config)).unwrap();
                connection.complete_io(&mut stream)
            });

            let served = ServedNames::ask(address, "etcd", Duration::from_secs(60)).unwrap();
            assert!(server.join().unwrap().is_err());

            for host in ["etcd", "etcd.shop.svc", "10.0.0.1", "fd00::1"] {
                assert!(served.cover(host), "{host}");
            }
            for host in ["etcd.shop", "etcd-0.etcd.shop.svc", "10.0.0.2"] {
                assert!(!served.cover(host), "{host}");
            }
        }
    }
}
