//! Reads the age identity that a pod mounts.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use ballast_archive::keys::Keys;
use ballast_archive::pack::{UnpackError, decrypt};
use clap::Args;

#[derive(Debug, Default, Args)]
pub(super) struct IdentityArgs {
    /// A file from `age-keygen`.
    #[arg(long)]
    identity: Option<PathBuf>,
    /// The Secret that holds that file. Errors name it.
    #[arg(long, requires = "identity")]
    identity_secret: Option<String>,
    /// A second file whose keys may decrypt. It need not exist.
    #[arg(long, requires = "identity")]
    other_identity: Option<PathBuf>,
}

impl IdentityArgs {
    /// Keys that encrypt, also to `recipients`, or why there are none.
    pub(super) fn keys(&self, recipients: &[String]) -> Result<Keys, String> {
        let file = self.read()?;
        Keys::parse(&file, recipients)
            .map_err(|error| format!("{} is unusable: {error}", self.name()))
    }

    /// The keys that open this encrypted file, or what the user must supply.
    pub(super) fn keys_for(&self, file: &Path) -> Result<Keys, String> {
        // Any other failure is not the keys' fault, and shows when the file is unpacked.
        let may_fit = |keys: &Keys| {
            let is_wrong = |content| matches!(decrypt(content, keys), Err(UnpackError::WrongKey));
            !File::open(file).is_ok_and(is_wrong)
        };

        let why = match self.keys(&[]) {
            Ok(keys) if may_fit(&keys) => return Ok(keys),
            Ok(_) => format!("to no key of {}", self.name()),
            Err(why) => why,
        };
        let other = (self.other_identity.as_ref()).and_then(|path| fs::read(path).ok());
        let other = other.and_then(|text| Keys::parse(&text, &[]).ok());
        other.filter(may_fit).ok_or_else(|| {
            format!(
                "{why}; add the backup's key to the store's Secret, below the present key, or \
                 restore with --identity-secret SECRET (identitySecretRef)"
            )
        })
    }

    fn read(&self) -> Result<Vec<u8>, String> {
        let Some(path) = &self.identity else {
            return Err("no key was given: set identitySecretRef".to_owned());
        };
        fs::read(path).map_err(|error| match &self.identity_secret {
            Some(secret) if error.kind() == io::ErrorKind::NotFound => {
                format!("Secret {secret} does not exist or has no key named identity")
            }
            _ => format!("cannot read {}: {error}", self.name()),
        })
    }

    pub(super) fn name(&self) -> String {
        match (&self.identity_secret, &self.identity) {
            (Some(secret), _) => format!("the identity in Secret {secret}"),
            (None, Some(path)) => format!("the identity {}", path.display()),
            (None, None) => "the identity".to_owned(),
        }
    }
}
