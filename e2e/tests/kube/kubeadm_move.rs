//! Moves kubeadm machines from real etcd to Ballast, upgrades them, and moves them back, by the
//! commands of docs/server/migration.md. It prints how long writes paused. The members run as a
//! user who is not root.
//!
//! `BALLAST_ROUNDS` is the number of machines.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use ballast_e2e::host::{paths, tools};
use ballast_e2e::kubernetes::cluster::Guard;
use ballast_e2e::kubernetes::forward;
use ballast_e2e::kubernetes::kubeadm::Machine;
use ballast_e2e::kubernetes::traffic::Traffic;
use ballast_e2e::progress::say;
use ballast_e2e::suites::rounds;
use ballast_e2e::wait::wait_for_blocking;
use ballast_e2e::{images, markdown};
use ballast_packaging::image::Image;
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::kubeadm::{init_with, join, kubectl};

const REPOSITORY: &str = "ballast.dev/e2e";
const TAG: &str = "3.7.5-0";
/// With this tag, etcd gets the flags of release 3.5, which it does not know.
const BROKEN_TAG: &str = "3.5.0-0";
const MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";
const MOVE: &str = "/etc/kubernetes/ballast-archive/ballast move";
const TIMEOUT: std::time::Duration = std::time::Duration::from_mins(6);

fn shell(machine: &Machine, script: &str) -> Result<String> {
    let path = "PATH=/usr/sbin:/usr/bin";
    machine
        .node
        .run(&["env", "-i", path, "sh", "-eu", "-c", script])
}

/// Starts a command that waits, and returns once it has rehearsed and is ready.
fn start(machine: &Machine, verb: &str) -> Result<()> {
    shell(
        machine,
        &format!("{MOVE} {verb} >/etc/move.log 2>&1 </dev/null &"),
    )?;
    prints(machine, "ready: ")?;
    prints(machine, "kube-apiserver at https://127.0.0.1:2379")
}

fn prints(machine: &Machine, text: &str) -> Result<()> {
    let log = wait_for_blocking(text, TIMEOUT, || {
        let log = shell(machine, "cat /etc/move.log")?;
        ensure!(log.contains(text) || log.contains("Error"), log);
        Ok(Some(log))
    })?;
    ensure!(log.contains(text), log);
    Ok(())
}

/// Kills the container in which the script has started `ballast move`.
fn kill(machine: &Machine) -> Result<()> {
    let tasks = machine.node.ctr(&["tasks", "list", "--quiet"])?;
    for task in tasks.lines().filter(|it| it.starts_with("ballast-move-")) {
        machine
            .node
            .ctr(&["tasks", "kill", "--signal=SIGKILL", task])?;
    }
    Ok(())
}

/// Waits until the API server shows each machine's member ready, with an image that has `part`.
fn all_run(machines: &[Machine], part: &str) -> Result<()> {
    let columns = "IMAGE:.spec.containers[0].image,READY:.status.containerStatuses[0].ready";
    let get = format!("get pods -n kube-system -lcomponent=etcd -ocustom-columns={columns}");
    wait_for_blocking("every member runs the image", TIMEOUT, || {
        let pods = kubectl(&machines[0], &get)?;
        let runs = pods
            .lines()
            .filter(|it| it.contains(part) && it.ends_with("true"));
        ensure!(runs.count() == machines.len(), pods);
        machines
            .iter()
            .try_for_each(|it| kubectl(it, "get namespace default").map(drop))?;
        let configuration = kubectl(&machines[0], "get cm -n kube-system kubeadm-config -oyaml")?;
        ensure!(configuration.contains(part), configuration);
        Ok(Some(()))
    })
}

/// Fails unless each member's data belongs to the user of its manifest, who is not root.
fn none_runs_as_root(machines: &[Machine]) -> Result<()> {
    for machine in machines {
        let user = shell(machine, &format!("sed -n 's/^ *runAsUser: //p' {MANIFEST}"))?;
        let owners = shell(
            machine,
            "find /var/lib/etcd/member -printf '%U\\n' | sort -u",
        )?;
        ensure!(user.trim() != "0" && owners == user, "{user:?}, {owners:?}");
    }
    Ok(())
}

/// Goes back to an image whose etcd is newer than its tag says, and expects that etcd's own words.
fn refuses_an_image_that_does_not_start(machine: &Machine) -> Result<()> {
    let image = format!("{REPOSITORY}/etcd:{BROKEN_TAG}");
    let real_image = format!("{REPOSITORY}/etcd:{TAG}");
    machine.node.ctr(&["images", "tag", &real_image, &image])?;

    let refusal = shell(
        machine,
        &format!("{MOVE} back --image={image} 2>&1 || true"),
    )?;
    ensure!(refusal.contains("the rehearsal has failed"), refusal);
    ensure!(refusal.contains("flag provided but not defined"), refusal);
    Ok(())
}

/// The container IDs of a pod on each machine, which a restart would change.
fn workloads(first: &Machine, count: usize) -> Result<String> {
    wait_for_blocking("the workloads run", TIMEOUT, || {
        let ids = kubectl(
            first,
            "get pods -ojsonpath={.items[*].status.containerStatuses[0].containerID}",
        )?;
        Ok((ids.split_whitespace().count() == count).then_some(ids))
    })
}

fn move_all(
    machines: &[Machine],
    verb: &str,
    runtime: &Runtime,
    client: &kube::Client,
) -> Result<()> {
    let (first, cutover) = (&machines[0], format!("timeout 400 {MOVE} cutover"));
    start(first, verb)?;
    if machines.len() > 1 {
        let refusal = shell(first, &cutover).err().map(|it| format!("{it:#}"));
        ensure!(
            refusal
                .as_ref()
                .is_some_and(|it| it.contains("is not waiting")),
            "{refusal:?}"
        );
    }
    for machine in &machines[1..] {
        start(machine, verb)?;
    }
    let traffic = runtime.block_on(Traffic::start(client.clone(), 5))?;
    say(shell(first, &cutover)?.trim());
    if let Some(machine) = machines.get(1) {
        // One machine is interrupted on its way into the new store.
        prints(machine, "the move is decided")?;
        kill(machine)?;
        shell(
            machine,
            &format!("{MOVE} {verb} >/etc/move.log 2>&1 </dev/null &"),
        )?;
    }
    for machine in &machines[1..] {
        prints(machine, "this machine runs")?;
    }
    let pause = runtime.block_on(traffic.pause())?;
    say(&format!("move {verb}: writes paused for {pause:.1?}"));
    say(&runtime.block_on(traffic.verify())?);
    Ok(())
}

/// Makes kubeadm write etcd's manifest again, from its configuration.
fn upgrade(first: &Machine) -> Result<()> {
    let skipped = "--skip-phases=preflight,kubelet-config,bootstrap-token,addon,post-upgrade";
    let upgrade = [
        "upgrade",
        "apply",
        &first.version,
        "--force",
        "--certificate-renewal=false",
        skipped,
    ];
    first.kubeadm(&upgrade)?;
    let manifest = shell(first, &format!("cat {MANIFEST}"))?;
    ensure!(
        !manifest.contains("uid:"),
        "kubeadm has not written the manifest again: {manifest}"
    );
    Ok(())
}

#[test]
fn control_plane_machines_move_in_stay_through_an_upgrade_and_move_back() -> Result<()> {
    let guard = Guard(format!("move-{}", std::process::id()));
    let reference = format!("{REPOSITORY}/etcd:{TAG}");
    let etcd =
        images::cached(&Image::of_program(&reference, &tools::path("etcd")?, &[])?.user("0:0"))?;
    let page = std::fs::read_to_string(paths::repository().join("docs/server/migration.md"))?;
    let mut machines = Vec::new();
    for number in 1..=rounds(3, 3) as u8 {
        let machine = Machine::start(&guard.0, number)?;
        machine.node.import(&etcd)?;
        machine.node.import(&images::etcd()?)?;
        match machines.first() {
            None => init_with(
                &machine,
                REPOSITORY,
                TAG,
                &json!({"RootlessControlPlane": true}),
            )?,
            Some(first) => join(&machine, first)?,
        };
        shell(&machine, markdown::commands(&page, "images mount")?)?;
        machines.push(machine);
    }
    let first = &machines[0];
    for machine in &machines {
        let name = &machine.node.name;
        let spec = json!({"spec": {"nodeName": name, "hostNetwork": true, "automountServiceAccountToken": false}});
        let run = format!("run on-{name} --image={} --overrides={spec}", images::PAUSE);
        wait_for_blocking("a workload is created", TIMEOUT, || {
            kubectl(first, &run).map(Some)
        })?;
    }
    all_run(&machines, TAG)?;
    let before = workloads(first, machines.len())?;

    let (runtime, server) = (Runtime::new()?, SocketAddr::from((first.address, 6443)));
    let (_, forwarded) = forward::start(
        &paths::state(&guard.0)?,
        "forward",
        &first.namespace,
        server,
    )?;
    let client = runtime.block_on(async {
        let admin = Kubeconfig::from_yaml(&shell(first, "cat /etc/kubernetes/admin.conf")?)?;
        let mut config =
            kube::Config::from_custom_kubeconfig(admin, &KubeConfigOptions::default()).await?;
        config.cluster_url = format!("https://{forwarded}").parse()?;
        config.tls_server_name = Some("kubernetes".to_owned());
        anyhow::Ok(kube::Client::try_from(config)?)
    })?;

    move_all(&machines, "prepare", &runtime, &client)?;
    all_run(&machines, "-ballast.")?;
    none_runs_as_root(&machines)?;
    let way_back = format!(
        "wait --for=condition=Ready -n kube-system pod/ballast-way-back-{}",
        first.node.name
    );
    wait_for_blocking("the way back is current", TIMEOUT, || {
        kubectl(first, &way_back).map(Some)
    })?;

    upgrade(first)?;
    all_run(&machines, "-ballast.")?;
    say("kubeadm upgrade has kept Ballast");

    refuses_an_image_that_does_not_start(first)?;
    move_all(&machines, "back", &runtime, &client)?;
    all_run(&machines, TAG)?;
    none_runs_as_root(&machines)?;
    assert_eq!(workloads(first, machines.len())?, before);
    for machine in &machines {
        let kept = shell(machine, "ls /var/lib/etcd")?;
        assert_eq!(kept, "member\nmember.ballast\nmember.etcd\n");
        shell(machine, &format!("{MOVE} finish"))?;
        let left = shell(machine, "ls -A /var/lib/etcd; ls -A /var/lib/etcd-standby")?;
        assert_eq!(left, "member\n");
    }
    Ok(())
}
