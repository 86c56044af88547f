//! The arguments that tell a cut-over which server will replace its source.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::builder::BoolishValueParser;

use super::connect::{ClientArgs, if_set};
use crate::tools::migrate::mirror::{NewServer, Successor};
use crate::tools::migrate::rehearsal::{Server, User};

// Not a doc comment, which clap would print as the description of each command that includes it.
// The variables are for the operator's pods.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "The rehearsal")]
pub(super) struct SuccessorArgs {
    /// The new server's command line, as a shell would get it. It may begin with NAME=value.
    #[arg(long, value_name = "LINE", allow_hyphen_values = true)]
    #[arg(env = if_set("BALLAST_SERVER_COMMAND"), hide_env = true)]
    server_command: Option<String>,
    /// The new server's systemd unit, its file of variables, or its configuration file.
    #[arg(long, value_name = "FILE")]
    server_file: Option<PathBuf>,
    /// The new server's user. Defaults to that of its unit, or to the user of this command.
    #[arg(long, value_name = "USER[:GROUP]")]
    server_user: Option<String>,
    /// The URLs that clients will use, if they differ from the source's.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    #[arg(env = if_set("BALLAST_CLIENT_ENDPOINTS"), hide_env = true)]
    client_endpoints: Vec<String>,
    /// The clients' credentials, as for --credentials-dir, if they differ from this command's.
    #[arg(long, value_name = "DIR")]
    #[arg(env = if_set("BALLAST_CLIENT_CREDENTIALS_DIR"), hide_env = true)]
    client_credentials_dir: Option<PathBuf>,
    /// Cut over without trying the new server, in an emergency.
    #[arg(long, env = if_set("BALLAST_SKIP_REHEARSAL"), hide_env = true)]
    #[arg(value_parser = BoolishValueParser::new())]
    skip_rehearsal: bool,
}

impl SuccessorArgs {
    /// `source` has the source's connection flags. `program` is the server's if only a file of
    /// settings is given.
    pub(super) async fn resolve(&self, source: &ClientArgs, program: PathBuf) -> Result<Successor> {
        let Some(server) = self.server(program)? else {
            let describes_server = self.server_user.is_some()
                || !self.client_endpoints.is_empty()
                || self.client_credentials_dir.is_some();
            ensure!(
                !describes_server || self.skip_rehearsal,
                "the flags of the rehearsal need --server-command or --server-file"
            );
            return Ok(Successor::Unknown {
                skips_rehearsal: self.skip_rehearsal,
            });
        };

        let mut clients = source.clone();
        if !self.client_endpoints.is_empty() {
            clients = clients.with_endpoints(&self.client_endpoints);
        }
        if let Some(dir) = &self.client_credentials_dir {
            clients = clients.without_credentials().with_files_of(dir)?;
        }

        Ok(Successor::Known(Box::new(NewServer {
            settings: server
                .settings()
                .context("read the new server's settings")?,
            server,
            clients: clients.resolve().await?,
            has_source_urls: self.client_endpoints.is_empty(),
            skips_rehearsal: self.skip_rehearsal,
        })))
    }

    fn server(&self, program: PathBuf) -> Result<Option<Server>> {
        let mut server = match (&self.server_command, &self.server_file) {
            (None, None) => return Ok(None),
            (Some(line), _) => Server::of_command(line)?,
            (None, Some(_)) => {
                // The file is all that the server gets. The caller's variables may be the source's.
                let mut server = Server::of_program(program)?;
                server.variables = server.path_variable();
                server
            }
        };

        if let Some(file) = &self.server_file {
            server = server.with_file(file)?;
        }
        if let Some(user) = &self.server_user {
            server.user = Some(User::find(user)?);
        }
        Ok(Some(server))
    }
}
