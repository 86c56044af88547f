//! Matches the names in a certificate against host names and remote addresses.
//!
//! As in etcd, a peer certificate with subject alternative names is accepted only from those
//! addresses and hosts.
//!
//! etcd: client/pkg/transport/listener_tls.go (checkCertSAN).

use std::collections::VecDeque;
use std::net::{IpAddr, ToSocketAddrs};

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::sync::Semaphore;
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{AttributeTypeAndValue, FromDer, GeneralName, X509Certificate};

/// The names in a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Names {
    pub common_name: Option<String>,
    pub addresses: Vec<IpAddr>,
    pub hosts: Vec<String>,
}

/// How many pairs of names and address [`Confirmed`] keeps.
const CONFIRMED_MAX: usize = 64;

/// The checks that may ask the name server at once. A silent one holds a thread for each.
static LOOK_UPS: Semaphore = Semaphore::const_new(8);

/// The names and addresses that have passed [`Names::check`]. A peer that has connected once can
/// then connect again while the name server is away.
#[derive(Debug, Default)]
pub(crate) struct Confirmed(Mutex<VecDeque<(Names, IpAddr)>>);

impl Confirmed {
    pub(crate) async fn check(&self, names: Names, remote: IpAddr) -> Result<(), String> {
        let pair = (names, remote);
        if self.0.lock().contains(&pair) {
            return Ok(());
        }
        pair.0.check(remote).await?;
        let mut pairs = self.0.lock();
        if !pairs.contains(&pair) {
            pairs.push_front(pair);
            pairs.truncate(CONFIRMED_MAX);
        }
        Ok(())
    }
}

impl Names {
    /// None if the certificate is malformed.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        // Go uses the last common name if there are several.
        let common_name = parsed.subject().iter_common_name().last();
        let mut names = Names {
            common_name: match common_name {
                // Without its name, a limited certificate would count as an unlimited one.
                Some(name) => Some(text(name)?),
                None => None,
            },
            ..Names::default()
        };
        let alternatives = parsed.subject_alternative_name().ok()?;
        for name in alternatives.iter().flat_map(|all| &all.value.general_names) {
            match name {
                GeneralName::DNSName(host) => names.hosts.push((*host).to_owned()),
                GeneralName::IPAddress(bytes) => names.addresses.extend(address(bytes)),
                _ => {}
            }
        }
        Some(names)
    }

    /// Go's `VerifyHostname`: only alternative names count, and a wildcard stands for exactly one
    /// label.
    pub(crate) fn is_valid_for(&self, host: &str) -> bool {
        if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
            return self.addresses.contains(&address.to_canonical());
        }
        let relative = host.trim_suffix('.');
        let parent = relative
            .split_once('.')
            .filter(|(label, _)| !label.is_empty());
        self.hosts.iter().any(|name| match name.strip_prefix("*.") {
            Some(domain) => parent.is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(domain)),
            None => name.eq_ignore_ascii_case(relative) || name.eq_ignore_ascii_case(host),
        })
    }

    /// Checks that the certificate may be presented from the address `remote`.
    async fn check(&self, remote: IpAddr) -> Result<(), String> {
        let remote = remote.to_canonical();
        let anywhere = self.addresses.is_empty() && self.hosts.is_empty();
        if anywhere || self.addresses.contains(&remote) {
            return Ok(());
        }
        if self.hosts.is_empty() {
            let addresses: Vec<String> = self.addresses.iter().map(IpAddr::to_string).collect();
            return Err(format!(
                "x509: certificate is valid for {}, not {remote}",
                addresses.join(", ")
            ));
        }
        if self.matches_by_dns(remote).await {
            return Ok(());
        }
        Err(format!(
            "tls: \"{remote}\" does not match any of DNSNames {:?}",
            self.hosts
        ))
    }

    /// Tries a reverse lookup, which is the only way to match a wildcard, and then forward lookups.
    async fn matches_by_dns(&self, remote: IpAddr) -> bool {
        // The permit goes with the work, which outlasts a handshake that times out.
        let (hosts, permit) = (self.hosts.clone(), LOOK_UPS.acquire().await);
        let looking_up = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let name = dns_lookup::lookup_addr(&remote);
            if name.is_ok_and(|name| hosts.iter().any(|host| covers(host, &name))) {
                return true;
            }

            let plain_hosts = hosts.iter().filter(|host| !host.starts_with("*."));
            let found = plain_hosts.flat_map(|host| (host.as_str(), 0).to_socket_addrs());
            found.flatten().any(|at| at.ip().to_canonical() == remote)
        });
        looking_up.await.unwrap_or(false)
    }
}

/// What to do for a member whose connections come from an address that its certificate lacks.
pub(crate) fn remedy_for_address(member: &str) -> String {
    format!(
        "add SetMemberLocalAddr=true to {member}'s --feature-gates, so that it connects from the \
         IP address in its --initial-advertise-peer-urls, or add the other address to its peer \
         certificate"
    )
}

/// Decodes the string types that Go accepts in a name. Like Go, it reads T61String as Latin-1.
fn text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = attribute.as_slice();
    match attribute.attr_value().tag() {
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => String::from_utf16be(bytes.trim_suffix(&[0, 0])).ok(),
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Some(IpAddr::from(v4));
    }
    Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical())
}

/// In this check, as in etcd, a wildcard matches any number of labels.
fn covers(host: &str, name: &str) -> bool {
    let name = name.trim_suffix('.');
    match host.strip_prefix('*') {
        Some(tail) if tail.starts_with('.') => name.ends_with(tail),
        _ => host == name,
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_common_name_is_read_in_any_encoding_or_the_certificate_is_refused() {
        use rcgen::DnValue;

        let (name, key) = (
            "etcd_backup",
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        for (value, is_read) in [
            (DnValue::Utf8String(name.into()), true),
            (DnValue::TeletexString(name.try_into().unwrap()), true),
            (DnValue::BmpString(name.try_into().unwrap()), true),
            (DnValue::UniversalString(name.try_into().unwrap()), false),
        ] {
            let mut params = rcgen::CertificateParams::default();
            params
                .distinguished_name
                .push(rcgen::DnType::CommonName, value);
            let names = Names::of(params.self_signed(&key).unwrap().der());
            let expected = is_read.then(|| Some(name.to_owned()));
            assert_eq!(names.map(|names| names.common_name), expected);
        }
    }

    #[test]
    fn wildcards_cover_any_depth_and_names_themselves() {
        for (host, name, expected) in [
            ("a.example", "a.example", true),
            ("a.example", "a.example.", true),
            ("*.example", "a.b.example", true),
            ("*.example", "example", false),
            ("a.example", "b.a.example", false),
        ] {
            assert_eq!(covers(host, name), expected, "{host} {name}");
        }
    }

    #[test]
    fn host_names_are_matched_as_go_matches_them() {
        let names = Names {
            common_name: Some("common".to_owned()),
            addresses: vec!["::1".parse().unwrap()],
            hosts: ["*.etcd", "Node_1", "10.0.0.1"].map(str::to_owned).to_vec(),
        };
        for host in ["m0.etcd", "M0.ETCD.", "*.etcd", "node_1", "::1", "[::1]"] {
            assert!(names.is_valid_for(host), "{host}");
        }
        for host in ["etcd", ".etcd", "a.m0.etcd", "common", "10.0.0.1", ""] {
            assert!(!names.is_valid_for(host), "{host}");
        }
    }

    #[tokio::test]
    async fn a_certificate_is_accepted_only_from_the_addresses_it_names() {
        let names = |addresses: &[&str], hosts: &[&str]| Names {
            common_name: None,
            addresses: addresses.iter().map(|at| at.parse().unwrap()).collect(),
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
        };
        let local: IpAddr = "::ffff:127.0.0.1".parse().unwrap();
        assert_eq!(names(&[], &[]).check(local).await, Ok(()));
        assert_eq!(names(&["127.0.0.1"], &[]).check(local).await, Ok(()));
        assert_eq!(names(&[], &["localhost"]).check(local).await, Ok(()));
        assert_eq!(
            names(&["10.0.0.1"], &["localhost"]).check(local).await,
            Ok(())
        );
        assert_eq!(
            names(&["10.0.0.1"], &[]).check(local).await,
            Err("x509: certificate is valid for 10.0.0.1, not 127.0.0.1".to_owned())
        );
        assert_eq!(
            names(&[], &["nowhere.invalid"]).check(local).await,
            Err(
                "tls: \"127.0.0.1\" does not match any of DNSNames [\"nowhere.invalid\"]"
                    .to_owned()
            )
        );
    }

    #[tokio::test]
    async fn only_a_pair_that_has_passed_is_accepted_without_a_look_up() {
        let (confirmed, local) = (Confirmed::default(), IpAddr::from([127, 0, 0, 1]));
        let by_name = || Names {
            hosts: vec!["localhost".to_owned()],
            ..Names::default()
        };
        assert_eq!(confirmed.check(by_name(), local).await, Ok(()));
        // A look-up runs on another thread, and would need the runtime that this one lacks.
        let again = || confirmed.check(by_name(), local).now_or_never();
        let again = std::thread::scope(|scope| scope.spawn(again).join().unwrap());
        assert_eq!(again, Some(Ok(())));

        let by_address = || Names {
            addresses: vec![local],
            ..Names::default()
        };
        assert_eq!(confirmed.check(by_address(), local).await, Ok(()));
        for _ in 0..2 {
            let other = IpAddr::from([127, 0, 0, 2]);
            assert!(confirmed.check(by_address(), other).await.is_err());
        }
    }
}
