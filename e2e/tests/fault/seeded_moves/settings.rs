//! Writes a server's settings down in each of the ways in which installations configure etcd.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::Result;

use super::story::{Configuration, User};

/// In a configuration file, these settings and those of the peers have sections of their own.
const TLS_SETTINGS: [&str; 4] = [
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "client-cert-auth",
];

/// The values of a server's settings, by the names of etcd's flags.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings(BTreeMap<&'static str, String>);

/// All that is needed to start a server, and to name it to a cut-over.
#[derive(Clone, Debug)]
pub(super) struct Launch {
    pub(super) program: String,
    pub(super) flags: Vec<String>,
    pub(super) variables: BTreeMap<String, String>,
    /// The file that holds the settings, unless a command line does.
    file: Option<String>,
}

impl Settings {
    pub(super) fn set(&mut self, name: &'static str, value: impl Into<String>) {
        self.0.insert(name, value.into());
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Writes the files that `way` needs. Their paths begin with `stem`.
    pub(super) fn install(
        &self,
        way: Configuration,
        program: &Path,
        user: User,
        stem: &str,
    ) -> Result<Launch> {
        let mut launch = Launch {
            program: program.display().to_string(),
            flags: Vec::new(),
            variables: BTreeMap::new(),
            file: None,
        };
        match way {
            Configuration::Flags => launch.flags = self.flags(|_| true),
            Configuration::Variables => launch.variables = self.variables(|_| true),
            Configuration::FileOfVariables => {
                launch.variables = self.variables(|_| true);
                let path = format!("{stem}.env");
                fs::write(&path, file_of_variables(&launch.variables))?;
                launch.file = Some(path);
            }
            Configuration::YamlFile => {
                let path = format!("{stem}.yaml");
                fs::write(&path, self.configuration_file())?;
                launch.flags = vec![format!("--config-file={path}")];
                launch.file = Some(path);
            }
            Configuration::Unit => self.install_unit(&mut launch, user, stem)?,
        }
        Ok(launch)
    }

    /// The unit has its folders in `Environment`, its URLs in a file, and the rest as flags.
    fn install_unit(&self, launch: &mut Launch, user: User, stem: &str) -> Result<()> {
        let is_folder = |name: &str| name.ends_with("-dir");
        let is_url = |name: &str| name.ends_with("-urls");
        launch.flags = self.flags(|name| !is_folder(name) && !is_url(name));
        launch.variables = self.variables(|name| is_folder(name) || is_url(name));
        let urls = file_of_variables(&self.variables(is_url));
        fs::write(format!("{stem}.env"), urls)?;

        let mut unit = "[Unit]\nDescription=The store\n\n[Service]\nType=notify\n".to_owned();
        if user != User::Root {
            unit.push_str("User=nobody\n");
        }
        for (name, value) in self.variables(is_folder) {
            unit.push_str(&format!("Environment=\"{name}={value}\"\n"));
        }
        unit.push_str(&format!("EnvironmentFile=-{stem}.env\n"));
        let flags = launch.flags.join(" \\\n  ");
        unit.push_str(&format!("ExecStart={} \\\n  {flags}\n", launch.program));
        unit.push_str("Restart=on-failure\n\n[Install]\nWantedBy=multi-user.target\n");

        let path = format!("{stem}.service");
        fs::write(&path, unit)?;
        launch.file = Some(path);
        Ok(())
    }

    fn flags(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
        let wanted = self.0.iter().filter(|(name, _)| is_wanted(name));
        wanted
            .map(|(name, value)| format!("--{name}={value}"))
            .collect()
    }

    fn variables(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeMap<String, String> {
        let variable = |name: &str| format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
        let wanted = self.0.iter().filter(|(name, _)| is_wanted(name));
        wanted
            .map(|(name, value)| (variable(name), value.clone()))
            .collect()
    }

    fn configuration_file(&self) -> String {
        let mut text = String::new();
        let mut for_clients = String::new();
        let mut for_peers = String::new();
        for (name, value) in &self.0 {
            if let Some(name) = name.strip_prefix("peer-") {
                for_peers.push_str(&format!("  {name}: {value}\n"));
            } else if TLS_SETTINGS.contains(name) {
                for_clients.push_str(&format!("  {name}: {value}\n"));
            } else {
                text.push_str(&format!("{name}: {value}\n"));
            }
        }

        if !for_clients.is_empty() {
            text.push_str(&format!("client-transport-security:\n{for_clients}"));
            text.push_str(&format!("peer-transport-security:\n{for_peers}"));
        }
        text
    }
}

fn file_of_variables(variables: &BTreeMap<String, String>) -> String {
    let mut text = "# The settings of the store.\n".to_owned();
    for (name, value) in variables {
        text.push_str(&format!("{name}=\"{value}\"\n"));
    }
    text
}

impl Launch {
    /// The flag that names this server to a cut-over.
    pub(super) fn rehearsal_flag(&self) -> String {
        match &self.file {
            Some(path) => format!("--server-file={path}"),
            None => format!("--server-command={}", self.command_line()),
        }
    }

    pub(super) fn command_line(&self) -> String {
        let assignments = self.variables.iter();
        let mut words: Vec<String> = assignments
            .map(|(name, value)| format!("{name}='{value}'"))
            .collect();
        words.push(self.program.clone());
        words.extend(self.flags.iter().cloned());
        words.join(" ")
    }
}
