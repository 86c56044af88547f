//! Builds the HTTP clients of a bucket, with the certificates that they trust.
//!
//! The library's own client takes roots but no verifier, so it serves only while the user has named
//! no certificate.

use std::env;
use std::sync::Arc;

use object_store::client::{HttpClient, HttpConnector, ReqwestConnector};
use object_store::{Certificate, ClientConfigKey, ClientOptions};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use webpki_root_certs::TLS_SERVER_ROOT_CERTS;

use super::error::Outcome;
use super::listings::Checked;
use super::settings::is_on;
use super::trust::{self, Verifier};

const USER_AGENT: &str = concat!("ballast/", env!("CARGO_PKG_VERSION"));

#[derive(Debug, Default)]
pub(super) struct Connector {
    /// From `caSecretRef` or `AWS_CA_BUNDLE`.
    named: Vec<CertificateDer<'static>>,
}

impl Connector {
    /// None if `pem` holds no certificate.
    pub(super) fn trusting(pem: &[u8]) -> Option<Self> {
        let named = certificates(pem);
        (!named.is_empty()).then_some(Self { named })
    }

    fn tls(&self, options: &ClientOptions) -> Outcome<ClientConfig> {
        let mut named = self.named.clone();
        if let Some(pem) = options.get_config_value(&ClientConfigKey::ProxyCaCertificate) {
            named.extend(certificates(pem.as_bytes()));
        }

        let mut public = RootCertStore::empty();
        public.add_parsable_certificates(TLS_SERVER_ROOT_CERTS.iter().cloned());
        if !is_set(options, ClientConfigKey::NoSystemCertificates) {
            let of_system = rustls_native_certs::load_native_certs().certs;
            if environment_names_certificates() {
                named.extend(of_system);
            } else {
                public.add_parsable_certificates(of_system);
            }
        }

        let provider = rustls::crypto::CryptoProvider::get_default().ok_or("TLS is not set up")?;
        let verifier = Verifier {
            named,
            public,
            algorithms: provider.signature_verification_algorithms,
        };
        Ok(ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth())
    }

    fn own_client(&self, options: &ClientOptions) -> Outcome<HttpClient> {
        let option = |key| options.get_config_value(&key);
        let user_agent = option(ClientConfigKey::UserAgent);
        let mut builder = reqwest::Client::builder()
            .tls_backend_preconfigured(self.tls(options)?)
            .user_agent(user_agent.as_deref().unwrap_or(USER_AGENT))
            .https_only(!is_set(options, ClientConfigKey::AllowHttp))
            .http1_only();
        // An object must arrive as it is stored, whatever its Content-Encoding.
        builder = builder.no_gzip().no_brotli().no_zstd().no_deflate();

        if let Some(limit) = option(ClientConfigKey::ConnectTimeout) {
            builder = builder.connect_timeout(ballast_text::duration::lenient(&limit)?);
        }
        if let Some(url) = option(ClientConfigKey::ProxyUrl) {
            let excluded = option(ClientConfigKey::ProxyExcludes);
            let excluded = excluded.as_deref().and_then(reqwest::NoProxy::from_string);
            builder = builder.proxy(reqwest::Proxy::all(url)?.no_proxy(excluded));
        }
        Ok(HttpClient::new(builder.build()?))
    }

    fn client(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let has_named = !self.named.is_empty() || environment_names_certificates();
        if has_named && !is_set(options, ClientConfigKey::AllowInvalidCertificates) {
            let store = "HTTP client";
            let client = self.own_client(options);
            return client.map_err(|source| object_store::Error::Generic { store, source });
        }

        // The image may have no root certificates of its own.
        let mut options = options.clone();
        for root in TLS_SERVER_ROOT_CERTS {
            options = options.with_root_certificate(Certificate::from_der(root)?);
        }
        ReqwestConnector::default().connect(&options)
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Checked(self.client(options)?)))
    }
}

/// With either variable, the system's certificates are those that the user has chosen.
fn environment_names_certificates() -> bool {
    env::var_os("SSL_CERT_FILE").is_some() || env::var_os("SSL_CERT_DIR").is_some()
}

fn is_set(options: &ClientOptions, switch: ClientConfigKey) -> bool {
    let value = options.get_config_value(&switch);
    value.as_deref().is_some_and(is_on)
}

/// Empty if the PEM is damaged.
fn certificates(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    let pem = crate::text_file::decode_pem(pem);
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let mut all = all.unwrap_or_default();
    all.retain(|der| trust::parse(der).is_ok());
    all
}
