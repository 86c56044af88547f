//! Acquires what a member needs apart from its data: its ports, its certificates and its keys.
//!
//! Promises: nothing in the folder `member` is read or changed. So a mistake in these flags is
//! found while the data can still go back to another program.

use std::sync::Arc;

use ballast_storage::dirs;
use tokio_util::sync::DropGuard;

use super::StartError;
use super::host::{Host, RealHost};
use super::listeners::{Listeners, TlsSides};
use crate::config::data_dir::DIR_MODE;
use crate::config::memory_plan::{self, MemoryPlan};
use crate::config::{Config, memory};
use crate::request::AuthSettings;
use crate::request::startup::Startup;
use crate::serve::connections::Ports;
use crate::telemetry::spans::Exporter;
use crate::transport::net::connection_limit::{ConnectionLimit, ConnectionMemory};

/// What a member starts with.
pub struct Resources {
    pub(super) host: Arc<dyn Host>,
    pub(super) connection_limit: ConnectionLimit,
    pub(super) listeners: Listeners,
    pub(super) spans: Option<Exporter>,
    pub(super) auth: AuthSettings,
    pub(super) security: TlsSides,
    pub(crate) startup: Arc<Startup>,
    /// The metrics port answers for the start until this is dropped.
    pub(super) early_answers: DropGuard,
}

impl Resources {
    pub(crate) fn acquire(config: &Config, ports: &mut Ports) -> Result<Self, StartError> {
        Self::acquire_on(Arc::new(RealHost), config, ports)
    }

    pub fn acquire_on(
        host: Arc<dyn Host>,
        config: &Config,
        ports: &mut Ports,
    ) -> Result<Self, StartError> {
        let connections_max = config.client_limits.connections_max;
        let connection_limit =
            ConnectionLimit::for_clients(connections_max, connection_memory(config))?;
        let listeners = Listeners::bind(config, &*host, ports)?;
        let spans = config.tracing.as_ref().map(Exporter::start).transpose();
        let spans = spans.map_err(StartError::Tracing)?;

        // The audit log and automatic certificates may be written in the data directory.
        dirs::make(&config.data_dir, DIR_MODE)?;
        let auth = AuthSettings::load(&config.auth).map_err(StartError::Auth)?;
        let security = TlsSides::load(config)?;

        // Probes get an answer before any data is read.
        let startup = Startup::new(&config.initial_cluster.advertised);
        let early_answers =
            listeners.serve_while_starting(&startup, &connection_limit, &security, config);
        tokio::spawn(Arc::clone(&startup).warn_regularly());

        Ok(Self {
            host,
            connection_limit,
            listeners,
            spans,
            auth,
            security,
            startup,
            early_answers,
        })
    }
}

fn connection_memory(config: &Config) -> ConnectionMemory {
    // Only the limit gets a member killed, so a smaller `--memory-bytes` refuses no connection.
    let limit = memory::limit();
    let budget = memory_plan::budget_within(limit).max(config.memory.total);
    ConnectionMemory {
        planned_connections: memory::connections_planned(limit) as usize,
        bytes_each: memory::CONNECTION_BYTES,
        kernel_bytes_each: memory::EMPTY_SOCKET_BYTES,
        resident_bytes_max: MemoryPlan::new(budget).idle_bytes_max(),
        resident_bytes: || memory::own_bytes("RssAnon:").unwrap_or(0),
    }
}
