//! Builds the client and peer [`TlsOptions`] from flags, and checks them against the listen URLs.
//!
//! Not here: reading the files (`tls.rs`).
//!
//! etcd: server/embed/{config,etcd}.go, client/pkg/tlsutil.

use std::net::IpAddr;

use super::Config;
use super::flags::{self, Flag};
use super::values::Values;
use crate::transport::caller::LimitedNames;
use crate::transport::net::url::Url;
use crate::transport::tls::options::{Side, TlsOptions};
use crate::transport::tls::suites::{self, Versions};

/// The flags that exist once for clients and once for peers.
struct SideFlags {
    side: Side,
    cert_file: &'static Flag,
    key_file: &'static Flag,
    client_cert_file: &'static Flag,
    client_key_file: &'static Flag,
    trusted_ca_file: &'static Flag,
    crl_file: &'static Flag,
    client_cert_auth: &'static Flag,
    auto_tls: &'static Flag,
    allowed_cn: &'static Flag,
    allowed_hostname: &'static Flag,
}

const CLIENT: SideFlags = SideFlags {
    side: Side::Client,
    cert_file: flags::CERT_FILE,
    key_file: flags::KEY_FILE,
    client_cert_file: flags::CLIENT_CERT_FILE,
    client_key_file: flags::CLIENT_KEY_FILE,
    trusted_ca_file: flags::TRUSTED_CA_FILE,
    crl_file: flags::CLIENT_CRL_FILE,
    client_cert_auth: flags::CLIENT_CERT_AUTH,
    auto_tls: flags::AUTO_TLS,
    allowed_cn: flags::CLIENT_ALLOWED_CN,
    allowed_hostname: flags::CLIENT_CERT_ALLOWED_HOSTNAME,
};

const PEER: SideFlags = SideFlags {
    side: Side::Peer,
    cert_file: flags::PEER_CERT_FILE,
    key_file: flags::PEER_KEY_FILE,
    client_cert_file: flags::PEER_CLIENT_CERT_FILE,
    client_key_file: flags::PEER_CLIENT_KEY_FILE,
    trusted_ca_file: flags::PEER_TRUSTED_CA_FILE,
    crl_file: flags::PEER_CRL_FILE,
    client_cert_auth: flags::PEER_CLIENT_CERT_AUTH,
    auto_tls: flags::PEER_AUTO_TLS,
    allowed_cn: flags::PEER_CERT_ALLOWED_CN,
    allowed_hostname: flags::PEER_CERT_ALLOWED_HOSTNAME,
};

fn side_from_values(
    names: &SideFlags,
    values: &Values,
    versions: Versions,
) -> Result<TlsOptions, String> {
    let side = names.side;
    let pair = |rule: &str, cert: &Flag, key: &Flag| {
        let (cert_file, key_file) = (values.path(cert), values.path(key));
        if cert_file.is_some() == key_file.is_some() {
            return Ok((cert_file, key_file));
        }
        Err(format!(
            "{rule}[key: {}, cert: {}] (--{}, --{})",
            values.text(key),
            values.text(cert),
            cert.name,
            key.name
        ))
    };
    let (cert_file, key_file) = pair(
        "KeyFile and CertFile must both be present",
        names.cert_file,
        names.key_file,
    )?;
    let (client_cert_file, client_key_file) = pair(
        "ClientKeyFile and ClientCertFile must both be present or both absent",
        names.client_cert_file,
        names.client_key_file,
    )?;
    let allowed_cns = values.list(names.allowed_cn);
    let allowed_hostnames = values.list(names.allowed_hostname);
    if !allowed_cns.is_empty() && !allowed_hostnames.is_empty() {
        return Err(format!(
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns={allowed_cns:?}, hostnames={allowed_hostnames:?})"
        ));
    }
    let options = TlsOptions {
        side,
        auto: values.bool(names.auto_tls) && cert_file.is_none(),
        cert_file,
        key_file,
        client_cert_file,
        client_key_file,
        trusted_ca_file: values.path(names.trusted_ca_file),
        crl_file: values.path(names.crl_file),
        client_cert_auth: values.bool(names.client_cert_auth),
        allowed_cns,
        allowed_hostnames,
        refused_cns: Vec::new(),
        tls_only: false,
        skip_client_san_verification: side == Side::Client
            || values.bool(flags::PEER_SKIP_CLIENT_SAN_VERIFICATION),
        skip_server_verification: false,
        auto_validity_years: values.u64(flags::SELF_SIGNED_CERT_VALIDITY),
        versions,
    };
    check_auto(&options)?;
    Ok(options)
}

fn check_auto(options: &TlsOptions) -> Result<(), String> {
    if !options.auto {
        return Ok(());
    }
    if options.auto_validity_years == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
    }
    // etcd silently ignores these flags, so the administrator believes that peers are verified.
    if options.side == Side::Peer && (options.trusted_ca_file.is_some() || options.client_cert_auth)
    {
        return Err(
                "--peer-auto-tls generates a self-signed certificate: --peer-trusted-ca-file and --peer-client-cert-auth cannot be used with it"
                    .to_owned(),
            );
    }
    Ok(())
}

/// Returns the client options and the peer options.
pub(crate) fn from_values(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<(TlsOptions, TlsOptions), String> {
    if !values.is_for_tool {
        check_client_cert_auth(values)?;
    }

    let versions = suites::versions(
        values.text(flags::TLS_MIN_VERSION),
        values.text(flags::TLS_MAX_VERSION),
        values.text(flags::CIPHER_SUITES),
        warnings,
    )?;
    let side = |names| side_from_values(names, values, versions.clone());
    let (client, mut peer) = (side(&CLIENT)?, side(&PEER)?);
    // A peer receives every key, and clients and peers often share a CA.
    let limited = limited_names(values)?;
    peer.refused_cns = [limited.maintenance, limited.backup].concat();
    let listeners = Url::parse_list(values.text(flags::LISTEN_PEER_URLS));
    peer.tls_only =
        peer.requires_certificates() && listeners.is_ok_and(|urls| urls.iter().all(Url::is_secure));
    for (options, names) in [(&client, CLIENT), (&peer, PEER)] {
        if options.crl_file.is_some() && !options.requires_certificates() {
            let flag = names.crl_file.name;
            warnings.push(format!(
                "--{flag} rejects no incoming connection, because certificates are not required"
            ));
        }
        if values.bool(names.auto_tls) && !options.auto {
            let side = options.side.name();
            warnings.push(format!("ignoring {side} auto TLS since certs given"));
        }
    }
    Ok((client, peer))
}

/// Refuses `--client-cert-auth` where it would keep nobody out. It reads no file and no state of
/// the machine, so a check on another machine gives the same result.
pub(super) fn check_client_cert_auth(values: &Values) -> Result<(), String> {
    if !values.bool(flags::CLIENT_CERT_AUTH) {
        return Ok(());
    }

    if values.path(flags::TRUSTED_CA_FILE).is_none() {
        let why = "--client-cert-auth needs --trusted-ca-file: without it, the member would admit \
                   every client that has a certificate from a public CA";
        return Err(why.to_owned());
    }

    let mut urls = Vec::new();
    for flag in [flags::LISTEN_CLIENT_URLS, flags::LISTEN_CLIENT_HTTP_URLS] {
        urls.extend(Url::parse_list(values.text(flag))?);
    }
    if !urls.iter().any(Url::is_secure) {
        let why = "--client-cert-auth needs an https URL in --listen-client-urls: without TLS, the \
                   member would serve every client without asking for a certificate";
        return Err(why.to_owned());
    }
    Ok(())
}

/// Reads the common names of the maintenance and backup certificates.
pub(crate) fn limited_names(values: &Values) -> Result<LimitedNames, String> {
    let verifies = values.path(flags::TRUSTED_CA_FILE).is_some();
    let names = |flag: &Flag| {
        // A stray space must not leave a certificate unlimited.
        let names = values.list(flag);
        let names = names.iter().map(|name| name.trim().to_owned());
        let names: Vec<_> = names.filter(|name| !name.is_empty()).collect();
        if names.is_empty() || verifies {
            return Ok(names);
        }
        Err(format!(
            "--{} needs --trusted-ca-file: without it clients present no certificate",
            flag.name
        ))
    };
    let maintenance = names(flags::MAINTENANCE_CLIENT_CN)?;
    let backup = names(flags::BACKUP_CLIENT_CN)?;
    if let Some(name) = maintenance.iter().find(|name| backup.contains(name)) {
        return Err(format!(
            "{name:?} is in both --maintenance-client-cn and --backup-client-cn"
        ));
    }
    Ok(LimitedNames {
        maintenance,
        backup,
    })
}

/// Checks that every https URL has a certificate. The messages are etcd's.
pub(crate) fn check_urls(config: &Config, warnings: &mut Vec<String>) -> Result<(), String> {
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
        if client.requires_certificates() && !peer.requires_certificates() && !is_local(url) {
            warnings.push(format!(
                "clients need a certificate but peers do not, so once the cluster has a second member, every key can be read through {url}; set --peer-trusted-ca-file"
            ));
        }
    }
    Ok(())
}

/// True for a listen URL that only this machine can reach.
fn is_local(url: &Url) -> bool {
    url.host().is_none_or(|host| {
        host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    })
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
