//! Parses and checks `--initial-cluster`, the members of the cluster to bootstrap or join.
//!
//! The value is parsed only on demand, because a member that has data starts even if it is invalid.
//!
//! etcd: VerifyBootstrap and VerifyJoinExisting in server/config/config.go, pkg/netutil.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use super::flags::INITIAL_ADVERTISE_PEER_URLS;
use crate::transport::net::url::Url;

/// A pod's name may resolve only some seconds after the pod has started.
const RESOLVE_ATTEMPTS_MAX: u32 = 30;
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Each member's name and peer URLs.
pub type Members = BTreeMap<String, Vec<Url>>;

/// The flag's value, and the other flags that it must agree with.
#[derive(Clone, Debug)]
pub struct InitialCluster {
    /// `name=url,name=url`.
    pub text: String,
    pub own_name: String,
    /// `--initial-advertise-peer-urls`.
    pub advertised: Vec<Url>,
    /// `--initial-cluster-state=new`.
    pub is_new: bool,
}

impl InitialCluster {
    /// Returns the members, which must include this one. In a new cluster it must be listed with
    /// its advertised URLs. Blocks while names are resolved.
    pub fn members(&self) -> Result<Members, String> {
        let members = parse(&self.text)?;
        let name = &self.own_name;
        let own = members.get(name).ok_or_else(|| {
            format!("couldn't find local name \"{name}\" in the initial cluster configuration")
        })?;
        let mut seen = BTreeSet::new();
        if let Some(url) = members.values().flatten().find(|url| !seen.insert(*url)) {
            let text = &self.text;
            return Err(format!("initial cluster {text} has duplicate url {url}"));
        }
        if self.is_new {
            self.check_advertised(own)?;
        }
        Ok(members)
    }

    /// Whether the flags give this member none of the peer URLs that its cluster has recorded.
    /// No name is resolved, and a stale `--initial-cluster` alone does not count.
    pub(crate) fn contradicts(&self, recorded: &[String]) -> bool {
        // A member that has data needs no --initial-advertise-peer-urls.
        if matches!(&self.advertised[..], [only] if only.as_str() == INITIAL_ADVERTISE_PEER_URLS.default)
        {
            return false;
        }

        // A founder may be listed by its name and advertise its address, or the other way round.
        let listed = parse(&self.text)
            .unwrap_or_default()
            .remove(&self.own_name)
            .unwrap_or_default();
        let is_address = |url: &Url| {
            url.host()
                .is_some_and(|host| host.parse::<std::net::IpAddr>().is_ok())
        };
        let may_be_same = |known: &Url, flag: &Url| {
            let may_be_alias = listed.contains(known)
                && (known.scheme, known.port()) == (flag.scheme, flag.port())
                && is_address(known) != is_address(flag);
            known == flag || may_be_alias
        };

        let mut known = recorded.iter().filter_map(|url| Url::parse(url).ok());
        !known.any(|known| self.advertised.iter().any(|flag| may_be_same(&known, flag)))
    }

    fn check_advertised(&self, listed: &[Url]) -> Result<(), String> {
        let (name, text) = (&self.own_name, &self.text);
        let advertised: Vec<&str> = self.advertised.iter().map(Url::as_str).collect();
        let advertised = advertised.join(",");
        let unresolved = |error| {
            format!("failed to resolve {advertised} to match --initial-cluster={text} ({error})")
        };
        for url in listed {
            if !is_among(url, &self.advertised, resolve_with_retries).map_err(unresolved)? {
                return Err(format!(
                    "--initial-cluster has {name}={url} but missing from --initial-advertise-peer-urls={advertised}"
                ));
            }
        }
        for url in &self.advertised {
            if !is_among(url, listed, resolve_with_retries).map_err(unresolved)? {
                return Err(format!(
                    "--initial-advertise-peer-urls has {url} but missing from --initial-cluster={text}"
                ));
            }
        }
        Ok(())
    }
}

/// Reads `name=url,name=url`. Blanks, empty parts and repeated parts are skipped.
pub fn parse(text: &str) -> Result<Members, String> {
    let mut members = Members::new();
    let parts = text.split(',').map(str::trim);
    for part in parts.filter(|part| !part.is_empty()) {
        let (name, url) = part.split_once('=').ok_or_else(|| {
            format!("--initial-cluster: \"{part}\" does not have the form name=url")
        })?;
        let url = Url::parse(url).map_err(|why| format!("--initial-cluster: {why}"))?;
        members.entry(name.to_owned()).or_default().push(url);
    }
    for urls in members.values_mut() {
        urls.sort();
        urls.dedup();
    }
    Ok(members)
}

/// Returns the member's `own` peer URLs as the cluster has `listed` them: it may use a host name
/// for an address, or the reverse. Blocks while names are resolved.
pub fn spelling_in(listed: Vec<String>, own: &[Url]) -> Vec<String> {
    let as_given: Vec<String> = own.iter().map(Url::to_string).collect();
    if as_given.iter().any(|url| listed.contains(url)) {
        return as_given;
    }
    let is_own = |text: &String| {
        Url::parse(text).is_ok_and(|url| is_among(&url, own, resolve).unwrap_or(false))
    };
    listed.into_iter().filter(is_own).collect()
}

/// Whether one of `others` has the same scheme, address and port as `url`. Names are resolved only
/// if there is no exact match.
fn is_among(
    url: &Url,
    others: &[Url],
    resolve: fn(&str) -> io::Result<Vec<IpAddr>>,
) -> io::Result<bool> {
    if others.contains(url) {
        return Ok(true);
    }
    for other in others {
        if let (Some(host), Some(other_host)) = (url.host(), other.host())
            && (url.scheme, url.port()) == (other.scheme, other.port())
            // etcd does not resolve localhost either.
            && ![host, other_host].contains(&"localhost")
        {
            let addresses = resolve(host)?;
            if resolve(other_host)?.iter().any(|at| addresses.contains(at)) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    let found = std::net::ToSocketAddrs::to_socket_addrs(&(host, 0))?;
    Ok(found.map(|at| at.ip().to_canonical()).collect())
}

fn resolve_with_retries(host: &str) -> io::Result<Vec<IpAddr>> {
    for _ in 1..RESOLVE_ATTEMPTS_MAX {
        match resolve(host) {
            Ok(addresses) => return Ok(addresses),
            Err(error) => tracing::warn!(host, %error, "failed to resolve URL Host"),
        }
        std::thread::sleep(RESOLVE_RETRY_INTERVAL);
    }
    resolve(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(text: &str, advertised: &str, is_new: bool) -> Result<Members, String> {
        let cluster = InitialCluster {
            text: text.to_owned(),
            own_name: "a".to_owned(),
            advertised: Url::parse_list(advertised).unwrap(),
            is_new,
        };
        cluster.members()
    }

    #[test]
    fn only_another_advertised_url_contradicts_the_recorded_one() {
        for (text, advertised, expected) in [
            ("a=http://old:1,b=http://gone:1", "http://h:1", false),
            ("", "http://localhost:2380", false),
            ("a=http://h:1", "http://10.0.0.1:1", false),
            ("a=http://h:1", "http://h:2", true),
            ("a=http://h:1", "https://h:1", true),
            ("a=http://10.0.0.1:1", "http://10.0.0.1:1", true),
        ] {
            let flags = InitialCluster {
                text: text.to_owned(),
                own_name: "a".to_owned(),
                advertised: Url::parse_list(advertised).unwrap(),
                is_new: true,
            };
            let recorded = ["http://h:1".to_owned()];
            assert_eq!(
                flags.contradicts(&recorded),
                expected,
                "{text} {advertised}"
            );
        }
    }

    #[test]
    fn stray_commas_blanks_and_repeats_change_nothing() {
        let clean = members("a=http://h:1,b=http://h:2", "http://h:1", true).unwrap();
        let untidy = ",a=http://h:1,, b=http://h:2,a=http://h:1,\n";
        assert_eq!(members(untidy, "http://h:1", true), Ok(clean));
    }

    #[test]
    fn a_founder_is_listed_as_it_advertises_and_shares_no_url() {
        for (text, advertised, expected) in [
            ("a", "http://h:1", "does not have the form name=url"),
            ("b=http://h:1", "http://h:1", "couldn't find local name"),
            ("a=http://h:1,b=http://h:1", "http://h:1", "duplicate url"),
            ("a=http://h:2", "http://h:1", "has a=http://h:2 but missing"),
            ("a=https://h:1", "http://h:1", "but missing"),
            ("a=http://localhost:1", "http://127.0.0.1:1", "but missing"),
            (
                "a=http://h:1",
                "http://h:1,http://h:2",
                "has http://h:2 but",
            ),
        ] {
            let why = members(text, advertised, true).unwrap_err();
            assert!(why.contains(expected), "{text}: {why}");
        }
    }

    #[test]
    fn a_joining_member_needs_only_its_name_in_the_list() {
        assert!(members("a=http://h:1,b=http://h:2", "http://localhost:2380", false).is_ok());
        assert!(members("b=http://h:2", "http://h:1", false).is_err());
    }

    #[test]
    fn hosts_are_resolved_before_they_are_compared() {
        // The resolver reads 127.1 as 127.0.0.1 without asking a name server.
        assert!(members("a=http://127.1:1", "http://127.0.0.1:1", true).is_ok());
        assert!(members("a=http://127.2:1", "http://127.0.0.1:1", true).is_err());
        assert!(members("a=http://[0:0::1]:1", "http://[::1]:1", true).is_ok());
        let own = Url::parse_list("http://127.0.0.1:1").unwrap();
        let listed = ["http://127.1:2", "http://127.1:1"].map(str::to_owned);
        assert_eq!(spelling_in(listed.to_vec(), &own), ["http://127.1:1"]);
    }
}
