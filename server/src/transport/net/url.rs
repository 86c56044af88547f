//! Parses the URLs in etcd's flags. Their text is kept, because member IDs are derived from it.
//!
//! etcd: client/pkg/types/urls.go.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

/// A listen or advertise URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    text: String,
    pub scheme: Scheme,
    /// `host:port`, or a path for a socket.
    pub address: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    Http,
    Https,
    Unix,
    Unixs,
}

/// Where to listen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// `host` is an IP address or "localhost".
    Tcp {
        host: String,
        port: u16,
    },
    Unix(PathBuf),
}

impl Url {
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let bad_scheme = || format!("URL scheme must be http, https, unix, or unixs: {text}");
        let (scheme_name, rest) = text.split_once(':').ok_or_else(bad_scheme)?;
        let scheme_name = scheme_name.to_ascii_lowercase();
        // `unix:/run/etcd.sock` has a path and no host.
        let path = rest.starts_with('/').then_some(rest);
        let address = rest.strip_prefix("//").or(path).ok_or_else(bad_scheme)?;
        let scheme = match scheme_name.as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(bad_scheme()),
        };
        let url = Self {
            text: format!("{scheme_name}:{rest}"),
            scheme,
            address: address.to_owned(),
        };
        if matches!(scheme, Scheme::Unix | Scheme::Unixs) {
            return Ok(url);
        }
        let host_port = address.split('/').next().unwrap_or(address);
        split_host_port(host_port)
            .ok_or_else(|| format!("URL address does not have the form \"host:port\": {text}"))?;
        if address.contains('/') {
            return Err(format!("URL must not contain a path: {text}"));
        }
        Ok(url)
    }

    /// Parses a comma-separated list, which may be empty. Like etcd, sorts it and removes
    /// duplicates.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        if text.is_empty() {
            return Ok(Vec::new());
        }
        let mut urls = text
            .split(',')
            .map(Url::parse)
            .collect::<Result<Vec<_>, _>>()?;
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Where to bind; names other than localhost are refused, as etcd refuses them.
    pub fn endpoint(&self) -> Result<Endpoint, String> {
        if matches!(self.scheme, Scheme::Unix | Scheme::Unixs) {
            return Ok(Endpoint::Unix(PathBuf::from(&self.address)));
        }
        let no_port = || format!("URL address does not have the form \"host:port\": {self}");
        let (host, port) = split_host_port(&self.address).ok_or_else(no_port)?;
        if host != "localhost" && host.parse::<IpAddr>().is_err() {
            return Err(format!("expected IP in URL for binding ({self})"));
        }
        Ok(Endpoint::Tcp {
            host: host.to_owned(),
            port,
        })
    }

    /// Whether the scheme uses TLS.
    pub fn is_secure(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    /// The same place without TLS, for a test of whether its port is open. It prints as this URL.
    pub(crate) fn without_tls(&self) -> Self {
        let scheme = match self.scheme {
            Scheme::Http | Scheme::Https => Scheme::Http,
            Scheme::Unix | Scheme::Unixs => Scheme::Unix,
        };
        Self {
            scheme,
            ..self.clone()
        }
    }

    /// None for a Unix socket.
    pub fn port(&self) -> Option<u16> {
        self.host()?;
        split_host_port(&self.address).map(|(_, port)| port)
    }

    /// None for a Unix socket.
    pub fn host(&self) -> Option<&str> {
        match self.scheme {
            Scheme::Http | Scheme::Https => split_host_port(&self.address).map(|(host, _)| host),
            Scheme::Unix | Scheme::Unixs => None,
        }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Splits `host:port` or `[v6]:port`, and removes the brackets.
fn split_host_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let host = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?,
        None if host.contains(':') => return None,
        None => host,
    };
    Some((host, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_needs_a_known_scheme_and_a_port_and_no_path() {
        for (text, expected) in [
            ("http://127.0.0.1:2379", None),
            ("http://[::1]:2379", None),
            ("http://localhost:2379", None),
            ("unix:///run/t/s.sock", None),
            (
                "http://h:1/path",
                Some("URL must not contain a path: http://h:1/path"),
            ),
            (
                "ftp://h:1",
                Some("URL scheme must be http, https, unix, or unixs: ftp://h:1"),
            ),
            (
                "127.0.0.1:1",
                Some("URL scheme must be http, https, unix, or unixs: 127.0.0.1:1"),
            ),
            (
                "http://h",
                Some("URL address does not have the form \"host:port\": http://h"),
            ),
        ] {
            assert_eq!(Url::parse(text).err().as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn only_addresses_and_localhost_are_bound() {
        let endpoint = |text| Url::parse(text).unwrap().endpoint();
        assert_eq!(
            endpoint("http://[::1]:2379"),
            Ok(Endpoint::Tcp {
                host: "::1".to_owned(),
                port: 2379
            })
        );
        assert_eq!(endpoint("unix:/a/b"), Ok(Endpoint::Unix("/a/b".into())));
        assert_eq!(endpoint("unix:///a/b"), Ok(Endpoint::Unix("/a/b".into())));
        assert_eq!(
            endpoint("http://example.com:1"),
            Err("expected IP in URL for binding (http://example.com:1)".to_owned())
        );
    }

    #[test]
    fn a_list_is_sorted_and_has_each_url_once() {
        let urls = Url::parse_list("http://b:2, http://a:1,HTTP://b:2").unwrap();
        let texts: Vec<&str> = urls.iter().map(Url::as_str).collect();
        assert_eq!(texts, ["http://a:1", "http://b:2"]);
    }
}
