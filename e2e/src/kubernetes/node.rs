//! Configures and starts a Kubernetes node: containerd, the kubelet and kube-proxy.
//!
//! The settings suit a machine that has no image registry, no cgroup v2, and no permission to lower
//! a process's OOM score.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use serde_json::json;

use super::cgroups;
use super::network::{DNS_ADDRESS, DOMAIN, POD_NETWORK, POD_SUBNET};
use super::node_init::{NodeProgram, NodeSpec};
use super::pki::Pki;
use crate::images::PAUSE;
use crate::netns::NetworkNamespace;
use crate::process::{Process, Program};
use crate::wait::wait_for_blocking;
use crate::{command, paths, tools};

const CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";

/// A running node.
pub struct Node {
    pub name: String,
    folder: PathBuf,
    init: Process,
}

/// What a node needs from its cluster.
pub struct NodeOptions<'a> {
    pub name: &'a str,
    pub state: &'a Path,
    pub namespace: &'a NetworkNamespace,
    pub address: Ipv4Addr,
    pub cgroup: &'a str,
    pub pki: &'a Pki,
    /// The API server's URL inside the network namespace.
    pub server: &'a str,
}

impl Node {
    /// Starts the node and returns when containerd answers; the kubelet registers on its own.
    pub fn start(options: &NodeOptions<'_>) -> Result<Self> {
        let folder = options.state.join("node");
        let logs = options.state.join("log");
        fs::create_dir_all(&folder)?;
        fs::create_dir_all(&logs)?;
        cgroups::create(options.cgroup)?;
        let programs = options.configure(&folder, &logs)?;
        let spec = NodeSpec {
            host_name: options.name.to_owned(),
            folder: folder.clone(),
            cgroup: format!("{}/system", options.cgroup),
            programs,
        };
        let spec_path = folder.join("init.json");
        fs::write(&spec_path, serde_json::to_vec_pretty(&spec)?)?;
        let init = Program::new("node-init", "/usr/bin/unshare".into())
            .arguments([
                "--mount",
                "--pid",
                "--uts",
                "--ipc",
                "--fork",
                "--kill-child=KILL",
                "--",
            ])
            .argument(paths::harness_binary()?.to_string_lossy())
            .argument("node-init")
            .argument(spec_path.to_string_lossy())
            .inside(options.namespace)
            .start(options.state)?;
        let node = Self {
            name: options.name.to_owned(),
            folder,
            init,
        };
        wait_for_blocking("containerd answers", Duration::from_mins(1), || {
            node.init.check()?;
            node.ctr(&["version"]).map(|_| Some(()))
        })?;
        Ok(node)
    }

    /// A node that an earlier run started.
    pub fn attach(name: &str, state: &Path, init: Process) -> Self {
        Self {
            name: name.to_owned(),
            folder: state.join("node"),
            init,
        }
    }

    /// Imports an image archive, unless it is unchanged since its last import.
    pub fn import(&self, archive: &Path) -> Result<()> {
        let name = archive
            .file_name()
            .context("the archive's path has no file name")?;
        let written = fs::metadata(archive)?
            .modified()?
            .duration_since(UNIX_EPOCH)?;
        let stamp = format!("{}", written.as_nanos());
        let marks = self.folder.join("imported");
        let mark = marks.join(name);
        if fs::read_to_string(&mark).is_ok_and(|imported| imported == stamp) {
            return Ok(());
        }
        let path = archive
            .to_str()
            .context("the archive's path is not UTF-8")?;
        self.ctr(&["images", "import", path])?;
        fs::create_dir_all(&marks)?;
        Ok(fs::write(mark, stamp)?)
    }

    /// Runs `ctr` in the containerd namespace that holds the kubelet's containers.
    pub fn ctr(&self, arguments: &[&str]) -> Result<String> {
        let mut all = vec!["ctr", "--namespace=k8s.io"];
        all.extend(arguments);
        self.run(&all)
    }

    /// Runs a program in the node's namespaces and returns what it prints.
    pub fn run(&self, command: &[&str]) -> Result<String> {
        let pid = self.inner_pid()?;
        command::stdout(
            Command::new("nsenter")
                .args([
                    &format!("--target={pid}"),
                    "--mount",
                    "--net",
                    "--uts",
                    "--ipc",
                    "--",
                ])
                .args(command),
        )
    }

    /// The host's PID for the node's PID 1, which is the only child of `unshare`.
    fn inner_pid(&self) -> Result<u32> {
        let id = self.init.id();
        let path = format!("/proc/{id}/task/{id}/children");
        let children = fs::read_to_string(&path).with_context(|| path.clone())?;
        let first = children.split_whitespace().next();
        first
            .context("the node has no process 1")?
            .parse()
            .context(path)
    }
}

impl NodeOptions<'_> {
    /// Writes the configuration of the node's programs.
    fn configure(&self, folder: &Path, logs: &Path) -> Result<Vec<NodeProgram>> {
        let socket = PathBuf::from(CONTAINERD_SOCKET);
        let program = |name: &str, path: PathBuf, arguments: Vec<String>, needs| NodeProgram {
            name: name.to_owned(),
            path,
            arguments,
            needs,
            log: logs.join(format!("{name}.log")),
        };
        let containerd = Self::containerd(folder)?;
        let kubelet = self.kubelet(folder)?;
        let proxy = self.proxy(folder)?;
        let flag = |name: &str, value: &Path| format!("--{name}={}", value.display());
        Ok(vec![
            program(
                "containerd",
                "/usr/bin/containerd".into(),
                vec![flag("config", &containerd)],
                None,
            ),
            program(
                "kubelet",
                tools::path("kubelet")?,
                vec![
                    flag("config", &kubelet),
                    flag("kubeconfig", &folder.join("kubelet.kubeconfig")),
                    format!("--hostname-override={}", self.name),
                    format!("--node-ip={}", self.address),
                ],
                Some(socket.clone()),
            ),
            program(
                "kube-proxy",
                tools::path("kube-proxy")?,
                vec![flag("config", &proxy)],
                Some(socket),
            ),
        ])
    }

    fn containerd(folder: &Path) -> Result<PathBuf> {
        let cni = folder.join("cni.d");
        fs::create_dir_all(&cni)?;
        let network = json!({
            "cniVersion": "1.0.0",
            "name": "pods",
            "plugins": [
                {
                    "type": "bridge",
                    "bridge": "cni0",
                    "isGateway": true,
                    "ipMasq": false,
                    "hairpinMode": true,
                    "ipam": {
                        "type": "host-local",
                        "ranges": [[{ "subnet": POD_SUBNET }]],
                        "routes": [{ "dst": "0.0.0.0/0" }],
                    },
                },
                { "type": "portmap", "capabilities": { "portMappings": true } },
            ],
        });
        fs::write(cni.join("10-pods.conflist"), network.to_string())?;
        // Without restrict_oom_score_adj, runc fails where it may not lower the score.
        // netns_mounts_under_state_dir keeps the pods' namespaces in the node's own /run.
        let config = format!(
            r#"version = 2
root = "/var/lib/containerd"
state = "/run/containerd"
disabled_plugins = ["io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.zfs", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.devmapper"]
[grpc]
  address = "{CONTAINERD_SOCKET}"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{PAUSE}"
  restrict_oom_score_adj = true
  netns_mounts_under_state_dir = true
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
    runtime_type = "io.containerd.runc.v2"
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
      SystemdCgroup = false
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "{}"
"#,
            cni.display()
        );
        let path = folder.join("containerd.toml");
        fs::write(&path, config)?;
        Ok(path)
    }

    fn kubelet(&self, folder: &Path) -> Result<PathBuf> {
        let user = format!("system:node:{}", self.name);
        self.pki.client("kubelet", &user, &["system:nodes"])?;
        let config = self.pki.kubeconfig("kubelet", self.server)?;
        fs::write(folder.join("kubelet.kubeconfig"), config)?;
        let config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {
                "anonymous": { "enabled": false },
                "webhook": { "enabled": true },
                "x509": { "clientCAFile": self.pki.file("ca.crt") },
            },
            "authorization": { "mode": "Webhook" },
            "containerRuntimeEndpoint": format!("unix://{CONTAINERD_SOCKET}"),
            "cgroupDriver": "cgroupfs",
            "cgroupRoot": format!("{}/pods", self.cgroup),
            "failCgroupV1": false,
            "failSwapOn": false,
            "localStorageCapacityIsolation": true,
            "oomScoreAdj": 0,
            "resolvConf": "",
            "clusterDNS": [DNS_ADDRESS],
            "clusterDomain": DOMAIN,
            "volumePluginDir": folder.join("volume-plugins"),
            // Builds share this disk, and filling it must not evict pods.
            "evictionHard": { "memory.available": "100Mi", "nodefs.available": "1%", "imagefs.available": "1%" },
            "imageGCHighThresholdPercent": 100,
            "imageGCLowThresholdPercent": 99,
            "nodeStatusUpdateFrequency": "5s",
            "syncFrequency": "10s",
            "shutdownGracePeriod": "0s",
        });
        let path = folder.join("kubelet.json");
        fs::write(&path, config.to_string())?;
        Ok(path)
    }

    fn proxy(&self, folder: &Path) -> Result<PathBuf> {
        self.pki.client("kube-proxy", "system:kube-proxy", &[])?;
        let client = folder.join("kube-proxy.kubeconfig");
        fs::write(&client, self.pki.kubeconfig("kube-proxy", self.server)?)?;
        let config = json!({
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "mode": "nftables",
            "clientConnection": { "kubeconfig": client },
            "hostnameOverride": self.name,
            "clusterCIDR": POD_NETWORK,
            "oomScoreAdj": 0,
            // kube-proxy is not permitted to raise the host's conntrack limits.
            "conntrack": { "maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s" },
        });
        let path = folder.join("kube-proxy.json");
        fs::write(&path, config.to_string())?;
        Ok(path)
    }
}
