//! Replaces a server's ports, folders, peers and discovery, so that it can run beside a store.
//!
//! Everything else stays as the user wrote it, and so do the replaced values: a new flag goes
//! behind the old one, and a new option behind the file's. So the server still meets every mistake
//! of syntax, and a flag that conflicts with its variable still does.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::child::RealPaths;
use super::settings::{ConfigFile, LISTENERS};
use super::{Server, Settings};
use crate::config::flags::{self, env_name};
use crate::transport::net::url::{Endpoint, Url};

/// These settings would make the server contact others. Two of them are etcd 3.5's.
const DISCOVERY: [&str; 5] = [
    "discovery",
    "discovery-srv",
    "discovery-token",
    "discovery-endpoints",
    "discovery-srv-name",
];
/// The values of `--log-outputs` that name no file.
const LOG_STREAMS: [&str; 4] = ["default", "stderr", "stdout", "systemd/journal"];
/// With these variables, the server would tell systemd that the caller's service is ready.
const SERVICE_VARIABLES: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];

/// A server that is safe to start.
pub(crate) struct Stage {
    pub(crate) server: Server,
    /// The paths that have been replaced.
    pub(crate) real_paths: RealPaths,
    pub(super) client_ports: Vec<ClientPort>,
    /// The copy of the configuration file, if the server has one.
    config_copy: Option<PathBuf>,
}

/// One of the server's client URLs, and the address that takes its place.
pub(super) struct ClientPort {
    pub(super) real: Url,
    pub(super) address: SocketAddr,
}

/// The new settings, as a configuration file has them.
type Overrides = BTreeMap<&'static str, Value>;

impl Stage {
    /// `scratch` is an absolute path. The copy of a configuration file is written there.
    pub(crate) fn new(server: &Server, scratch: &Path) -> Result<Self> {
        let settings = server.settings()?;
        let mut stage = Self {
            server: server.clone(),
            real_paths: RealPaths::default(),
            client_ports: Vec::new(),
            config_copy: None,
        };

        let mut overrides = Overrides::new();
        stage.replace_ports(&settings, &mut overrides)?;
        stage.replace_paths(&settings, scratch, &mut overrides);
        isolate(&settings, &mut overrides);

        match &settings.config_file {
            Some(file) => {
                let copy = scratch.join("config.yaml");
                let original = (!settings.is_empty()).then_some(file);
                write_private(&copy, &overridden_file(original, &overrides))?;
                stage.set("config-file", &copy.to_string_lossy());
                stage.real_paths.config_file = Some(file.path.clone());
                stage.config_copy = Some(copy);
            }
            None => {
                for (name, value) in &overrides {
                    stage.set(name, &as_flag_value(value));
                }
            }
        }

        let variables = &mut stage.server.variables;
        variables.retain(|name, _| !SERVICE_VARIABLES.contains(&name.as_str()));
        Ok(stage)
    }

    /// Makes the server's words speak of the user's configuration file rather than of its copy.
    pub(super) fn with_real_paths(&self, words: &str) -> String {
        match (&self.config_copy, &self.real_paths.config_file) {
            (Some(copy), Some(real)) => {
                words.replace(&*copy.to_string_lossy(), &real.to_string_lossy())
            }
            _ => words.to_owned(),
        }
    }

    /// Gives each listener a free port on loopback. It keeps its scheme, so that it needs the same
    /// certificates. The server becomes the only member of a cluster.
    fn replace_ports(&mut self, settings: &Settings, overrides: &mut Overrides) -> Result<()> {
        // The ports are held until all are chosen, so that they differ.
        let mut held = Vec::new();
        for flag in LISTENERS {
            let mut urls = Vec::new();
            for real in settings.urls(flag)? {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
                let listener = listener.context("find a free port on loopback")?;
                let address = listener.local_addr()?;
                held.push(listener);

                let scheme = if real.is_secure() { "https" } else { "http" };
                urls.push(format!("{scheme}://{address}"));
                if let Ok(Endpoint::Unix(socket)) = real.endpoint() {
                    let socket = settings.resolve(&socket.to_string_lossy());
                    self.real_paths
                        .folders
                        .extend(socket.parent().map(Path::to_owned));
                }
                if flag == flags::LISTEN_CLIENT_URLS {
                    self.client_ports.push(ClientPort { real, address });
                }
            }

            let Some(first) = urls.first() else { continue };
            if flag == flags::LISTEN_PEER_URLS {
                let member = format!("{}={first}", settings.name());
                overrides.insert(flags::INITIAL_ADVERTISE_PEER_URLS.name, json!(first));
                overrides.insert(flags::INITIAL_CLUSTER.name, json!(member));
            }
            overrides.insert(flag.name, json!(urls.join(",")));
        }

        // A server that is told where to listen must also be told what to advertise. That demand
        // must not arise from the rehearsal's own listeners, nor be met by it for the user's.
        let advertised = flags::ADVERTISE_CLIENT_URLS;
        let is_given = |flag: &flags::Flag| settings.get(flag.name).is_some();
        if !is_given(flags::LISTEN_CLIENT_URLS) && !is_given(advertised) {
            overrides.insert(advertised.name, json!(advertised.default));
        }
        Ok(())
    }

    /// Moves all that the server writes into `scratch`, and notes the real paths.
    fn replace_paths(&mut self, settings: &Settings, scratch: &Path, overrides: &mut Overrides) {
        let real = &mut self.real_paths;
        let in_scratch = |name: &str| json!(scratch.join(name).to_string_lossy());

        real.folders.push(settings.data_dir());
        overrides.insert(flags::DATA_DIR.name, in_scratch("data"));
        if let Some(dir) = settings.wal_dir() {
            real.folders.push(dir);
            overrides.insert(flags::WAL_DIR.name, in_scratch("wal"));
        }
        if let Some(file) = settings.get(flags::AUDIT_LOG_FILE.name) {
            real.logs.push(settings.resolve(file));
            overrides.insert(flags::AUDIT_LOG_FILE.name, in_scratch("audit.log"));
        }

        // The server's words must reach the rehearsal. A rotated log needs a file as well.
        if let Some(outputs) = settings.get(flags::LOG_OUTPUTS.name) {
            let mut replaced = vec![json!("stderr")];
            let outputs = outputs.split(',').map(str::trim);
            for file in outputs.filter(|output| !LOG_STREAMS.contains(output)) {
                real.logs.push(settings.resolve(file));
                replaced.push(in_scratch(&format!("{}.log", replaced.len())));
            }
            overrides.insert(flags::LOG_OUTPUTS.name, Value::Array(replaced));
        }
    }

    /// Sets a flag in the way in which the user has set it.
    fn set(&mut self, name: &str, value: &str) {
        match self.server.variables.get_mut(&env_name(name)) {
            // The server refuses a flag beside its variable, except that this flag wins.
            Some(variable) if name != "config-file" => value.clone_into(variable),
            _ => {
                // Nothing may follow the word that ends the flags.
                let args = &mut self.server.args;
                args.pop_if(|last| last == "--");
                args.push(format!("--{name}={value}"));
            }
        }
    }
}

/// Turns off what would make the server look for a cluster, or for etcd's data. A setting that the
/// user has not given is left out, because the server may be too old to know it.
fn isolate(settings: &Settings, overrides: &mut Overrides) {
    let mut harmless = vec![
        (flags::INITIAL_CLUSTER_STATE.name, json!("new")),
        (flags::ADOPT_ETCD_DATA.name, json!(false)),
    ];
    harmless.extend(DISCOVERY.map(|name| (name, json!(""))));
    if settings.config_file.is_some() {
        harmless.push(("discovery-config", json!({})));
    }

    let given = harmless
        .into_iter()
        .filter(|(name, _)| settings.get(name).is_some());
    overrides.extend(given);
}

fn as_flag_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => items
            .iter()
            .map(as_flag_value)
            .collect::<Vec<_>>()
            .join(","),
        other => other.to_string(),
    }
}

/// Returns a configuration file that merges the user's with `<<`, and then overrides options. That
/// works for JSON too, and keeps the text of every value, on which its type depends.
fn overridden_file(original: Option<&ConfigFile>, overrides: &Overrides) -> String {
    let mut text = String::new();
    if let Some(original) = original {
        text.push_str("<<:\n");
        for line in first_document(&original.text) {
            let _ = writeln!(text, "  {line}");
        }
    }
    for (name, value) in overrides {
        let _ = writeln!(text, "{name}: {value}");
    }
    text
}

/// The lines of the only document that a server reads, without the markers around it.
fn first_document(text: &str) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut has_content = false;
    for line in text.lines() {
        let after_marker = ["---", "..."]
            .iter()
            .find_map(|marker| line.strip_prefix(marker));
        let line = match after_marker {
            Some(_) if has_content => break,
            Some(rest) => rest,
            None if !has_content && line.starts_with('%') => continue,
            None => line,
        };
        let content = line.trim_start();
        has_content |= !content.is_empty() && !content.starts_with('#');
        lines.push(line);
    }
    lines
}

/// A configuration file can hold a password.
fn write_private(path: &Path, text: &str) -> Result<()> {
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::config::Config;

    const SETTINGS: [(&str, &str); 11] = [
        ("name", "m1"),
        ("data-dir", "/real/data"),
        ("wal-dir", "/real/wal"),
        ("audit-log-file", "/real/audit"),
        (
            "listen-client-urls",
            "http://192.0.2.1:2379,unix:///real/socket",
        ),
        ("advertise-client-urls", "http://192.0.2.1:2379"),
        ("listen-metrics-urls", "http://0.0.0.0:2381"),
        (
            "initial-cluster",
            "m1=http://192.0.2.1:2380,m2=http://192.0.2.2:2380",
        ),
        ("initial-cluster-state", "existing"),
        ("adopt-etcd-data", "true"),
        ("max-txn-ops", "7"),
    ];

    fn joined(form: impl Fn(&str, &str) -> String, separator: &str) -> String {
        SETTINGS
            .map(|(name, value)| form(name, value))
            .join(separator)
    }

    /// Ballast's own parser is the oracle for what a staged server would do.
    fn assert_is_harmless(line: &str, scratch: &Path) {
        let stage = Stage::new(&Server::of_command(line).unwrap(), scratch).unwrap();
        let variables = stage.server.variables.iter();
        let variables: Vec<(OsString, OsString)> = variables
            .map(|(name, value)| (name.into(), value.into()))
            .collect();
        let config = Config::load(&stage.server.args, &variables).unwrap();

        let all = format!("{config:?}");
        for real in ["/real", "192.0.2.2", "192.0.2.1:2380", "0.0.0.0"] {
            assert!(!all.contains(real), "{real} in {all}");
        }
        assert!(
            config
                .listen_client_urls
                .iter()
                .all(|url| url.host() == Some("127.0.0.1"))
        );
        assert!(config.data_dir.starts_with(scratch) && !config.adopt_etcd_data);
        assert_eq!((config.name.as_str(), config.txn_ops_max), ("m1", 7));

        let folders = ["/real", "/real/data", "/real/wal"].map(PathBuf::from);
        assert_eq!(stage.real_paths.folders, folders);
        assert_eq!(stage.real_paths.logs, [Path::new("/real/audit")]);
    }

    #[test]
    fn no_way_of_configuration_leads_a_staged_server_to_a_real_port_path_or_peer() {
        let scratch = tempfile::tempdir().unwrap();
        let flags = joined(|name, value| format!("-{name}={value}"), " ");
        assert_is_harmless(&format!("etcd {flags} --"), scratch.path());
        let variables = joined(|name, value| format!("{}={value}", env_name(name)), " ");
        assert_is_harmless(&format!("{variables} etcd"), scratch.path());

        let yaml = joined(|name, value| format!("{name}: {value}"), "\n");
        let json = joined(|name, value| format!("\t\"{name}\": \"{value}\""), ",\n");
        for text in [
            yaml.clone(),
            format!("\u{feff}%YAML 1.1\n# A note.\n---\n{yaml}\n---\nname: other\n"),
            format!(
                "data-dir: /real/earlier\n{}\n...\n",
                yaml.replace('\n', "\r\n")
            ),
            format!("{{\n{json}\n}}"),
        ] {
            let scratch = tempfile::tempdir().unwrap();
            let file = scratch.path().join("given.yaml");
            std::fs::write(&file, text).unwrap();
            let line = format!("ETCD_CONFIG_FILE={} etcd", file.display());
            assert_is_harmless(&line, scratch.path());
        }
    }

    #[test]
    fn a_flag_that_conflicts_with_its_variable_still_does() {
        let server = Server::of_command("ETCD_DATA_DIR=/a etcd --data-dir=/b").unwrap();
        let staged = Stage::new(&server, Path::new("/scratch")).unwrap().server;
        assert!(staged.args.contains(&"--data-dir=/b".to_owned()));
        assert_eq!(staged.variables["ETCD_DATA_DIR"], "/scratch/data");
    }
}
