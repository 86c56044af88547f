//! Reads the age identity that a pod mounts.

use std::path::PathBuf;
use std::{fs, io};

use ballast_archive::keys::Keys;
use clap::Args;

#[derive(Debug, Default, Args)]
pub(super) struct IdentityArgs {
    /// A file from `age-keygen`.
    #[arg(long)]
    identity: Option<PathBuf>,
    /// The Secret that holds that file. Errors name it.
    #[arg(long, requires = "identity")]
    identity_secret: Option<String>,
}

impl IdentityArgs {
    /// Keys that encrypt, also to `recipients`, or why there are none.
    pub(super) fn keys(&self, recipients: &[String]) -> Result<Keys, String> {
        let Some(path) = &self.identity else {
            return Err("no key was given: set identitySecretRef".to_owned());
        };
        let name = self.name();
        let file = fs::read(path).map_err(|error| match &self.identity_secret {
            Some(secret) if error.kind() == io::ErrorKind::NotFound => {
                format!("Secret {secret} does not exist or has no key named identity")
            }
            _ => format!("cannot read {name}: {error}"),
        })?;
        Keys::parse(&file, recipients).map_err(|error| format!("{name} is unusable: {error}"))
    }

    pub(super) fn name(&self) -> String {
        match (&self.identity_secret, &self.identity) {
            (Some(secret), _) => format!("the identity in Secret {secret}"),
            (None, Some(path)) => format!("the identity {}", path.display()),
            (None, None) => "the identity".to_owned(),
        }
    }
}
