//! Starts a Kubernetes node: containerd, the kubelet, kube-proxy and a provisioner.
//!
//! The settings suit a machine that reaches no public registry, and has no cgroup v2 and no
//! permission to lower a process's OOM score.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::network::{self, DOMAIN, family};
use super::node_init::{NodeProgram, NodeSpec};
use super::registry;
use super::{cgroups, movable};
use crate::host::pki::Pki;
use crate::host::process::{self, Process, Program};
use crate::host::tools::releases;
use crate::host::{command, packages, paths, tools};
use crate::images::PAUSE;
use crate::wait::wait_for_blocking;

const CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";
/// The kubelets evict pods when less than this share of the disk is free. Builds use the same disk,
/// so it is far below Kubernetes' default.
const DISK_FREE_PERCENT_MIN: u64 = 1;

/// Fails unless the nodes in `state` can write `bytes` more before their kubelets evict pods.
pub fn ensure_room(state: &Path, bytes: u64) -> Result<()> {
    let disk = rustix::fs::statvfs(state)?;
    let free = disk.f_bavail * disk.f_frsize;
    let needed = bytes + disk.f_blocks * disk.f_frsize * DISK_FREE_PERCENT_MIN / 100;
    ensure!(
        free >= needed,
        "the disk of {} has {} MiB free, but needs {} MiB, or the kubelets will evict the pods: \
         make room, or set BALLAST_STATE to a folder on another disk",
        state.display(),
        free >> 20,
        needed >> 20
    );
    Ok(())
}

/// A running node.
pub struct Node {
    pub name: String,
    id: NodeId,
    folder: PathBuf,
    init: Process,
}

/// Derives the names of everything that belongs to one node.
#[derive(Clone)]
pub(super) struct NodeId {
    pub cluster: String,
    pub number: u8,
}

impl NodeId {
    /// Appends the node's number to `name`, except for the first node.
    fn numbered(&self, name: &str) -> String {
        match self.number {
            1 => name.to_owned(),
            number => format!("{name}-{number}"),
        }
    }

    fn name(&self) -> String {
        self.numbered(&format!("{}-node", self.cluster))
    }

    fn cgroup(&self) -> String {
        format!("/{}", network::namespace(&self.cluster, self.number).name())
    }

    /// Removes the cgroups and the network namespace, once the node's processes are killed.
    pub(super) fn clean_up(&self) -> Result<()> {
        cgroups::remove(&self.cgroup())?;
        network::namespace(&self.cluster, self.number).delete()
    }
}

/// What a node needs from its cluster.
pub(super) struct NodeOptions<'a> {
    pub id: NodeId,
    pub state: &'a Path,
    pub pki: &'a Pki,
    /// The API server's URL inside the cluster's network.
    pub server: &'a str,
    pub taints: &'a [Value],
}

impl Node {
    /// Starts the node and returns when containerd answers; the kubelet registers on its own.
    pub(super) fn start(options: &NodeOptions<'_>) -> Result<Self> {
        Self::start_with(options, |_| Ok(()))
    }

    /// Like [`Self::start`], after `adjust` has changed the programs that the node runs.
    pub(super) fn start_with(
        options: &NodeOptions<'_>,
        adjust: impl FnOnce(&mut Vec<NodeProgram>) -> Result<()>,
    ) -> Result<Self> {
        let id = &options.id;
        let folder = options.state.join(id.numbered("node"));
        let logs = options.state.join("log");
        fs::create_dir_all(&folder)?;
        fs::create_dir_all(&logs)?;
        cgroups::create(&id.cgroup())?;
        let mut programs = options.configure(&folder, &logs)?;
        adjust(&mut programs)?;
        let spec = NodeSpec {
            host_name: id.name(),
            folder: folder.clone(),
            cgroup: format!("{}/system", id.cgroup()),
            programs,
        };
        let spec_path = folder.join("init.json");
        fs::write(&spec_path, serde_json::to_vec_pretty(&spec)?)?;
        let init = Program::new(&id.numbered("node-init"), packages::program("unshare")?)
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
            .inside(&network::namespace(&id.cluster, id.number))
            .start(options.state)?;
        let node = Self {
            name: id.name(),
            id: id.clone(),
            folder,
            init,
        };
        wait_for_blocking("containerd answers", Duration::from_mins(1), || {
            node.init.check()?;
            node.ctr(&["version"]).map(|_| Some(()))
        })?;
        Ok(node)
    }

    /// The node, if it has been started.
    pub(super) fn find(id: NodeId, state: &Path) -> Result<Option<Self>> {
        let mut processes = process::recorded(state)?.into_iter();
        let init = processes.find(|process| process.name() == id.numbered("node-init"));
        Ok(init.map(|init| Self {
            name: id.name(),
            folder: state.join(id.numbered("node")),
            id,
            init,
        }))
    }

    /// Cuts the node's power and destroys its disks. Its Node object stays.
    pub fn destroy(self) -> Result<()> {
        ensure!(
            self.id.number != 1,
            "the first node shares the control plane's network"
        );
        network::disconnect(&self.id.cluster, self.id.number)?;
        self.init.kill()?;
        self.id.clean_up()?;
        Ok(fs::remove_dir_all(&self.folder)?)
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

    /// The path at which the host reaches the node's containerd. It is below `/proc`.
    pub fn containerd_socket(&self) -> Result<PathBuf> {
        Ok(format!("/proc/{}/root{CONTAINERD_SOCKET}", self.inner_pid()?).into())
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
                    "--pid",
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
            log: logs.join(format!("{}.log", self.id.numbered(name))),
        };
        let containerd = self.containerd(folder)?;
        let kubelet = self.kubelet(folder)?;
        let proxy = self.proxy(folder)?;
        let admin = folder.join("admin.kubeconfig");
        fs::write(&admin, self.pki.kubeconfig("admin", self.server)?)?;
        let flag = |name: &str, value: &Path| format!("--{name}={}", value.display());
        Ok(vec![
            program(
                "containerd",
                packages::program("containerd")?,
                vec![flag("config", &containerd)],
                None,
            ),
            program(
                "kubelet",
                tools::path("kubelet")?,
                vec![
                    flag("config", &kubelet),
                    flag("kubeconfig", &folder.join("kubelet.kubeconfig")),
                    format!("--hostname-override={}", self.id.name()),
                    format!(
                        "--node-ip={}",
                        network::for_pods(network::address(self.id.number))
                    ),
                ],
                Some(socket.clone()),
            ),
            program(
                "kube-proxy",
                tools::path("kube-proxy")?,
                vec![flag("config", &proxy)],
                Some(socket),
            ),
            program(
                "provisioner",
                paths::harness_binary()?,
                vec![
                    "provision".to_owned(),
                    flag("kubeconfig", &admin),
                    flag("folder", &folder.join("volumes")),
                    flag("movable-folder", &movable::disks(self.state)),
                    format!("--node={}", self.id.name()),
                ],
                None,
            ),
        ])
    }

    fn containerd(&self, folder: &Path) -> Result<PathBuf> {
        let plugins = packages::cni_plugins()?;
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
                        "ranges": [[{ "subnet": network::pod_subnet(self.id.number) }]],
                        "routes": [{ "dst": family().anywhere }],
                    },
                },
                { "type": "portmap", "capabilities": { "portMappings": true } },
            ],
        });
        fs::write(cni.join("10-pods.conflist"), network.to_string())?;
        let registries = folder.join("registries");
        registry::allow_plain_http(&registries)?;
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
    bin_dir = "{plugins}"
    conf_dir = "{}"
  [plugins."io.containerd.grpc.v1.cri".registry]
    config_path = "{}"
"#,
            cni.display(),
            registries.display()
        );
        let path = folder.join("containerd.toml");
        fs::write(&path, config)?;
        Ok(path)
    }

    fn kubelet(&self, folder: &Path) -> Result<PathBuf> {
        let user = format!("system:node:{}", self.id.name());
        let identity = self.id.numbered("kubelet");
        self.pki.client(&identity, &user, &["system:nodes"])?;
        let config = self.pki.kubeconfig(&identity, self.server)?;
        fs::write(folder.join("kubelet.kubeconfig"), config)?;

        let disk_min = format!("{DISK_FREE_PERCENT_MIN}%");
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
            "cgroupRoot": format!("{}/pods", self.id.cgroup()),
            "failCgroupV1": false,
            "registerWithTaints": self.taints,
            "failSwapOn": false,
            "localStorageCapacityIsolation": true,
            "oomScoreAdj": 0,
            "resolvConf": "",
            "clusterDNS": [family().dns],
            "clusterDomain": DOMAIN,
            "volumePluginDir": movable::install_driver(self.state)?,
            "evictionHard": { "memory.available": "100Mi", "nodefs.available": disk_min, "imagefs.available": disk_min },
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
        let identity = self.id.numbered("kube-proxy");
        self.pki.client(&identity, "system:kube-proxy", &[])?;
        let client = folder.join("kube-proxy.kubeconfig");
        fs::write(&client, self.pki.kubeconfig(&identity, self.server)?)?;

        // In the oldest release, nftables is experimental, and some kernels refuse its rules.
        let mode = match releases::chosen()? {
            Some(release) if release.name == releases::OLDEST => "iptables",
            _ => "nftables",
        };

        let config = json!({
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "mode": mode,
            "clientConnection": { "kubeconfig": client },
            "hostnameOverride": self.id.name(),
            "clusterCIDR": family().pods,
            "oomScoreAdj": 0,
            // kube-proxy is not permitted to raise the host's conntrack limits.
            "conntrack": { "maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s" },
        });
        let path = folder.join("kube-proxy.json");
        fs::write(&path, config.to_string())?;
        Ok(path)
    }
}
