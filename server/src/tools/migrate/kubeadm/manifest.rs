//! Reads and changes a static pod that kubeadm has written.

use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::config::flags::env_name;
use crate::tools::migrate::rehearsal::User;
use crate::tools::offline::staging;

/// A static pod. It stays untyped, so that every field which a move does not change is kept.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Manifest {
    pub(super) pod: Value,
}

/// A flag of the container's program.
pub(super) struct Flag {
    pub(super) name: String,
    /// A boolean flag may stand alone.
    pub(super) value: Option<String>,
    /// The flag's one or two places among the words behind the program's name.
    places: Range<usize>,
}

/// A variable of the container, whose value is in the manifest.
pub(super) struct Variable {
    pub(super) name: String,
    pub(super) value: String,
}

/// A volume in the container.
pub(super) struct Mount {
    pub(super) inside: PathBuf,
    /// The path on this machine, if the volume is a `hostPath`.
    pub(super) host: Option<PathBuf>,
}

impl Manifest {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let failed = || format!("read {}", path.display());
        let text = std::fs::read_to_string(path).with_context(failed)?;
        let pod = yaml_serde::from_str(&text).with_context(failed)?;
        Ok(Self { pod })
    }

    /// Replaces the file by one rename, so that the kubelet never reads a part of it.
    pub(super) fn write(&self, path: &Path) -> Result<()> {
        staging::write(path, &ballast_text::yaml::write(&self.pod)?)
    }

    /// Fails unless a move can read all of the member's settings, and can change its flags.
    pub(super) fn require_plain_settings(&self) -> Result<()> {
        let container = self.container();
        ensure!(
            container["command"].is_array() && container["args"].is_null(),
            "it has not all its flags in `command`: put them there"
        );
        ensure!(
            items(&container["envFrom"]).is_empty(),
            "it has `envFrom`: write those variables into `env`"
        );

        // The kubelet looks up a `valueFrom`, and replaces `$(NAME)` by that variable's value.
        let mut texts = self.arguments();
        texts.extend(self.variables().into_iter().map(|variable| variable.value));
        for variable in items(&container["env"]) {
            let name = text(&variable["name"]);
            let is_looked_up = name.starts_with("ETCD_") && !variable["valueFrom"].is_null();
            let reference = format!("$({name})");
            if is_looked_up || texts.iter().any(|text| text.contains(&reference)) {
                bail!("the kubelet fills in {name}: write its value in its place");
            }
        }
        Ok(())
    }

    pub(super) fn container(&self) -> &Value {
        &self.pod["spec"]["containers"][0]
    }

    fn container_mut(&mut self) -> &mut Value {
        &mut self.pod["spec"]["containers"][0]
    }

    pub(super) fn image(&self) -> &str {
        text(&self.container()["image"])
    }

    pub(super) fn set_image(&mut self, image: &str) {
        self.container_mut()["image"] = json!(image);
    }

    /// With the UID of the running pod, the kubelet only restarts its container. For a new pod it
    /// would first call the API server, which hangs for half a minute without its store.
    pub(super) fn set_uid(&mut self, uid: &str) {
        self.pod["metadata"]["uid"] = json!(uid);
    }

    pub(super) fn program(&self) -> &str {
        text(&self.container()["command"][0])
    }

    /// The words behind the program's name.
    pub(super) fn arguments(&self) -> Vec<String> {
        let container = self.container();
        let words = items(&container["command"]).iter().skip(1);
        let words = words.chain(items(&container["args"]));
        words.map(|word| text(word).to_owned()).collect()
    }

    fn set_arguments(&mut self, arguments: Vec<String>) {
        let mut words = vec![self.program().to_owned()];
        words.extend(arguments);
        self.container_mut()["command"] = json!(words);
    }

    /// The flags in each form that Go takes: with one dash or two, and with `=` or a second word.
    pub(super) fn flags(&self) -> Vec<Flag> {
        let is_value = |word: &str| !word.starts_with('-') || word.parse::<i64>().is_ok();
        let mut words = self.arguments().into_iter().enumerate().peekable();
        let mut flags = Vec::new();
        while let Some((place, word)) = words.next() {
            let word = word.trim_start_matches('-');
            let (name, value, word_count) = match word.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned()), 1),
                None => match words.next_if(|(_, next)| is_value(next)) {
                    Some((_, value)) => (word, Some(value), 2),
                    None => (word, None, 1),
                },
            };
            flags.push(Flag {
                name: name.to_owned(),
                value,
                places: place..place + word_count,
            });
        }
        flags
    }

    /// The variables whose values are in the manifest.
    pub(super) fn variables(&self) -> Vec<Variable> {
        let all = items(&self.container()["env"]).iter();
        let plain = all.filter(|variable| variable["valueFrom"].is_null());
        let read = |variable: &Value| Variable {
            name: text(&variable["name"]).to_owned(),
            value: text(&variable["value"]).to_owned(),
        };
        plain.map(read).collect()
    }

    /// The value of the flag `name`, or else of its `ETCD_` variable. The last of several counts,
    /// and an empty value counts as none.
    pub(super) fn setting(&self, name: &str) -> Option<String> {
        let flag = self.flags().into_iter().rfind(|flag| flag.name == name);
        let value = if let Some(flag) = flag {
            flag.value.unwrap_or_else(|| "true".to_owned())
        } else {
            let mut variables = self.variables().into_iter();
            let variable = variables.rfind(|variable| variable.name == env_name(name));
            variable?.value
        };
        (!value.is_empty()).then_some(value)
    }

    pub(super) fn required(&self, name: &str) -> Result<String> {
        self.setting(name)
            .with_context(|| format!("etcd's manifest has no --{name}"))
    }

    /// Removes the flag and its variable, which must not both be given. Then adds the flag again if
    /// there is a value.
    pub(super) fn set(&mut self, name: &str, value: Option<&str>) {
        let mut arguments = self.arguments();
        for flag in self.flags().into_iter().rev() {
            if flag.name == name {
                arguments.drain(flag.places);
            }
        }
        arguments.extend(value.map(|value| format!("--{name}={value}")));
        self.set_arguments(arguments);

        let variables = self.container_mut().get_mut("env");
        if let Some(variables) = variables.and_then(Value::as_array_mut) {
            variables.retain(|variable| variable["name"] != env_name(name));
        }
    }

    pub(super) fn mounts(&self) -> Vec<Mount> {
        let volumes = items(&self.pod["spec"]["volumes"]);
        let read = |mount: &Value| {
            let volume = volumes
                .iter()
                .find(|volume| volume["name"] == mount["name"]);
            let host = volume.and_then(|volume| volume["hostPath"]["path"].as_str());
            Mount {
                inside: text(&mount["mountPath"]).into(),
                host: host.map(|host| joined(Path::new(host), text(&mount["subPath"]).as_ref())),
            }
        };
        let mounts = items(&self.container()["volumeMounts"]);
        mounts.iter().map(read).collect()
    }

    /// The volume that holds this path of the container: the innermost one that leads to it.
    pub(super) fn mount_of(&self, path: &Path) -> Option<Mount> {
        let mounts = self.mounts().into_iter();
        let leading = mounts.filter(|mount| path.starts_with(&mount.inside));
        leading.max_by_key(|mount| mount.inside.components().count())
    }

    /// Where this path of the container is on the machine, if it is there at all.
    pub(super) fn host_path(&self, path: &Path) -> Option<PathBuf> {
        let Mount { inside, host } = self.mount_of(path)?;
        Some(joined(&host?, path.strip_prefix(inside).ok()?))
    }

    /// The file that a setting names, by its path on this machine.
    pub(super) fn host_file(&self, name: &str) -> Option<PathBuf> {
        let path = PathBuf::from(self.setting(name)?);
        Some(self.host_path(&path).unwrap_or(path))
    }

    /// A field of the container's security context, or else of the pod's.
    pub(super) fn security(&self, field: &str) -> &Value {
        match &self.container()["securityContext"][field] {
            Value::Null => &self.pod["spec"]["securityContext"][field],
            own => own,
        }
    }

    /// The user that the manifest names. Without one, the container runs as its image's.
    pub(super) fn user(&self) -> Option<User> {
        let id = |value: &Value| u32::try_from(value.as_u64()?).ok();
        let groups = items(self.security("supplementalGroups")).iter();
        let groups = groups.chain([self.security("fsGroup")]);
        Some(User {
            uid: id(self.security("runAsUser"))?,
            // The runtime gives root's group to a user who has no account in the image.
            gid: id(self.security("runAsGroup")).unwrap_or(0),
            groups: groups.filter_map(id).collect(),
        })
    }

    /// Whether root, in the container, lacks the capability to open the files of other users.
    pub(super) fn confines_root(&self) -> bool {
        let capabilities = self.security("capabilities");
        let lists_it = |list: &str| {
            let mut names = items(&capabilities[list]).iter().map(text);
            names.any(|name| ["ALL", "DAC_OVERRIDE"].contains(&name.to_uppercase().as_str()))
        };
        lists_it("drop") && !lists_it("add")
    }
}

/// The items of a list. A field that is absent has none.
fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Unlike `Path::join`, this adds no slash for an empty `rest`, so `base` may be a file.
pub(super) fn joined(base: &Path, rest: &Path) -> PathBuf {
    base.components().chain(rest.components()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(spec: &str) -> Manifest {
        let spec: Value = yaml_serde::from_str(spec).unwrap();
        let pod = json!({"spec": spec});
        Manifest { pod }
    }

    #[test]
    fn a_setting_is_found_and_replaced_in_each_form() {
        for container in [
            "{command: [etcd, --wal-dir=/a, --pre-vote, --wal-dir=/log]}",
            "{command: [etcd, --pre-vote, -wal-dir, /log]}",
            "{command: [etcd, --pre-vote], env: [{name: ETCD_WAL_DIR, value: /log}]}",
        ] {
            let mut manifest = pod(&format!("containers: [{container}]"));
            assert_eq!(manifest.setting("wal-dir").unwrap(), "/log");

            manifest.set("wal-dir", Some("/new"));
            assert_eq!(manifest.arguments(), ["--pre-vote", "--wal-dir=/new"]);
            assert!(manifest.variables().is_empty());
        }
    }

    #[test]
    fn a_setting_that_only_the_kubelet_knows_is_refused() {
        let check = |flag: &str, name: &str| {
            let variable = format!("{{name: {name}, valueFrom: {{fieldRef: {{}}}}}}");
            let container = format!("{{command: [etcd, '{flag}'], env: [{variable}]}}");
            pod(&format!("containers: [{container}]")).require_plain_settings()
        };
        check("--name=a", "GOMAXPROCS").unwrap();
        check("--name=a", "ETCD_WAL_DIR").unwrap_err();
        check("--name=$(NODE)", "NODE").unwrap_err();
    }

    #[test]
    fn a_path_leads_through_its_innermost_volume() {
        let manifest = pod("
            containers:
            - volumeMounts:
              - {name: data, mountPath: /var/lib/etcd/}
              - {name: data, mountPath: /var/lib/etcd/key, subPath: secret/key}
              - {name: scratch, mountPath: /var/lib/etcd/tmp}
            volumes:
            - {name: data, hostPath: {path: /restored}}
            - {name: scratch, emptyDir: {}}");
        let host = |path: &str| Some(manifest.host_path(path.as_ref())?.display().to_string());
        assert_eq!(host("/var/lib/etcd").unwrap(), "/restored");
        assert_eq!(host("/var/lib/etcd/a").unwrap(), "/restored/a");
        assert_eq!(host("/var/lib/etcd/key").unwrap(), "/restored/secret/key");
        assert_eq!(host("/var/lib/etcd/tmp/a"), None);
        assert_eq!(host("/var/lib/etcd-other"), None);
    }
}
