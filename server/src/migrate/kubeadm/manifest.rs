//! Reads and changes the static pod that kubeadm has written for etcd.

use std::path::Path;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::offline::staging;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Manifest(pub(super) Value);

impl Manifest {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let failed = || format!("read {}", path.display());
        let text = std::fs::read_to_string(path).with_context(failed)?;
        let manifest = Self(serde_yaml_ng::from_str(&text).with_context(failed)?);
        let container = manifest.container();
        (container["command"].is_array() && container["args"].is_null())
            .then_some(manifest)
            .with_context(|| format!("{} has not all its flags in `command`", path.display()))
    }

    /// Replaces the file by one rename.
    pub(super) fn write(&self, path: &Path) -> Result<()> {
        staging::write(path, &ballast_text::yaml::write(&self.0)?)
    }

    fn container(&self) -> &Value {
        &self.0["spec"]["containers"][0]
    }

    pub(super) fn image(&self) -> &str {
        self.container()["image"].as_str().unwrap_or_default()
    }

    pub(super) fn set_image(&mut self, image: &str) {
        self.0["spec"]["containers"][0]["image"] = json!(image);
    }

    /// With the UID of the running pod, the kubelet only restarts its container. For a new pod it
    /// would first call the API server, which hangs for half a minute without its store.
    pub(super) fn set_uid(&mut self, uid: &str) {
        self.0["metadata"]["uid"] = json!(uid);
    }

    /// The words behind the program's name.
    pub(super) fn flags(&self) -> Vec<String> {
        let words = self.container()["command"].as_array().into_iter().flatten();
        let words = words.skip(1).filter_map(Value::as_str);
        words.map(str::to_owned).collect()
    }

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
        if let Some(words) = self.0["spec"]["containers"][0]["command"].as_array_mut() {
            words.retain(|word| !word.as_str().is_some_and(|it| it.starts_with(&prefix)));
            words.extend(value.map(|value| json!(format!("{prefix}{value}"))));
        }
    }

    /// Whether the container sees this path of the machine under the same name.
    pub(super) fn mounts(&self, path: &str) -> bool {
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let mounts = list(&self.container()["volumeMounts"]);
        list(&self.0["spec"]["volumes"]).iter().any(|volume| {
            volume["hostPath"]["path"] == path
                && (mounts.iter()).any(|it| it["name"] == volume["name"] && it["mountPath"] == path)
        })
    }

    /// Renames the two flags that kubeadm gives to etcd 3.5, as kubeadm does for later releases.
    pub(super) fn rename_experimental_flags(&mut self) {
        let (old, new) = (
            "experimental-watch-progress-notify-interval",
            "watch-progress-notify-interval",
        );
        if let Some(interval) = self.flag(old) {
            self.set_flag(old, None);
            self.set_flag(new, Some(&interval));
        }
        let old = "experimental-initial-corrupt-check";
        if let Some(value) = self.flag(old) {
            let gates = self.flag("feature-gates").map(|it| it + ",");
            let gates = format!("{}InitialCorruptCheck={value}", gates.unwrap_or_default());
            self.set_flag(old, None);
            self.set_flag("feature-gates", Some(&gates));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn the_flags_of_etcd_3_5_become_ones_that_the_server_takes() {
        let command = [
            "etcd",
            "--experimental-initial-corrupt-check=true",
            "--experimental-watch-progress-notify-interval=5s",
            "--snapshot-count=10000",
        ];
        let mut manifest = Manifest(json!({"spec": {"containers": [{"command": command}]}}));
        assert!(Config::load(&manifest.flags(), &[]).is_err());
        manifest.rename_experimental_flags();
        assert_eq!(
            Config::load(&manifest.flags(), &[]).unwrap().snapshot_count,
            10_000
        );
        assert_eq!(
            manifest.flag("watch-progress-notify-interval").unwrap(),
            "5s"
        );
        assert_eq!(
            manifest.flag("feature-gates").unwrap(),
            "InitialCorruptCheck=true"
        );
    }
}
