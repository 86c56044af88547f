//! Looks up the URLs that a domain lists in SRV records.
//!
//! etcd: client/pkg/srv.

use std::collections::BTreeSet;
use std::fmt;

use hickory_resolver::proto::rr::{Name, RData};
use hickory_resolver::{ResolverBuilder, TokioResolver};

use super::url::Url;

/// The names of one service's records, with and without TLS.
#[derive(Debug)]
pub(crate) struct Services {
    secure: Name,
    plain: Name,
}

impl Services {
    /// `suffix` distinguishes clusters in one domain, and may be empty.
    pub(crate) fn new(service: &str, suffix: &str, domain: &str) -> Result<Self, String> {
        let dash = if suffix.is_empty() { "" } else { "-" };
        let name = |ssl| {
            let name = format!("_{service}{ssl}{dash}{suffix}._tcp.{domain}");
            Name::from_ascii(&name)
                .map_err(|error| format!("--discovery-srv: {name} is not a DNS name: {error}"))
        };
        Ok(Self {
            secure: name("-ssl")?,
            plain: name("")?,
        })
    }

    /// Returns the URL of each record, sorted. Fails if either query does.
    pub(crate) async fn look_up(&self) -> Result<Vec<String>, String> {
        // A new resolver each time, because a resolver caches negative answers.
        let resolver = TokioResolver::builder_tokio().and_then(ResolverBuilder::build);
        let resolver = resolver.map_err(|error| format!("/etc/resolv.conf: {error}"))?;
        let mut urls = BTreeSet::new();
        for (scheme, name) in [("https", &self.secure), ("http", &self.plain)] {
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
                    let host = host.trim_end_matches('.');
                    urls.insert(format!("{scheme}://{host}:{}", srv.port));
                }
            }
        }
        Ok(Vec::from_iter(urls))
    }
}

impl fmt::Display for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} and {}", self.secure, self.plain)
    }
}

/// Whether the host of a URL from [`Services::look_up`] is `domain` or a name below it.
pub(crate) fn is_within(url: &Url, domain: &str) -> bool {
    let host = format!(".{}", url.host().unwrap_or_default());
    let domain = domain.trim_end_matches('.').to_ascii_lowercase();
    host.ends_with(&format!(".{domain}"))
}
