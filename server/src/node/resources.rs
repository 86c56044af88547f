//! Acquires what a member needs apart from its data: its ports, its certificates and its keys.
//!
//! Promises: nothing in the folder `member` is read or changed. So a mistake in these flags is
//! found while the data can still go back to another program.

use ballast_storage::dirs;

use super::StartError;
use super::listeners::{Listeners, TlsSides};
use crate::config::Config;
use crate::config::data_dir::DIR_MODE;
use crate::request::AuthSettings;
use crate::serve::connections::Ports;
use crate::telemetry::spans::Exporter;
use crate::transport::net::connection_limit::ConnectionLimit;

/// What a member starts with.
pub(crate) struct Resources {
    pub(super) connection_limit: ConnectionLimit,
    pub(super) listeners: Listeners,
    pub(super) spans: Option<Exporter>,
    pub(super) auth: AuthSettings,
    pub(super) security: TlsSides,
}

impl Resources {
    pub(crate) fn acquire(config: &Config, ports: &mut Ports) -> Result<Self, StartError> {
        let connection_limit = ConnectionLimit::for_clients(config.client_limits.connections_max)?;
        let listeners = Listeners::bind(config, ports)?;
        let spans = config.tracing.as_ref().map(Exporter::start).transpose();
        let spans = spans.map_err(StartError::Tracing)?;

        // The audit log and automatic certificates may be written in the data directory.
        dirs::make(&config.data_dir, DIR_MODE)?;
        let auth = AuthSettings::load(&config.auth).map_err(StartError::Auth)?;
        let security = TlsSides::load(config)?;

        Ok(Self {
            connection_limit,
            listeners,
            spans,
            auth,
            security,
        })
    }
}
