//! Builds control planes with kubeadm, whose etcd image is Ballast's: one of two machines, and one
//! that loses its data and returns from its archive by the commands of docs/setups/kubeadm.md.
//!
//! Real kubelets run the static pods as kubeadm writes them. Preflight checks and add-ons are
//! skipped, because they need systemd and a registry.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::{paths, tools};
use ballast_e2e::kubernetes::cluster::Guard;
use ballast_e2e::kubernetes::kubeadm::Machine;
use ballast_e2e::progress::Progress;
use ballast_e2e::servers::buckets::BucketServer;
use ballast_e2e::wait::{self, TIMEOUT, wait_for_blocking};
use ballast_e2e::{images, markdown};
use ballast_packaging::etcd_image::{self, REGISTRY};
use serde_json::{Value, json};

const API_VERSION: &str = "kubeadm.k8s.io/v1beta4";
const TOKEN: &str = "abcdef.0123456789abcdef";
const CERTIFICATE_KEY: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const ETCDCTL: &str = "etcdctl --cacert=/etc/kubernetes/pki/etcd/ca.crt \
    --cert=/etc/kubernetes/pki/etcd/peer.crt --key=/etc/kubernetes/pki/etcd/peer.key";

// Each of these selects one block of the page's commands.
pub(crate) const START_ARCHIVER: &str = "pod.yaml >";
pub(crate) const RESTORE_ONE_MACHINE: &str = "/etc/kubernetes/ballast-archive/ballast restore";

pub(crate) fn init(machine: &Machine) -> Result<String> {
    init_with(machine, REGISTRY, &etcd_image::tag(), &json!({}))
}

/// Creates a control plane whose store runs the image `REPOSITORY/etcd:TAG`. `gates` are
/// kubeadm's feature gates.
pub(crate) fn init_with(
    machine: &Machine,
    repository: &str,
    tag: &str,
    gates: &Value,
) -> Result<String> {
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
        "etcd": { "local": { "imageRepository": repository, "imageTag": tag } },
        "featureGates": gates,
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

pub(crate) fn join(machine: &Machine, first: &Machine) -> Result<String> {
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

pub(crate) fn kubectl(machine: &Machine, arguments: &str) -> Result<String> {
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

pub(crate) fn members(machine: &Machine) -> Result<Vec<String>> {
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

/// Runs the one block of commands on the page that contains `part`. Its variables come from the
/// test instead.
pub(crate) fn run_from_page(
    machine: &Machine,
    part: &str,
    variables: &[(&str, String)],
) -> Result<String> {
    let page = fs::read_to_string(paths::repository().join("docs/setups/kubeadm.md"))?;
    let lines = markdown::commands(&page, part)?
        .lines()
        .filter(|line| !line.starts_with("export "));
    machine.shell(&lines.collect::<Vec<_>>().join("\n"), variables)
}

/// Sets up the first archiver by the page. Returns its state once it has proved a base.
pub(crate) fn start_archiving(machine: &Machine, variables: &[(&str, String)]) -> Result<Value> {
    run_from_page(machine, "age-keygen", variables)?;
    // A reader with another S3 than Amazon's writes this file too.
    let file = "/etc/kubernetes/ballast-archive/secrets/AWS_ENDPOINT_URL";
    machine.shell(&format!("printenv AWS_ENDPOINT_URL >{file}"), variables)?;

    run_from_page(machine, START_ARCHIVER, variables)?;
    archiver_state(machine, "the first base is proved", is_proved)
}

fn is_proved(state: &Value) -> bool {
    state["lastProof"]["outcome"] == "Passed"
}

/// Only a restored store has revisions this high.
pub(crate) fn has_proved_restored_store(state: &Value) -> bool {
    is_proved(state) && state["lastProof"]["revision"].as_i64() > Some(1 << 40)
}

/// Waits until the archiver's state satisfies `holds`, and returns it.
pub(crate) fn archiver_state(
    machine: &Machine,
    what: &str,
    holds: impl Fn(&Value) -> bool,
) -> Result<Value> {
    let state = || {
        let runtime = tokio::runtime::Runtime::new()?;
        runtime.block_on(ballast_testkit::http::get("http://127.0.0.1:2382/state"))
    };
    wait_for_blocking(what, TIMEOUT, || {
        let state: Value = serde_json::from_str(&machine.namespace.inside(state)??.1)?;
        ensure!(holds(&state), "{state}");
        Ok(Some(state))
    })
}

/// Kills the member and deletes its data. The kubelet then starts it again, empty.
fn lose_the_data(machine: &Machine, container: &str) -> Result<()> {
    let id = container.trim_start_matches("containerd://");
    machine.node.ctr(&["tasks", "pause", id])?;
    machine.node.run(&["rm", "-r", "/var/lib/etcd/member"])?;
    machine
        .node
        .ctr(&["tasks", "kill", "--signal=SIGKILL", id])?;
    // With cgroups v1, a frozen process dies only when it is thawed.
    let _ = machine.node.ctr(&["tasks", "resume", id]);
    Ok(())
}

#[test]
fn one_command_brings_back_a_control_plane_that_lost_its_data() -> Result<()> {
    let minio = tools::prebuilt::minio(&Progress::new())?;
    let guard = Guard(format!("archived-{}", std::process::id()));
    let machine = Machine::start(&guard.0, 1)?;
    machine.node.import(&images::etcd()?)?;
    let bucket = machine.namespace.inside(|| BucketServer::s3(&minio))??;
    init(&machine)?;

    let mut variables = bucket.variables.clone();
    variables.push(("ARCHIVE", bucket.archive("prod")?.url));
    let first = start_archiving(&machine, &variables)?;
    let pod = format!("-n kube-system pod/ballast-archive-{}", machine.node.name);
    wait_for_blocking("the archiver's pod is ready", TIMEOUT, || {
        kubectl(&machine, &format!("wait --for=condition=Ready {pod}")).map(Some)
    })?;
    let container = ready_member(&machine)?["containerID"].take();

    let uid = "-ojsonpath={.metadata.uid}";
    let create = format!("create deployment shop --image={} {uid}", images::PAUSE);
    let (shop, created) = (kubectl(&machine, &create)?, wait::now());
    // A time selects the last mark before it, and marks are a second apart.
    let time = machine.node.run(&["date", "-u", "-d3sec", "+%FT%TZ"])?;
    variables.push(("TIME", time.trim().to_owned()));
    std::thread::sleep(Duration::from_secs(10).saturating_sub(created.elapsed()));
    lose_the_data(&machine, container.as_str().context("no container")?)?;
    let emptied = archiver_state(&machine, "the empty store is archived", |state| {
        state["timeline"].is_string() && state["timeline"] != first["timeline"]
    })?;

    let listed = run_from_page(&machine, "ballast archive list", &variables)?;
    let timeline = first["timeline"].as_str().context("no timeline")?;
    assert!(listed.contains(timeline), "{listed}");
    run_from_page(&machine, RESTORE_ONE_MACHINE, &variables)?;
    wait_for_blocking("the Deployment is back", TIMEOUT, || {
        let found = kubectl(&machine, &format!("get deployment shop {uid}"))?;
        Ok((found == shop).then_some(()))
    })?;
    // The controllers work on the restored store, and the archiver follows it.
    wait_for_blocking("the Deployment is scaled", TIMEOUT, || {
        kubectl(&machine, "scale deployment shop --replicas=2")?;
        let pods = kubectl(&machine, "get pods -lapp=shop -oname")?;
        Ok((pods.lines().count() == 2).then_some(()))
    })?;
    let resumed = archiver_state(
        &machine,
        "the restored store is proved",
        has_proved_restored_store,
    )?;
    assert_ne!(resumed["timeline"], emptied["timeline"]);
    Ok(())
}
