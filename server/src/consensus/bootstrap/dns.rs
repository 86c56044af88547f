//! Finds the initial members in DNS SRV records (`--discovery-srv`).
//!
//! Promises: members that see the same records derive the same list. A target that does not resolve
//! yet stays on it, and a failed query is repeated; etcd skips both, and may found two clusters.
//!
//! etcd: client/pkg/srv, GetDNSClusterNames in server/embed/config.go.

use std::time::Duration;

use crate::config::Config;
use crate::config::discovery::DnsDiscovery;
use crate::config::initial_cluster::{self, Members};
use crate::transport::net::srv::{self, Services};
use crate::transport::net::url::Url;

/// Records may be published some seconds after the member has started.
const ATTEMPTS_MAX: u32 = 30;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns one member for each record. The other members are named by their URLs.
pub(super) async fn members(config: &Config, dns: &DnsDiscovery) -> Result<Members, String> {
    let services = Services::new("etcd-server", &dns.cluster_name, &dns.domain)?;
    let mut attempts = 1;
    let (urls, own) = loop {
        match look_up(config, &services).await {
            Err(error) if attempts < ATTEMPTS_MAX => {
                tracing::warn!(error, "failed to resolve during SRV discovery");
            }
            found => break found?,
        }
        attempts += 1;
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    if own.len() > 1 {
        let own = own.join(", ");
        return Err(format!(
            "each member needs exactly one SRV record, but {own} all refer to this one"
        ));
    }
    let mut members = Members::new();
    for text in urls {
        tracing::info!(node = text, "got bootstrap from DNS for etcd-server");
        let url = Url::parse(&text)?;
        check_domain(config, &url, &dns.domain)?;
        let name = if own.contains(&text) {
            config.name.clone()
        } else {
            text
        };
        members.insert(name, vec![url]);
    }
    Ok(members)
}

/// Returns the peer URLs of all records, and those among them that refer to this member.
async fn look_up(
    config: &Config,
    services: &Services,
) -> Result<(Vec<String>, Vec<String>), String> {
    let urls = services.look_up().await?;
    let (listed, advertised) = (urls.clone(), config.initial_cluster.advertised.clone());
    let own =
        tokio::task::spawn_blocking(move || initial_cluster::spelling_in(listed, &advertised));
    let mut own = own.await.map_err(|error| error.to_string())?;
    own.retain(|url| urls.contains(url));
    if own.is_empty() {
        let name = &config.name;
        return Err(format!(
            "cannot find local etcd member {name:?} in SRV records: {services} list {urls:?}, and none matches --initial-advertise-peer-urls"
        ));
    }
    Ok((urls, own))
}

/// The system's CAs vouch for any host, so a forged record could otherwise add a foreign member.
fn check_domain(config: &Config, url: &Url, domain: &str) -> Result<(), String> {
    let tls = &config.peer_tls;
    let trusts_system = url.is_secure() && tls.trusted_ca_file.is_none() && !tls.auto;
    if trusts_system && !srv::is_within(url, domain) {
        return Err(format!(
            "the SRV target {url} is outside {domain}, which requires --peer-trusted-ca-file"
        ));
    }
    Ok(())
}
