//! Loads the TLS files for clients or peers, and builds the rustls configurations from them.
//!
//! Promises: all files are reread for each handshake, so a renewal needs no
//! restart. Missing or mismatched files are an error at startup. Later they cause a warning, and
//! the last good files stay in use. With a trusted CA file or client certificate authentication,
//! every incoming connection must present a certificate.
//!
//! rustls speaks the protocol; OpenSSL handles certificates and keys, and is not initialized by a
//! member that has none.
//!
//! Not here: flags (`config/tls`), listening (`serve/connections`).
//!
//! etcd: client/pkg/transport/listener.go, client/pkg/tlsutil.

pub(crate) mod auto;
mod chain;
pub(crate) mod digests;
mod expiry;
mod handshakes;
mod key_exchange;
mod keys;
pub(crate) mod names;
pub(crate) mod options;
pub(crate) mod pem;
mod reload;
mod revoked;
pub(crate) mod suites;
mod verify;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{AlertDescription, CertificateError, ClientConfig, NamedGroup, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client};
use tokio_util::task::AbortOnDropHandle;

use crate::transport::tls::options::{Side, TlsOptions};
use chain::Certificate;
use expiry::Expiry;
use handshakes::Handshakes;
use keys::Key;
use reload::Reloads;
use revoked::Revoked;
use verify::Verifier;

/// The ALPN protocols that a listener offers, in order of preference.
const SERVED_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];
/// The ALPN protocol of outgoing connections.
const PEER_PROTOCOL: &[u8] = b"h2";

/// Why the TLS files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{flag} {path}: {source}")]
    Read {
        flag: String,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{flag} {path} {why}")]
    Content {
        flag: String,
        path: PathBuf,
        why: String,
    },
    #[error(
        "{flags} {files} cannot be used together: private key does not match public key of the first certificate"
    )]
    Pair { flags: String, files: String },
    #[error("{flag} is required: the system has no CA certificates")]
    NoAuthorities { flag: String },
    #[error("{flag}: failed to generate a certificate in {path}: {source}")]
    Auto {
        flag: String,
        path: PathBuf,
        source: io::Error,
    },
    /// A bug, since versions and suites are validated with the flags.
    #[error("TLS: {0}")]
    Rustls(#[from] rustls::Error),
}

/// The TLS state of one [`Side`].
#[derive(Debug)]
pub struct Tls {
    options: TlsOptions,
    current: Mutex<Arc<Loaded>>,
    reloads: Reloads,
    pub(crate) handshakes: Handshakes,
    pub(crate) confirmed: names::Confirmed,
}

/// The server and client configurations, and the files that they were built from.
#[derive(Debug)]
struct Loaded {
    files: Files,
    expiries: Vec<Expiry>,
    verifier: Arc<Verifier>,
    /// None without a certificate.
    server: Option<ServerConfigs>,
    client: Arc<ClientConfig>,
}

/// `key_exchange.rs` says why there are two.
#[derive(Debug)]
struct ServerConfigs {
    with_p384: Arc<ServerConfig>,
    without_p384: Arc<ServerConfig>,
}

/// The contents of the files, kept to detect changes.
#[derive(Debug, PartialEq, Eq)]
struct Files {
    own: Option<Pair>,
    /// A separate certificate for outgoing connections.
    own_client: Option<Pair>,
    authorities: Option<File>,
    revoked: Option<File>,
}

#[derive(Debug, PartialEq, Eq)]
struct Pair {
    cert: File,
    key: File,
}

#[derive(Debug, PartialEq, Eq)]
struct File {
    flag: String,
    path: PathBuf,
    bytes: Vec<u8>,
}

impl Tls {
    /// Reads the files. With auto TLS, first generates a certificate for `hosts` in `data_dir`.
    pub fn load(
        mut options: TlsOptions,
        data_dir: &Path,
        hosts: &[String],
    ) -> Result<Arc<Self>, TlsError> {
        if options.auto {
            let path = data_dir.join("fixtures").join(options.side.name());
            let made = auto::files(&path, hosts, options.auto_validity_years);
            let (cert, key) = made.map_err(|source| TlsError::Auto {
                flag: options.side.flag("auto-tls"),
                path,
                source,
            })?;
            (options.cert_file, options.key_file) = (Some(cert), Some(key));
        }
        let loaded = Loaded::new(&options, Files::read(&options)?)?;
        Ok(Arc::new(Self {
            options,
            current: Mutex::new(Arc::new(loaded)),
            reloads: Reloads::default(),
            handshakes: Handshakes::default(),
            confirmed: names::Confirmed::default(),
        }))
    }

    pub fn side(&self) -> Side {
        self.options.side
    }

    /// Whether the remote address must match the names in the remote certificate.
    pub fn checks_addresses(&self) -> bool {
        !self.options.skip_client_san_verification
    }

    /// Whether this side refuses to connect to a URL without TLS.
    pub fn is_tls_only(&self) -> bool {
        self.options.tls_only
    }

    /// Whether a member may be given a peer URL without TLS. With only a CA file it may, because
    /// etcd's clients do that and expect success; this member still does not connect to it.
    pub fn admits_plaintext_members(&self) -> bool {
        !(self.options.tls_only && self.options.client_cert_auth)
    }

    /// Whether this side accepts the certificates of `other`'s clients, whatever their names.
    pub fn accepts_clients_of(&self, other: &Self) -> bool {
        let verifies = |tls: &Self| tls.options.can_serve() && tls.options.requires_certificates();
        if !(self.options.allows_any_name() && verifies(self) && verifies(other)) {
            return false;
        }
        let [own, others] = [self, other].map(|tls| Arc::clone(&tls.current.lock().verifier));
        let is_trusted = |ca: &Certificate| own.trusted().iter().any(|own| own.vouches_for(ca));
        others.trusted().iter().any(is_trusted)
    }

    /// The common name in the certificate that this side presents on outgoing connections.
    pub(crate) fn own_common_name(&self) -> Option<String> {
        let loaded = Arc::clone(&self.current.lock());
        let files = &loaded.files;
        let own = files.own_client.as_ref().or(files.own.as_ref())?;
        let chain = pem::certificates(&own.cert.bytes).ok()?;
        names::Names::of(&chain.first()?.der)?.common_name
    }

    /// The configuration for one incoming handshake, whose client has offered these groups.
    pub async fn server(self: &Arc<Self>, offered: &[NamedGroup]) -> io::Result<Arc<ServerConfig>> {
        let loaded = self.reload_or_keep().await;
        let none = || io::Error::other("this member has no certificate");
        let configs = loaded.server.as_ref().ok_or_else(none)?;
        Ok(Arc::clone(if key_exchange::prefers_p384(offered) {
            &configs.with_p384
        } else {
            &configs.without_p384
        }))
    }

    /// Performs the client handshake with `host` over `stream`.
    pub async fn connect<S>(
        self: &Arc<Self>,
        host: &str,
        stream: S,
    ) -> io::Result<client::TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;

        // When a call is given up, tonic keeps its attempt to connect, but stops polling it until
        // the next call. A handshake queues with all others for the files and for a permit. Without
        // a task of its own, it would then get its turn and never end it.
        let this = Arc::clone(self);
        let handshaking = tokio::spawn(async move {
            let config = Arc::clone(&this.reload_or_keep().await.client);
            let handshake = TlsConnector::from(config).connect(name, stream);
            this.handshakes.finish(handshake).await
        });
        let ended = AbortOnDropHandle::new(handshaking).await;
        ended.map_err(io::Error::other)?
    }
}

impl Files {
    fn read(options: &TlsOptions) -> Result<Self, TlsError> {
        let read = |name: &str, path: &Option<PathBuf>| {
            let Some(path) = path else { return Ok(None) };
            let flag = options.side.flag(name);
            match std::fs::read(path) {
                Ok(bytes) => Ok(Some(File {
                    flag,
                    path: path.clone(),
                    bytes,
                })),
                Err(source) => Err(TlsError::Read {
                    flag,
                    path: path.clone(),
                    source,
                }),
            }
        };
        let pair = |cert: Option<File>, key: Option<File>| {
            cert.zip(key).map(|(cert, key)| Pair { cert, key })
        };
        Ok(Self {
            own: pair(
                read("cert-file", &options.cert_file)?,
                read("key-file", &options.key_file)?,
            ),
            own_client: pair(
                read("client-cert-file", &options.client_cert_file)?,
                read("client-key-file", &options.client_key_file)?,
            ),
            authorities: read("trusted-ca-file", &options.trusted_ca_file)?,
            revoked: read("crl-file", &options.crl_file)?,
        })
    }
}

impl File {
    fn certificates(&self) -> Result<Vec<Certificate>, TlsError> {
        let found = pem::certificates(&self.bytes).map_err(|why| self.unusable(why))?;
        let now = UnixTime::now();
        for expired in found.iter().filter(|each| each.not_after < now) {
            tracing::warn!(
                flag = self.flag,
                path = %self.path.display(),
                subject = expired.name(),
                not_after = %date(expired.not_after),
                "certificate has expired"
            );
        }
        Ok(found)
    }

    fn unusable(&self, why: String) -> TlsError {
        TlsError::Content {
            flag: self.flag.clone(),
            path: self.path.clone(),
            why,
        }
    }
}

impl Pair {
    fn load(&self) -> Result<Arc<SingleCertAndKey>, TlsError> {
        let (cert, key) = (&self.cert, &self.key);
        let chain = cert.certificates()?;
        let private = pem::private_key(&key.bytes).map_err(|why| key.unusable(why))?;
        if !chain[0].key.public_eq(&private) {
            return Err(TlsError::Pair {
                flags: format!("{} and {}", cert.flag, key.flag),
                files: format!("{} and {}", cert.path.display(), key.path.display()),
            });
        }
        let private = Key::new(private).map_err(|why| key.unusable(why))?;
        let chain = chain.into_iter().map(|each| each.der).collect();
        Ok(Arc::new(CertifiedKey::new(chain, Arc::new(private)).into()))
    }
}

impl Loaded {
    fn new(options: &TlsOptions, files: Files) -> Result<Self, TlsError> {
        let trusted = files.authorities.as_ref().map(File::certificates);
        let revoked = match &files.revoked {
            Some(file) => Revoked::parse(&file.bytes).map_err(|why| file.unusable(why))?,
            None => Revoked::default(),
        };
        let trusted = trusted.transpose()?;
        let expiries = expiry::of_files(&files, trusted.as_deref().unwrap_or_default());
        let verifier = Arc::new(Verifier::new(options, trusted, revoked));
        let own = files.own.as_ref().map(Pair::load).transpose()?;
        let own_client = files.own_client.as_ref().map(Pair::load).transpose()?;
        let client = client_config(options, own_client.or(own.clone()), Arc::clone(&verifier))?;
        let server = own.map(|own| ServerConfigs::new(options, &own, &verifier));
        Ok(Self {
            files,
            expiries,
            verifier,
            server: server.transpose()?,
            client: Arc::new(client),
        })
    }
}

impl ServerConfigs {
    fn new(
        options: &TlsOptions,
        own: &Arc<SingleCertAndKey>,
        verifier: &Arc<Verifier>,
    ) -> Result<Self, TlsError> {
        let build = |provider| {
            server_config(options, provider, Arc::clone(own), Arc::clone(verifier)).map(Arc::new)
        };
        let provider = &options.versions.provider;
        Ok(Self {
            with_p384: build(Arc::clone(provider))?,
            without_p384: build(Arc::new(key_exchange::without_p384(provider)))?,
        })
    }
}

fn server_config(
    options: &TlsOptions,
    provider: Arc<CryptoProvider>,
    own: Arc<SingleCertAndKey>,
    verifier: Arc<Verifier>,
) -> Result<ServerConfig, TlsError> {
    let builder = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&options.versions.protocols)?;
    let mut config = if options.requires_certificates() {
        if verifier.trusted().is_empty() {
            let flag = options.side.flag("trusted-ca-file");
            return Err(TlsError::NoAuthorities { flag });
        }
        let builder = builder.with_client_cert_verifier(verifier);
        let mut config = builder.with_cert_resolver(own);
        // A resumed session skips the verifier, and so would outlive its certificate.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config
    } else {
        builder.with_no_client_auth().with_cert_resolver(own)
    };
    config.alpn_protocols = SERVED_PROTOCOLS.map(<[u8]>::to_vec).to_vec();
    Ok(config)
}

fn client_config(
    options: &TlsOptions,
    own: Option<Arc<SingleCertAndKey>>,
    verifier: Arc<Verifier>,
) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(&options.versions.provider))
        .with_protocol_versions(&options.versions.protocols)?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(own),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![PEER_PROTOCOL.to_vec()];
    Ok(config)
}

/// Describes a handshake error, in the words of etcd's logs where possible.
pub fn describe_error(error: &io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    match inner {
        Some(rustls::Error::AlertReceived(alert)) => match alert_text(*alert) {
            Some(text) => format!("remote error: tls: {text}"),
            None => format!("remote error: tls: {alert:?}"),
        },
        Some(rustls::Error::NoCertificatesPresented) => {
            "tls: client didn't provide a certificate".to_owned()
        }
        Some(rustls::Error::InvalidCertificate(error)) => describe_certificate_error(error),
        Some(rustls::Error::InvalidMessage(_)) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        _ => error.to_string(),
    }
}

/// etcd's words for a certificate without an allowed name. It uses them for a server's too.
pub(crate) const NAME_NOT_ALLOWED: &str = "client certificate authentication failed";

fn describe_certificate_error(error: &CertificateError) -> String {
    const OUT_OF_DATE: &str = "certificate has expired or is not yet valid: current time";
    let why = match error {
        CertificateError::NotValidForName => {
            return NAME_NOT_ALLOWED.to_owned();
        }
        CertificateError::BadSignature => {
            return "tls: invalid signature by the certificate".to_owned();
        }
        CertificateError::BadEncoding => "malformed certificate".to_owned(),
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".to_owned(),
        CertificateError::ExpiredContext { time, not_after } => {
            format!(
                "{OUT_OF_DATE} {} is after {}",
                date(*time),
                date(*not_after)
            )
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            format!(
                "{OUT_OF_DATE} {} is before {}",
                date(*time),
                date(*not_before)
            )
        }
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => {
            let (expected, names) = (expected.to_str(), presented.join(", "));
            if names.is_empty() {
                format!(
                    "cannot validate certificate for {expected} because it doesn't contain any SANs"
                )
            } else {
                format!("certificate is valid for {names}, not {expected}")
            }
        }
        CertificateError::Other(why) => why.to_string(),
        other => other.to_string(),
    };
    format!("tls: failed to verify certificate: x509: {why}")
}

fn date(time: UnixTime) -> jiff::Timestamp {
    jiff::Timestamp::from_second(time.as_secs() as i64).unwrap_or(jiff::Timestamp::MAX)
}

fn alert_text(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InternalError => "internal error",
        AlertDescription::UnrecognisedName => "unrecognized name",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        _ => return None,
    })
}

#[cfg(test)]
pub(crate) mod tests;
