//! Reads the file that says how a server is started: a unit, variables, or a configuration file.

use std::path::Path;

use anyhow::{Context as _, Result, bail};

use super::server::assignment;
use super::variables::{is_comment_or_empty, variables_in};
use super::{Server, read_text, unit};

impl Server {
    /// Adds what the file at `path` says. A unit replaces everything.
    pub(crate) fn with_file(mut self, path: &Path) -> Result<Self> {
        let text = read_text(path)?;
        let lines = || text.lines().map(str::trim);
        let sets_variable = |line: &str| assignment(line.trim_start_matches("export ")).is_some();

        // Such a file would be read as a single line. Only YAML knows these line ends.
        let mut hidden_lines = lines().flat_map(|line| line.split('\r').skip(1));
        if lines().count() == 1 && hidden_lines.any(sets_variable) {
            bail!(
                "the lines of {} end in a bare carriage return (CR): save it with Unix line ends",
                path.display()
            );
        }

        if lines().any(|line| line == "[Service]") {
            return unit::read(path, &text).with_context(|| path.display().to_string());
        }
        // Only the first setting tells, because a value in YAML may look like a variable. The file
        // of a package has no setting until somebody edits it.
        let first_setting = lines().find(|line| !is_comment_or_empty(line));
        if first_setting.is_none_or(sets_variable) {
            // A file that no unit names may be one that a shell reads.
            let plain = text.lines().map(|line| line.trim_start_matches("export "));
            let variables = variables_in(&plain.collect::<Vec<_>>().join("\n"));

            // Only a unit says where such flags go, as Debian's does for DAEMON_ARGS.
            let with_flags = variables.iter().find(|(_, value)| value.starts_with("--"));
            if let Some((name, _)) = with_flags.filter(|_| self.args.is_empty()) {
                bail!(
                    "{name} in {} holds flags for the server: give the unit that uses it instead",
                    path.display()
                );
            }
            self.variables.extend(variables);
        } else {
            let path = std::path::absolute(path)?;
            self.args.push(format!("--config-file={}", path.display()));
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_carriage_returns_are_named_as_the_cause() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "# etcd\rETCD_NAME=a\rETCD_DATA_DIR=/d\r").unwrap();
        let server = Server::of_program("/bin/sh".into()).unwrap();
        let why = server.with_file(file.path()).map(drop).unwrap_err();
        assert!(why.to_string().contains("carriage return"), "{why}");
    }

    #[test]
    fn flags_in_a_file_of_variables_are_not_passed_over() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "DAEMON_ARGS=\"--wal-dir=/log\"\n").unwrap();
        let refusal = Server::of_command("etcd").unwrap().with_file(file.path());
        assert!(refusal.unwrap_err().to_string().contains("give the unit"));
    }

    #[test]
    fn a_file_is_told_by_its_contents() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("settings");
        for text in [
            "export ETCD_NAME=m1\n",
            "name: m1\ninitial-cluster: m1=http://a:1\n",
            "# Mine.\nname: m1\ninitial-cluster: >-\n  m1=http://a:1\n",
            "{\"name\": \"m1\"}",
            "[Service]\nExecStart=/bin/etcd --name m1\n",
        ] {
            std::fs::write(&path, text).unwrap();
            let server = Server::of_command("etcd")
                .unwrap()
                .with_file(&path)
                .unwrap();
            assert_eq!(server.settings().unwrap().name(), "m1", "{text}");
        }
    }
}
