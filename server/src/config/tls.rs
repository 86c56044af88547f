//! Builds the client and peer [`TlsOptions`] from flags, and checks them against the listen URLs.
//!
//! Not here: reading the files (`tls.rs`).
//!
//! etcd: server/embed/{config,etcd}.go, client/pkg/tlsutil.

use std::path::PathBuf;

use super::Config;
use super::flags::CLIENT_ALLOWED_CN;
use super::values::Values;
use crate::net::url::Url;
use crate::tls::options::{Side, TlsOptions};
use crate::tls::suites::{self, Versions};

impl TlsOptions {
    fn from_values(side: Side, values: &Values, versions: Versions) -> Result<Self, String> {
        let text = |name: &str| {
            let flag = side.flag(name);
            values.text(flag.trim_start_matches('-')).to_owned()
        };
        let list = |name: &str| values.list(side.flag(name).trim_start_matches('-'));
        let file = |name: &str| Some(text(name)).filter(|path| !path.is_empty());
        let pair = |what: &str, cert: &str, key: &str| {
            let (cert_file, key_file) = (file(cert), file(key));
            if cert_file.is_some() == key_file.is_some() {
                return Ok((cert_file.map(PathBuf::from), key_file.map(PathBuf::from)));
            }
            let shown = |file: Option<String>| file.unwrap_or_default();
            Err(format!(
                "{what}[key: {}, cert: {}] ({}, {})",
                shown(key_file),
                shown(cert_file),
                side.flag(cert),
                side.flag(key)
            ))
        };
        let (cert_file, key_file) = pair(
            "KeyFile and CertFile must both be present",
            "cert-file",
            "key-file",
        )?;
        let (client_cert_file, client_key_file) = pair(
            "ClientKeyFile and ClientCertFile must both be present or both absent",
            "client-cert-file",
            "client-key-file",
        )?;
        let (allowed_cns, allowed_hostnames) = match side {
            Side::Client | Side::Tool => (
                list(CLIENT_ALLOWED_CN.name),
                list("client-cert-allowed-hostname"),
            ),
            Side::Peer => (list("cert-allowed-cn"), list("cert-allowed-hostname")),
        };
        if !allowed_cns.is_empty() && !allowed_hostnames.is_empty() {
            return Err(format!(
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns={allowed_cns:?}, hostnames={allowed_hostnames:?})"
            ));
        }
        let options = Self {
            side,
            auto: values.bool(side.flag("auto-tls").trim_start_matches('-')) && cert_file.is_none(),
            cert_file,
            key_file,
            client_cert_file,
            client_key_file,
            trusted_ca_file: file("trusted-ca-file").map(PathBuf::from),
            client_cert_auth: values.bool(side.flag("client-cert-auth").trim_start_matches('-')),
            allowed_cns,
            allowed_hostnames,
            skip_client_san_verification: side == Side::Client
                || values.bool("peer-skip-client-san-verification"),
            auto_validity_years: values.u64("self-signed-cert-validity"),
            versions,
        };
        options.check_auto()?;
        Ok(options)
    }

    fn check_auto(&self) -> Result<(), String> {
        if !self.auto {
            return Ok(());
        }
        if self.auto_validity_years == 0 {
            return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
        }
        // etcd silently ignores these flags, so the administrator believes that peers are verified.
        if self.side == Side::Peer && (self.trusted_ca_file.is_some() || self.client_cert_auth) {
            return Err(
                "--peer-auto-tls generates a self-signed certificate: --peer-trusted-ca-file and --peer-client-cert-auth cannot be used with it"
                    .to_owned(),
            );
        }
        Ok(())
    }
}

/// Returns the client options and the peer options.
pub fn from_values(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<(TlsOptions, TlsOptions), String> {
    let versions = suites::versions(
        values.text("tls-min-version"),
        values.text("tls-max-version"),
        values.text("cipher-suites"),
        warnings,
    )?;
    let side = |side| TlsOptions::from_values(side, values, versions.clone());
    let (client, peer) = (side(Side::Client)?, side(Side::Peer)?);
    for options in [&client, &peer] {
        let auto = options.side.flag("auto-tls");
        if values.bool(auto.trim_start_matches('-')) && !options.auto {
            let side = options.side.name();
            warnings.push(format!("ignoring {side} auto TLS since certs given"));
        }
    }
    Ok((client, peer))
}

/// Checks that every https URL has a certificate. The messages are etcd's.
pub fn check_urls(config: &Config, warnings: &mut Vec<String>) -> Result<(), String> {
    let (client, peer) = (&config.client_tls, &config.peer_tls);
    for url in (config.listen_client_urls.iter()).chain(&config.listen_client_http_urls) {
        if url.is_secure() && !client.can_serve() {
            return Err(format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
            ));
        }
        warn_if_plaintext(url, client, "http or unix", "client-url", warnings);
    }
    for url in &config.listen_metrics_urls {
        if url.is_secure() && !client.can_serve() {
            return Err(format!(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url {url}"
            ));
        }
    }
    for url in &config.listen_peer_urls {
        if url.is_secure() && !peer.can_serve() {
            return Err(format!(
                "cannot listen on TLS for {}: KeyFile and CertFile are not presented (--peer-cert-file, --peer-key-file)",
                url.address
            ));
        }
        warn_if_plaintext(url, peer, "HTTP", "peer-url", warnings);
    }
    Ok(())
}

fn warn_if_plaintext(
    url: &Url,
    options: &TlsOptions,
    schemes: &str,
    what: &str,
    warnings: &mut Vec<String>,
) {
    if url.is_secure() {
        return;
    }
    if options.cert_file.is_some() {
        warnings.push(format!("scheme is {schemes} while key and cert files are present; ignoring key and cert files ({what} {url})"));
    }
    if options.client_cert_auth {
        let flag = options.side.flag("client-cert-auth");
        warnings.push(format!("scheme is {schemes} while {flag} is enabled; ignoring client cert auth for this URL ({what} {url})"));
    }
}

#[cfg(test)]
mod tests;
