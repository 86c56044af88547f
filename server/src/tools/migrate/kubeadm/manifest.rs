//! Reads and changes the static pod that kubeadm has written for etcd.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::config::retired::Retired;
use crate::runtime::version::Version;
use crate::tools::offline::staging;

/// The first release of etcd that has none of the [`Retired`] flags.
const WITHOUT_RETIRED_FLAGS: Version = Version { major: 3, minor: 7 };

/// A static pod. It stays untyped, so that every field which a move does not change is kept.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Manifest {
    pub(super) pod: Value,
}

impl Manifest {
    /// Fails for a container with `args`, because flags are read and changed only in `command`.
    pub(super) fn read(path: &Path) -> Result<Self> {
        let failed = || format!("read {}", path.display());
        let text = std::fs::read_to_string(path).with_context(failed)?;
        let manifest = Self {
            pod: serde_yaml_ng::from_str(&text).with_context(failed)?,
        };

        let container = manifest.container();
        ensure!(
            container["command"].is_array() && container["args"].is_null(),
            "{} has not all its flags in `command`",
            path.display()
        );
        Ok(manifest)
    }

    /// Replaces the file by one rename, so that the kubelet never reads a part of it.
    pub(super) fn write(&self, path: &Path) -> Result<()> {
        staging::write(path, &ballast_text::yaml::write(&self.pod)?)
    }

    fn container(&self) -> &Value {
        &self.pod["spec"]["containers"][0]
    }

    pub(super) fn image(&self) -> &str {
        self.container()["image"].as_str().unwrap_or_default()
    }

    pub(super) fn set_image(&mut self, image: &str) {
        self.pod["spec"]["containers"][0]["image"] = json!(image);
    }

    /// With the UID of the running pod, the kubelet only restarts its container. For a new pod it
    /// would first call the API server, which hangs for half a minute without its store.
    pub(super) fn set_uid(&mut self, uid: &str) {
        self.pod["metadata"]["uid"] = json!(uid);
    }

    /// The words behind the program's name.
    pub(super) fn flags(&self) -> Vec<String> {
        let words = self.container()["command"].as_array().into_iter().flatten();
        let words = words.skip(1).filter_map(Value::as_str);
        words.map(str::to_owned).collect()
    }

    /// The value of `--name=VALUE`. If the flag is repeated, the last one counts.
    pub(super) fn flag(&self, name: &str) -> Option<String> {
        let prefix = format!("--{name}=");
        let mut flags = self.flags().into_iter().rev();
        flags.find_map(|word| word.strip_prefix(&prefix).map(str::to_owned))
    }

    pub(super) fn required(&self, name: &str) -> Result<String> {
        self.flag(name)
            .with_context(|| format!("etcd's manifest has no --{name}"))
    }

    /// Removes the flag, and adds it again if there is a value.
    pub(super) fn set_flag(&mut self, name: &str, value: Option<&str>) {
        let prefix = format!("--{name}=");
        if let Some(words) = self.pod["spec"]["containers"][0]["command"].as_array_mut() {
            words.retain(|word| !word.as_str().is_some_and(|text| text.starts_with(&prefix)));
            words.extend(value.map(|value| json!(format!("{prefix}{value}"))));
        }
    }

    /// Whether the container sees this path of the machine under the same name.
    pub(super) fn mounts(&self, path: &str) -> bool {
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let mounts = list(&self.container()["volumeMounts"]);
        let is_mounted_at_path = |volume: &Value| {
            mounts
                .iter()
                .any(|mount| mount["name"] == volume["name"] && mount["mountPath"] == path)
        };
        list(&self.pod["spec"]["volumes"])
            .iter()
            .any(|volume| volume["hostPath"]["path"] == path && is_mounted_at_path(volume))
    }

    /// Refuses flags of an older etcd if the image is of a release that has dropped them. Ballast
    /// takes such flags, so they may still be here when the store moves to a newer etcd.
    pub(super) fn check_flags_for_etcd(&self) -> Result<()> {
        let (_, tag) = self.image().rsplit_once("/etcd:").unwrap_or_default();
        let release = tag.trim_start_matches('v').split(['-', '@']).next();
        // A tag that names no release, such as `latest`, is not checked.
        let version = release.and_then(Version::parse);
        if version.is_none_or(|version| version < WITHOUT_RETIRED_FLAGS) {
            return Ok(());
        }

        for word in self.flags() {
            let name = word
                .strip_prefix("--")
                .and_then(|flag| flag.split('=').next());
            if let Some(retired) = name.and_then(Retired::find) {
                let remedy = match retired.successor() {
                    Some(successor) => format!("replace it with {successor}"),
                    None => "remove it".to_owned(),
                };
                bail!("{} has no flag --{}: {remedy}", self.image(), retired.name);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    /// What kubeadm 1.33 writes for etcd 3.5, with another tag.
    fn with_old_flags(tag: &str) -> Manifest {
        let command = [
            "etcd",
            "--experimental-initial-corrupt-check=true",
            "--experimental-watch-progress-notify-interval=5s",
            "--snapshot-count=10000",
        ];
        let container = json!({"command": command, "image": format!("example.test/etcd:{tag}")});
        Manifest {
            pod: json!({"spec": {"containers": [container]}}),
        }
    }

    #[test]
    fn the_server_takes_the_flags_of_etcd_3_5() {
        Config::load(&with_old_flags("3.5.21-0").flags(), &[]).unwrap();
    }

    #[test]
    fn old_flags_are_refused_for_an_etcd_that_has_dropped_them() {
        for tag in ["3.5.21-0", "v3.6.4", "latest"] {
            with_old_flags(tag).check_flags_for_etcd().unwrap();
        }
        for tag in ["3.7.0-0", "v3.8.1"] {
            let why = with_old_flags(tag).check_flags_for_etcd().unwrap_err();
            let remedy = "replace it with the feature gate InitialCorruptCheck";
            assert!(why.to_string().ends_with(remedy), "{why}");
        }
    }
}
