//! Finds the initial members in DNS SRV records (`--discovery-srv`).
//!
//! Promises: members that see the same records derive the same list. A target that does not resolve
//! yet stays on it, and a failed query is repeated; etcd skips both, and may found two clusters.
//!
//! etcd: client/pkg/srv, GetDNSClusterNames in server/embed/config.go.

use std::collections::BTreeSet;
use std::time::Duration;

use hickory_resolver::proto::rr::{Name, RData};
use hickory_resolver::{ResolverBuilder, TokioResolver};

use crate::config::Config;
use crate::config::discovery::DnsDiscovery;
use crate::config::initial_cluster::{self, Members};
use crate::net::url::Url;

/// Records may be published some seconds after the member has started.
const ATTEMPTS_MAX: u32 = 30;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns one member for each record. The other members are named by their URLs.
pub(super) async fn members(config: &Config, dns: &DnsDiscovery) -> Result<Members, String> {
    let services = [
        ("https", service_name("etcd-server-ssl", dns)?),
        ("http", service_name("etcd-server", dns)?),
    ];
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

fn service_name(service: &str, dns: &DnsDiscovery) -> Result<Name, String> {
    let dash = if dns.cluster_name.is_empty() { "" } else { "-" };
    let name = format!("_{service}{dash}{}._tcp.{}", dns.cluster_name, dns.domain);
    Name::from_ascii(&name)
        .map_err(|error| format!("--discovery-srv: {name} is not a DNS name: {error}"))
}

/// Returns the peer URLs of all records, and those among them that refer to this member.
async fn look_up(
    config: &Config,
    services: &[(&str, Name); 2],
) -> Result<(Vec<String>, Vec<String>), String> {
    // A new resolver for each attempt, because a resolver caches negative answers.
    let resolver = TokioResolver::builder_tokio().and_then(ResolverBuilder::build);
    let resolver = resolver.map_err(|error| format!("/etc/resolv.conf: {error}"))?;
    let mut urls = BTreeSet::new();
    for (scheme, name) in services {
        let found = match resolver.srv_lookup(name.clone()).await {
            Ok(found) => found,
            Err(error) if error.is_no_records_found() => continue,
            Err(error) => {
                return Err(format!(
                    "error querying DNS SRV records for {name}: {error}"
                ));
            }
        };
        for record in found.answers() {
            // The target "." means that the service is not offered.
            if let RData::SRV(srv) = &record.data
                && !srv.target.is_root()
            {
                let host = srv.target.to_lowercase().to_ascii();
                urls.insert(format!(
                    "{scheme}://{}:{}",
                    host.trim_end_matches('.'),
                    srv.port
                ));
            }
        }
    }
    let urls = Vec::from_iter(urls);
    let (listed, advertised) = (urls.clone(), config.initial_cluster.advertised.clone());
    let own =
        tokio::task::spawn_blocking(move || initial_cluster::spelling_in(listed, &advertised));
    let mut own = own.await.map_err(|error| error.to_string())?;
    own.retain(|url| urls.contains(url));
    if own.is_empty() {
        let [(_, secure), (_, plain)] = services;
        let name = &config.name;
        return Err(format!(
            "cannot find local etcd member {name:?} in SRV records: {secure} and {plain} list {urls:?}, and none matches --initial-advertise-peer-urls"
        ));
    }
    Ok((urls, own))
}

/// The system's CAs vouch for any host, so a forged record could otherwise add a foreign member.
fn check_domain(config: &Config, url: &Url, domain: &str) -> Result<(), String> {
    let tls = &config.peer_tls;
    let trusts_system = url.is_secure() && tls.trusted_ca_file.is_none() && !tls.auto;
    let host = format!(".{}", url.host().unwrap_or_default());
    if trusts_system && !host.ends_with(&format!(".{}", domain.trim_end_matches('.'))) {
        return Err(format!(
            "the SRV target {url} is outside {domain}, which requires --peer-trusted-ca-file"
        ));
    }
    Ok(())
}
