//! Reads the `--discovery-*` flags, which replace `--initial-cluster`.
//!
//! Not here: the discovery itself (`bootstrap/`).

use std::time::Duration;

use super::flags;
use super::values::Values;
use crate::transport::net::url::Url;
use crate::transport::tls::options::{Side, TlsOptions};

/// Where a member without data finds the other members.
#[derive(Clone, Debug)]
pub enum Discovery {
    Dns(DnsDiscovery),
    Service(Box<DiscoveryService>),
}

/// The SRV records that list the members.
#[derive(Clone, Debug)]
pub struct DnsDiscovery {
    pub domain: String,
    /// Distinguishes clusters in one domain. May be empty.
    pub cluster_name: String,
}

/// Another cluster, in which the founding members register.
#[derive(Clone, Debug)]
pub struct DiscoveryService {
    pub endpoints: Vec<Url>,
    pub token: String,
    pub tls: TlsOptions,
    /// Empty without authentication.
    pub user: String,
    pub password: String,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
}

pub(super) fn is_requested(values: &Values) -> bool {
    [flags::DISCOVERY_SRV, flags::DISCOVERY_ENDPOINTS]
        .iter()
        .any(|flag| !values.text(flag).is_empty())
}

/// The token from which founding members derive their ids.
pub(super) fn cluster_token(values: &Values) -> String {
    match values.text(flags::DISCOVERY_TOKEN) {
        "" => values.text(flags::INITIAL_CLUSTER_TOKEN).to_owned(),
        token => token.to_owned(),
    }
}

pub(super) fn from_values(values: &Values) -> Result<Option<Discovery>, String> {
    let is_set = |flag: &flags::Flag| !["", flag.default].contains(&values.text(flag));
    let sources = [
        flags::INITIAL_CLUSTER,
        flags::DISCOVERY_ENDPOINTS,
        flags::DISCOVERY_SRV,
    ];
    if sources.into_iter().filter(|flag| is_set(flag)).count() > 1 {
        return Err(r#"multiple discovery or bootstrap flags are set. Choose one of "initial-cluster", "discovery-endpoints" or "discovery-srv""#.to_owned());
    }
    for (one, other) in [
        (flags::DISCOVERY_TOKEN, flags::DISCOVERY_ENDPOINTS),
        (flags::DISCOVERY_CERT, flags::DISCOVERY_KEY),
    ] {
        if is_set(one) != is_set(other) {
            return Err(format!(
                "both --{} and --{} must be set",
                one.name, other.name
            ));
        }
    }
    if is_set(flags::DISCOVERY_ENDPOINTS) {
        return Ok(Some(Discovery::Service(Box::new(service(values)?))));
    }
    Ok(is_set(flags::DISCOVERY_SRV).then(|| {
        Discovery::Dns(DnsDiscovery {
            domain: values
                .text(flags::DISCOVERY_SRV)
                .trim()
                .to_ascii_lowercase(),
            cluster_name: values.text(flags::DISCOVERY_SRV_NAME).to_owned(),
        })
    }))
}

fn service(values: &Values) -> Result<DiscoveryService, String> {
    let tls = TlsOptions {
        side: Side::Discovery,
        skip_server_verification: values.bool(flags::DISCOVERY_INSECURE_SKIP_TLS_VERIFY),
        ..TlsOptions::for_tool(
            values.path(flags::DISCOVERY_CACERT),
            values.path(flags::DISCOVERY_CERT),
            values.path(flags::DISCOVERY_KEY),
        )
    };
    let secure = tls.trusted_ca_file.is_some()
        || tls.client_cert_file.is_some()
        || tls.skip_server_verification
        || !values.bool(flags::DISCOVERY_INSECURE_TRANSPORT);
    let url = |endpoint: &str| match endpoint.trim().trim_end_matches('/') {
        url if url.contains("://") => Url::parse(url),
        address if secure => Url::parse(&format!("https://{address}")),
        address => Url::parse(&format!("http://{address}")),
    };
    let endpoints: Result<_, _> = values
        .text(flags::DISCOVERY_ENDPOINTS)
        .split(',')
        .map(url)
        .collect();
    Ok(DiscoveryService {
        endpoints: endpoints.map_err(|why| format!("--discovery-endpoints: {why}"))?,
        token: cluster_token(values),
        tls,
        user: values.text(flags::DISCOVERY_USER).to_owned(),
        password: values.text(flags::DISCOVERY_PASSWORD).to_owned(),
        dial_timeout: values.positive_duration(flags::DISCOVERY_DIAL_TIMEOUT),
        request_timeout: values.positive_duration(flags::DISCOVERY_REQUEST_TIMEOUT),
    })
}
