//! Reads a server's settings from its flags, its variables or its configuration file.
//!
//! The server may be any release of etcd or Ballast, so unknown settings are kept, and no value is
//! judged. The server itself does that when it is rehearsed.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

use super::{Server, read_text};
use crate::config::flags::{self, Flag, Form};
use crate::config::{file, quota_bytes_of};
use crate::transport::net::url::{Endpoint, Url};

/// The flags whose URLs the server binds.
pub(super) const LISTENERS: [&Flag; 4] = [
    flags::LISTEN_CLIENT_URLS,
    flags::LISTEN_CLIENT_HTTP_URLS,
    flags::LISTEN_METRICS_URLS,
    flags::LISTEN_PEER_URLS,
];

/// The settings that take effect, by the names of their flags.
#[derive(Clone)]
pub(crate) struct Settings {
    values: BTreeMap<String, String>,
    /// With a configuration file, the server ignores all other flags and variables.
    pub(super) config_file: Option<ConfigFile>,
    working_dir: PathBuf,
}

#[derive(Clone)]
pub(super) struct ConfigFile {
    pub(super) path: PathBuf,
    pub(super) text: String,
}

impl Server {
    pub(crate) fn settings(&self) -> Result<Settings> {
        Settings::of(self)
    }
}

impl Settings {
    fn of(server: &Server) -> Result<Self> {
        let mut values = BTreeMap::new();
        for (variable, value) in &server.variables {
            if let Some(name) = variable.strip_prefix("ETCD_")
                && !value.is_empty()
            {
                values.insert(name.to_lowercase().replace('_', "-"), value.clone());
            }
        }
        values.extend(flags_in(&server.args));

        let mut settings = Self {
            values,
            config_file: None,
            working_dir: server.working_dir.clone(),
        };
        if let Some(path) = settings.get("config-file") {
            let path = settings.resolve(path);
            let text = read_text(&path)?;
            settings.values = file::top_level_options(&text)
                .map_err(anyhow::Error::msg)
                .with_context(|| path.display().to_string())?;
            settings.config_file = Some(ConfigFile { path, text });
        }
        Ok(settings)
    }

    /// The value of a setting, unless it is missing or empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let value = self.values.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    }

    /// The configuration file, by a path that holds in any working directory.
    pub(crate) fn config_path(&self) -> Option<&Path> {
        self.config_file.as_ref().map(|file| file.path.as_path())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    pub(crate) fn name(&self) -> &str {
        self.get(flags::NAME.name).unwrap_or(flags::NAME.default)
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        let default = format!("{}.etcd", self.name());
        self.resolve(self.get(flags::DATA_DIR.name).unwrap_or(&default))
    }

    pub(crate) fn wal_dir(&self) -> Option<PathBuf> {
        self.get(flags::WAL_DIR.name).map(|dir| self.resolve(dir))
    }

    /// A negative quota is no limit. A value that is no number fails the rehearsal anyway.
    pub(crate) fn quota_bytes(&self) -> u64 {
        quota_bytes_of(self.get(flags::QUOTA_BACKEND_BYTES.name))
    }

    /// The URLs of a flag, or its default.
    pub(crate) fn urls(&self, flag: &Flag) -> Result<Vec<Url>> {
        let text = self.get(flag.name).unwrap_or(flag.default);
        let urls = Url::parse_list(text).map_err(anyhow::Error::msg);
        urls.with_context(|| format!("the server's --{}", flag.name))
    }

    /// The IP addresses and ports that the server binds for a flag.
    pub(crate) fn addresses(&self, flag: &Flag) -> Result<Vec<SocketAddr>> {
        let mut addresses = Vec::new();
        for url in self.urls(flag)? {
            let endpoint = url.endpoint().map_err(anyhow::Error::msg);
            let endpoint = endpoint.with_context(|| format!("the server's --{}", flag.name))?;
            if let Endpoint::Tcp { host, port } = endpoint {
                // The only name that may be bound is localhost.
                let ip = host.parse().unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
                addresses.push(SocketAddr::new(ip, port));
            }
        }
        Ok(addresses)
    }

    /// Fails if the server is to listen at an address that this machine lacks. The rehearsed server
    /// cannot show that, because it listens on loopback.
    pub(crate) fn require_local_addresses(&self) -> Result<()> {
        for flag in LISTENERS {
            for address in self.addresses(flag)? {
                // Without IPv6, a server that is to listen on all addresses takes those of IPv4.
                if !address.ip().is_unspecified()
                    && let Err(error) = TcpListener::bind((address.ip(), 0))
                    && error.kind() != ErrorKind::AddrInUse
                {
                    bail!("the server's --{} has {address}: {error}", flag.name);
                }
            }
        }
        Ok(())
    }

    /// A tilde stays, because the server may be etcd, or have another home than this process. A
    /// cut-over then sees that the data directories differ, instead of guessing.
    pub(super) fn resolve(&self, path: &str) -> PathBuf {
        self.working_dir.join(path)
    }
}

/// A value can be a password, so only the names are shown.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.values.keys()).finish()
    }
}

/// Reads a command line by Go's rules. A repeated flag keeps its last value.
fn flags_in(args: &[String]) -> BTreeMap<String, String> {
    let mut values = BTreeMap::new();
    let mut words = args.iter().peekable();
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--").or(word.strip_prefix('-')) else {
            continue;
        };
        if let Some((name, value)) = flag.split_once('=') {
            values.insert(name.to_owned(), value.to_owned());
            continue;
        }

        // Only the server knows whether a flag of another release takes a value.
        let value = match flags::find(flag).map(|known| known.form) {
            Some(Form::Bool) => None,
            Some(_) => words.next(),
            None => words.next_if(|next| !next.starts_with('-')),
        };
        values.insert(
            flag.to_owned(),
            value.map_or("true", String::as_str).to_owned(),
        );
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(line: &str) -> Settings {
        let mut server = Server::of_command(line).unwrap();
        server.working_dir = "/srv".into();
        server.settings().unwrap()
    }

    #[test]
    fn flags_of_any_release_and_variables_are_read() {
        let line = "ETCD_WAL_DIR=log etcd --enable-v2 -name a --pre-vote --proxy off \
                    --quota-backend-bytes -1 --name=b";
        let settings = settings(line);
        assert_eq!(settings.data_dir(), Path::new("/srv/b.etcd"));
        assert_eq!(settings.wal_dir().unwrap(), Path::new("/srv/log"));
        assert_eq!(settings.get("proxy"), Some("off"));
        assert_eq!(settings.quota_bytes(), u64::MAX);
    }

    #[test]
    fn an_address_of_another_machine_is_refused() {
        let elsewhere = settings("etcd --listen-peer-urls=http://192.0.2.1:2380");
        let refusal = elsewhere.require_local_addresses().unwrap_err().to_string();
        assert!(
            refusal.contains("--listen-peer-urls has 192.0.2.1:2380"),
            "{refusal}"
        );

        let everywhere = settings("etcd --listen-client-urls=http://0.0.0.0:1,http://localhost:1");
        everywhere.require_local_addresses().unwrap();
    }
}
