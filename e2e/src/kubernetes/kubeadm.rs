//! Starts a machine for kubeadm: containerd, and a kubelet that waits for its configuration.
//!
//! The machine is a [`Node`] with a private `/etc`, so `cluster::Guard` removes it.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use ballast_packaging::etcd_image::REGISTRY;
use ballast_packaging::image::Image;
use serde_json::Value;

use super::network;
use super::node::{Node, NodeId, NodeOptions};
use super::node_init::NodeProgram;
use crate::host::netns::NetworkNamespace;
use crate::host::pki::Pki;
use crate::host::{command, paths, tools};
use crate::images;
use crate::progress::Progress;

const KUBELET_CONFIG: &str = "/var/lib/kubelet/config.yaml";

/// Shell functions that make up for the machine's lack of systemd. kubeadm must not find the host's
/// systemctl. The node's init process starts its kubelet again when that exits.
const WITHOUT_SYSTEMD: &str = r#"
kubeadm() { env PATH="$KUBEADM_PATH" kubeadm "$@"; }
systemctl() {
    [ "$*" = "restart kubelet" ]
    kubelet=$(pgrep --parent 1 --exact kubelet)
    kill "$kubelet"
    tail --pid="$kubelet" -f /dev/null
}
"#;

/// A machine on which kubeadm can run.
pub struct Machine {
    pub node: Node,
    pub address: Ipv4Addr,
    pub namespace: NetworkNamespace,
    /// The release of kubeadm and of the control plane's images, such as `v1.34.3`.
    pub version: String,
    /// The KubeletConfiguration with which a kubelet works in the harness.
    pub kubelet: Value,
    programs: PathBuf,
    folder: PathBuf,
}

impl Machine {
    /// Machines are numbered from 1, and must be started in that order.
    pub fn start(cluster: &str, number: u8) -> Result<Self> {
        let programs = tools::prebuilt::kubeadm(&Progress::new())?;
        let state = paths::state(cluster)?;
        let folder = state.join(format!("kubeadm-{number}"));
        let address = network::address(number);
        let namespace = network::create(cluster, number)?;
        // kubeadm writes its own certificates and kubeconfigs, so the node's stay unused.
        let pki = Pki::create(&folder.join("pki"))?;
        pki.client("admin", "admin", &[])?;
        let options = NodeOptions {
            id: NodeId {
                cluster: cluster.to_owned(),
                number,
            },
            state: &state,
            pki: &pki,
            server: "",
            taints: &[],
        };
        let mut kubelet = Value::Null;
        let node = Node::start_with(&options, |running| {
            running.retain(|program| ["containerd", "kubelet"].contains(&&*program.name));
            kubelet = hand_over_to_kubeadm(&mut running[1], &programs, address)?;
            Ok(())
        })?;

        let (upper, work) = (folder.join("etc"), folder.join("etc-work"));
        fs::create_dir(&upper)?;
        fs::create_dir(&work)?;
        let layers = format!(
            "lowerdir=/etc,upperdir={},workdir={}",
            upper.display(),
            work.display()
        );
        node.run(&["mount", "-t", "overlay", "overlay", "-o", &layers, "/etc"])?;
        // Hides the files of a Kubernetes that the host may have.
        node.run(&[
            "mount",
            "--mkdir",
            "-t",
            "tmpfs",
            "tmpfs",
            "/etc/kubernetes",
        ])?;

        let mut kubeadm = Command::new(programs.join("kubeadm"));
        let version = command::stdout(kubeadm.args(["version", "-oshort"]))?
            .trim()
            .to_owned();
        for name in [
            "kube-apiserver",
            "kube-controller-manager",
            "kube-scheduler",
        ] {
            let reference = format!("{REGISTRY}/{name}:{version}");
            let image = Image::of_program(&reference, &programs.join(name), &[])?;
            node.import(&images::cached(&image.user("0:0"))?)?;
        }
        node.import(&images::pause()?)?;
        Ok(Self {
            node,
            address,
            namespace,
            version,
            kubelet,
            programs,
            folder,
        })
    }

    /// Cuts the machine's power and destroys its disks. A new machine can then take its number.
    pub fn destroy(self) -> Result<()> {
        self.node.destroy()?;
        Ok(fs::remove_dir_all(&self.folder)?)
    }

    /// The file that [`Self::config`] writes.
    pub fn config_file(&self) -> PathBuf {
        self.folder.join("kubeadm.yaml")
    }

    /// Writes a configuration file, and returns the flag that names it.
    pub fn config(&self, documents: &[Value]) -> Result<String> {
        let file = self.config_file();
        let documents = documents.iter().map(yaml_serde::to_string);
        fs::write(
            &file,
            documents.collect::<Result<Vec<_>, _>>()?.join("---\n"),
        )?;
        Ok(format!("--config={}", file.display()))
    }

    pub fn kubeadm(&self, arguments: &[&str]) -> Result<String> {
        // Without systemctl on its PATH, kubeadm leaves starting the kubelet to the node.
        // An upgrade needs cp.
        self.node
            .run(&["install", "-D", "/usr/bin/cp", "/etc/bin/cp"])?;
        let path = format!("PATH={}:/etc/bin", self.programs.display());
        self.node
            .run(&[&["env", "-i", &path, "kubeadm"], arguments].concat())
    }

    /// Runs an administrator's commands, which may use kubeadm, kubectl and age. They end at the
    /// first failure, or after ten minutes.
    pub fn shell(&self, script: &str, variables: &[(&str, String)]) -> Result<String> {
        let age = tools::prebuilt::age()?;
        let kubectl = tools::path("kubectl")?.with_file_name("");
        let mut environment = vec![
            format!(
                "PATH={}:{}:/usr/sbin:/usr/bin",
                kubectl.display(),
                age.display()
            ),
            format!("KUBEADM_PATH={}", self.programs.display()),
            "KUBECONFIG=/etc/kubernetes/admin.conf".to_owned(),
            // kubectl's cache must not land in a folder that the machine shares with the host.
            "HOME=/tmp".to_owned(),
        ];
        environment.extend(
            variables
                .iter()
                .map(|(name, value)| format!("{name}={value}")),
        );

        let script = format!("{WITHOUT_SYSTEMD}{script}");
        let mut command = vec!["env", "-i"];
        command.extend(environment.iter().map(String::as_str));
        command.extend(["timeout", "--verbose", "10m", "sh", "-eu", "-c", &script]);
        self.node.run(&command)
    }

    /// Runs kubectl against this machine's own API server.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let kubectl = tools::path("kubectl")?.display().to_string();
        let server = format!("--server=https://{}:6443", self.address);
        let command = [&kubectl, &server, "--kubeconfig=/etc/kubernetes/admin.conf"];
        self.node.run(&[&command, arguments].concat())
    }
}

/// Gives the kubelet the flags of kubeadm's systemd unit, and returns its previous configuration.
fn hand_over_to_kubeadm(
    kubelet: &mut NodeProgram,
    programs: &Path,
    address: Ipv4Addr,
) -> Result<Value> {
    let file = kubelet
        .arguments
        .iter()
        .find_map(|flag| flag.strip_prefix("--config="));
    let mut config: Value = serde_json::from_slice(&fs::read(file.context("no --config")?)?)?;
    config["authentication"].take();
    // All machines get the same configuration, so what differs must be a flag.
    let cgroup = config["cgroupRoot"].take();
    kubelet.arguments = vec![
        format!("--config={KUBELET_CONFIG}"),
        "--bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf".to_owned(),
        "--kubeconfig=/etc/kubernetes/kubelet.conf".to_owned(),
        format!(
            "--cgroup-root={}",
            cgroup.as_str().context("no cgroupRoot")?
        ),
        format!("--node-ip={address}"),
    ];
    kubelet.path = programs.join("kubelet");
    kubelet.needs = Some(KUBELET_CONFIG.into());
    Ok(config)
}
