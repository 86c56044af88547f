//! Reads the paths of all flags, variables and configuration files.
//!
//! A shell does not expand the tilde of `--data-dir=~/data`, and neither does a unit or a YAML
//! file.

use std::path::{Path, PathBuf};

use nix::unistd::User;

/// Replaces a leading `~` or `~USER` by that home directory, unless the literal path exists.
/// Earlier releases have created such paths, and a member must find its data there again.
pub fn expand(path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    let expanded = in_home(path).filter(|_| path.symlink_metadata().is_err());
    expanded.unwrap_or_else(|| path.to_owned())
}

fn in_home(path: &Path) -> Option<PathBuf> {
    let mut parts = path.iter();
    let mut expanded = match parts.next()?.to_str()?.strip_prefix('~')? {
        "" => std::env::home_dir()?,
        user => User::from_name(user).ok()??.dir,
    };
    expanded.extend(parts);
    Some(expanded)
}

/// A warning, if [`expand`] leaves a leading tilde in place.
pub fn doubt(text: &str) -> Option<String> {
    (text.starts_with('~') && expand(text) == Path::new(text))
        .then(|| format!("{text:?} is read as ./{text}, and not as a path in a home directory"))
}
