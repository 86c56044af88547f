//! Builds a control plane of two machines with kubeadm, whose etcd image is Ballast's.
//!
//! Real kubelets run the static pods as kubeadm writes them. Preflight checks and add-ons are
//! skipped, because they need systemd and a registry.

use anyhow::Result;
use ballast_e2e::images;
use ballast_e2e::kubernetes::cluster::Guard;
use ballast_e2e::kubernetes::kubeadm::Machine;
use ballast_e2e::wait::{TIMEOUT, wait_for_blocking};
use ballast_packaging::etcd_image::{self, REGISTRY};
use serde_json::{Value, json};

const API_VERSION: &str = "kubeadm.k8s.io/v1beta4";
const TOKEN: &str = "abcdef.0123456789abcdef";
const CERTIFICATE_KEY: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const ETCDCTL: &str = "etcdctl --cacert=/etc/kubernetes/pki/etcd/ca.crt \
    --cert=/etc/kubernetes/pki/etcd/peer.crt --key=/etc/kubernetes/pki/etcd/peer.key";

fn init(machine: &Machine) -> Result<String> {
    let init = json!({
        "apiVersion": API_VERSION,
        "kind": "InitConfiguration",
        "bootstrapTokens": [{ "token": TOKEN }],
        "certificateKey": CERTIFICATE_KEY,
        "localAPIEndpoint": { "advertiseAddress": machine.address },
        "skipPhases": ["preflight", "addon"],
    });
    let cluster = json!({
        "apiVersion": API_VERSION,
        "kind": "ClusterConfiguration",
        "etcd": { "local": { "imageRepository": REGISTRY, "imageTag": etcd_image::tag() } },
        "kubernetesVersion": machine.version,
        "imageRepository": REGISTRY,
        "controlPlaneEndpoint": format!("{}:6443", machine.address),
        // The default would be created in /usr, which the machine shares with the host.
        "controllerManager": {
            "extraArgs": [{ "name": "flex-volume-plugin-dir", "value": "/var/lib/flex" }],
        },
    });
    let config = machine.config(&[init, cluster, machine.kubelet.clone()])?;
    machine.kubeadm(&["init", "--upload-certs", &config])
}

fn join(machine: &Machine, first: &Machine) -> Result<String> {
    let join = json!({
        "apiVersion": API_VERSION,
        "kind": "JoinConfiguration",
        "discovery": { "bootstrapToken": {
            "apiServerEndpoint": format!("{}:6443", first.address),
            "token": TOKEN,
            "unsafeSkipCAVerification": true,
        }},
        "controlPlane": {
            "certificateKey": CERTIFICATE_KEY,
            "localAPIEndpoint": { "advertiseAddress": machine.address },
        },
        "skipPhases": ["preflight"],
    });
    machine.kubeadm(&["join", &machine.config(&[join])?])
}

fn kubectl(machine: &Machine, arguments: &str) -> Result<String> {
    machine.kubectl(&arguments.split(' ').collect::<Vec<_>>())
}

/// Runs a command in the machine's etcd pod.
fn exec(machine: &Machine, command: &str) -> Result<String> {
    kubectl(
        machine,
        &format!(
            "exec -n kube-system etcd-{} -- {command}",
            machine.node.name
        ),
    )
}

/// Waits until the etcd pod passes kubeadm's probes, and returns its container's status.
fn ready_member(machine: &Machine) -> Result<Value> {
    let get = format!("get pod -n kube-system etcd-{} -ojson", machine.node.name);
    wait_for_blocking("the etcd pod is ready", TIMEOUT, || {
        let pod: Value = serde_json::from_str(&kubectl(machine, &get)?)?;
        let status = &pod["status"]["containerStatuses"][0];
        Ok((status["ready"] == true).then(|| status.clone()))
    })
}

fn members(machine: &Machine) -> Result<Vec<String>> {
    let list = exec(machine, &format!("{ETCDCTL} member list"))?;
    Ok(list.lines().map(str::to_owned).collect())
}

#[test]
fn kubeadm_creates_a_control_plane_and_joins_and_removes_a_second_member() -> Result<()> {
    let guard = Guard(format!("kubeadm-{}", std::process::id()));
    let (first, second) = (Machine::start(&guard.0, 1)?, Machine::start(&guard.0, 2)?);
    for machine in [&first, &second] {
        machine.node.import(&images::etcd()?)?;
    }
    init(&first)?;
    kubectl(&first, "create configmap before-join")?;
    join(&second, &first)?;

    for machine in [&first, &second] {
        assert_eq!(ready_member(machine)?["restartCount"], 0);
        assert!(exec(machine, "etcd --version")?.contains("Ballast"));
    }
    let joined = members(&second)?;
    let votes = |line: &String| line.contains(", started,") && line.ends_with("false");
    assert!(joined.len() == 2 && joined.iter().all(votes), "{joined:?}");
    // Each API server uses only the member on its own machine.
    kubectl(&second, "get configmap before-join")?;
    kubectl(&second, "create configmap after-join")?;

    exec(&second, &format!("{ETCDCTL} snapshot save /tmp/backup.db"))?;
    exec(
        &second,
        "etcdutl --data-dir /tmp/restored snapshot restore /tmp/backup.db",
    )?;
    exec(&second, "ballast check /tmp/restored")?;

    second.kubeadm(&["reset", "phase", "remove-etcd-member"])?;
    assert_eq!(members(&first)?.len(), 1);
    kubectl(&first, "delete configmap after-join")?;
    Ok(())
}
