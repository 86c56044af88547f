//! The TLS settings of one side: clients, peers or a tool. `config/tls` reads them from flags.

use std::path::PathBuf;

use super::suites::{self, Versions};

/// The kind of connection that the settings apply to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Client,
    Peer,
    /// A command-line tool that connects to a member, with etcdctl's flags.
    Tool,
    /// The connection to a discovery service.
    Discovery,
}

impl Side {
    /// This side's equivalent of the client flag `name`, for messages.
    pub fn flag(self, name: &str) -> String {
        match self {
            Side::Client if name == "crl-file" => "--client-crl-file".to_owned(),
            Side::Client => format!("--{name}"),
            Side::Peer => format!("--peer-{name}"),
            Side::Discovery => Side::Tool.flag(name).replace("--", "--discovery-"),
            Side::Tool => match name {
                "client-cert-file" => "--cert".to_owned(),
                "client-key-file" => "--key".to_owned(),
                "trusted-ca-file" => "--cacert".to_owned(),
                other => format!("--{other}"),
            },
        }
    }

    /// The name in log lines and directory names.
    pub const fn name(self) -> &'static str {
        match self {
            Side::Client => "client",
            Side::Peer => "peer",
            Side::Tool => "tool",
            Side::Discovery => "discovery",
        }
    }
}

/// A side's files and rules.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of its own")]
pub struct TlsOptions {
    pub side: Side,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// Presented instead of `cert_file` on outgoing connections.
    pub client_cert_file: Option<PathBuf>,
    pub client_key_file: Option<PathBuf>,
    pub trusted_ca_file: Option<PathBuf>,
    pub crl_file: Option<PathBuf>,
    pub client_cert_auth: bool,
    /// The common names allowed in the remote certificate. Empty allows any.
    pub allowed_cns: Vec<String>,
    pub allowed_hostnames: Vec<String>,
    /// The common names refused in the remote certificate, even if they are allowed.
    pub refused_cns: Vec<String>,
    /// Every listener of this side requires a certificate, so no outgoing connection is plaintext.
    pub tls_only: bool,
    pub skip_client_san_verification: bool,
    pub skip_server_verification: bool,
    /// Generate a self-signed certificate. False if a certificate file is given.
    pub auto: bool,
    pub auto_validity_years: u64,
    pub versions: Versions,
}

impl TlsOptions {
    /// True when this side can be served over TLS.
    pub fn can_serve(&self) -> bool {
        self.auto || self.cert_file.is_some()
    }

    /// True when a client of a TLS listener must present a certificate.
    pub fn requires_certificates(&self) -> bool {
        self.trusted_ca_file.is_some() || self.client_cert_auth
    }

    /// True when no flag limits the names in the remote certificate.
    pub fn allows_any_name(&self) -> bool {
        self.allowed_cns.is_empty() && self.allowed_hostnames.is_empty()
    }

    /// The options of a command-line tool. Without `cacert` it trusts the system's CAs.
    pub fn for_tool(cacert: Option<PathBuf>, cert: Option<PathBuf>, key: Option<PathBuf>) -> Self {
        Self {
            side: Side::Tool,
            cert_file: None,
            key_file: None,
            client_cert_file: cert,
            client_key_file: key,
            trusted_ca_file: cacert,
            crl_file: None,
            client_cert_auth: false,
            allowed_cns: Vec::new(),
            allowed_hostnames: Vec::new(),
            refused_cns: Vec::new(),
            tls_only: false,
            skip_client_san_verification: true,
            skip_server_verification: false,
            auto: false,
            auto_validity_years: 0,
            versions: suites::versions("", "", "", &mut Vec::new())
                .expect("the defaults are valid"),
        }
    }
}
