//! A simulated member, with those methods of the test kit's `Server` that the histories call.

#![expect(
    clippy::unnecessary_wraps,
    clippy::unused_self,
    reason = "the methods have the signatures of those for a real process"
)]

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Result, ensure};
use ballast_testkit::server::MemberConfig;
use ballast_testkit::wait::{Retry, TIMEOUT};

use super::stage::Host;
use crate::net::{CLIENT_PORT, PEER_PORT};

/// One member, running or not. Settings take effect at its next start.
pub(super) struct Server {
    pub(super) host: Rc<Host>,
    config: MemberConfig,
    flags: Vec<String>,
    data_dir: PathBuf,
    /// Where in the log the output of the latest start begins.
    latest_log_at: usize,
    is_started: bool,
    last_port: Cell<u16>,
}

impl Server {
    pub(super) fn new(name: &str) -> Self {
        let host = Host::add(name);
        let at = |port| format!("{}:{port}", host.address);
        Self {
            config: MemberConfig::at(name, at(CLIENT_PORT), at(PEER_PORT)),
            flags: Vec::new(),
            data_dir: host.folder.join("data"),
            latest_log_at: 0,
            is_started: false,
            last_port: Cell::new(PEER_PORT),
            host,
        }
    }

    pub(super) fn free_address(&self) -> String {
        self.last_port.update(|port| port + 1);
        format!("{}:{}", self.host.address, self.last_port.get())
    }

    pub(super) fn config(&self) -> &MemberConfig {
        &self.config
    }

    pub(super) fn set_config(&mut self, config: MemberConfig) {
        self.config = config;
    }

    pub(super) fn set_flags(&mut self, flags: &[&str]) {
        self.flags = flags.iter().map(|&flag| flag.to_owned()).collect();
    }

    pub(super) fn endpoint(&self) -> String {
        self.config.client.clone()
    }

    pub(super) fn peer_url(&self) -> String {
        self.config.peer_url()
    }

    pub(super) fn folder(&self) -> &Path {
        &self.host.folder
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    pub(super) fn set_data_dir(&mut self, data_dir: PathBuf) {
        self.data_dir = data_dir;
    }

    pub(super) fn restore_flags(&self) -> [String; 4] {
        self.config.restore_flags(&self.data_dir)
    }

    pub(super) fn spawn(&mut self) -> Result<()> {
        ensure!(!self.is_started, "{} is already running", self.config.name);
        self.latest_log_at = self.host.log.borrow().len();
        self.is_started = true;

        let mut flags = self.config.flags(&self.data_dir);
        flags.extend(self.flags.iter().cloned());
        self.host.start(flags);
        Ok(())
    }

    /// Whether the process was started, and no call has ended it or reported its end since.
    pub(super) fn is_started(&self) -> bool {
        self.is_started
    }

    /// Some if the process has ended by itself.
    pub(super) fn ended(&mut self) -> Result<Option<()>> {
        self.is_started = self.host.has_process();
        Ok((!self.is_started).then_some(()))
    }

    /// No process runs while the history does, so there is nothing to pause.
    pub(super) fn pause(&self) -> Result<()> {
        Ok(())
    }

    pub(super) fn resume(&self) -> Result<()> {
        Ok(())
    }

    pub(super) fn kill(&mut self) -> Result<()> {
        self.host.kill();
        self.is_started = false;
        Ok(())
    }

    pub(super) async fn stop(&mut self) -> Result<()> {
        self.host.stop.borrow().cancel();
        let mut retry = Retry::new("the server exits", TIMEOUT);
        while self.ended()?.is_none() {
            retry.sleep().await?;
        }
        Ok(())
    }

    /// The output of all starts of this member.
    pub(super) fn log(&self) -> String {
        self.host.log.borrow().clone()
    }

    pub(super) fn latest_log(&self) -> String {
        self.host.log.borrow()[self.latest_log_at..].to_owned()
    }

    pub(super) async fn wait_for_log(&mut self, text: &str) -> Result<()> {
        let mut retry = Retry::new(text, TIMEOUT);
        while !self.latest_log().contains(text) {
            ensure!(
                self.host.has_process(),
                "the server exited without logging {text:?}"
            );
            retry.sleep().await?;
        }
        Ok(())
    }
}
