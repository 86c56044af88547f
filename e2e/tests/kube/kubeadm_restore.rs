//! Restores kubeadm control planes that have lost machines, by the commands of
//! docs/setups/kubeadm.md: one of three machines, and one of which no machine is left.
//!
//! Not here: preflight checks, add-ons, workers and a load balancer. The control plane's endpoint
//! is the machine that restores.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::process::Program;
use ballast_e2e::host::{paths, tools};
use ballast_e2e::images;
use ballast_e2e::kubernetes::cluster::Guard;
use ballast_e2e::kubernetes::kubeadm::Machine;
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::buckets::BucketServer;
use ballast_e2e::wait::{self, wait_for_blocking};
use serde_json::{Value, json};

use crate::kubeadm::{
    RESTORE_ONE_MACHINE, START_ARCHIVER, archiver_state, has_proved_restored_store, init, join,
    kubectl, members, run_from_page, start_archiving,
};

const TIMEOUT: Duration = Duration::from_mins(6);

/// What outlasts the machines: the bucket, the saved files, and the variables of the page.
struct Rehearsal {
    variables: Vec<(&'static str, String)>,
    _bucket: BucketServer,
}

impl Rehearsal {
    /// Starts a bucket that all machines reach at the address of `host`.
    fn new(cluster: &str, host: &Machine) -> Result<Self> {
        let minio = tools::prebuilt::minio(&Progress::new())?;
        let bucket = host.namespace.inside(|| BucketServer::s3(&minio))??;
        let state = paths::state(cluster)?;

        // The server listens only on loopback.
        let mut variables = bucket.variables.clone();
        let (_, endpoint) = variables
            .iter_mut()
            .find(|(name, _)| *name == "AWS_ENDPOINT_URL")
            .context("the bucket has no endpoint")?;
        let shared_address = format!("{}:9000", host.address);
        Program::new("bucket", paths::harness_binary()?)
            .argument("forward")
            .argument(format!("--namespace={}", host.namespace.path().display()))
            .argument(format!("--listen={shared_address}"))
            .argument(format!("--to={}", endpoint.trim_start_matches("http://")))
            .inside(&host.namespace)
            .start(&state)?;
        *endpoint = format!("http://{shared_address}");

        variables.extend([
            ("ARCHIVE", bucket.archive("prod")?.url),
            ("SAFE_PLACE", state.join("saved").display().to_string()),
        ]);
        Ok(Self {
            variables,
            _bucket: bucket,
        })
    }

    fn set(&mut self, name: &'static str, value: String) {
        self.variables.push((name, value));
    }

    /// Runs the page's block of commands that contains `part`.
    fn run(&self, machine: &Machine, part: &str) -> Result<String> {
        let start = wait::now();
        let output = run_from_page(machine, part, &self.variables)?;
        say(&format!(
            "{}: `{part}` took {:.0?}",
            machine.address,
            start.elapsed()
        ));
        Ok(output)
    }

    /// Starts the first archiver, and saves the files that the page says to save.
    fn archive(&self, machine: &Machine) -> Result<()> {
        start_archiving(machine, &self.variables)?;
        let save = format!(
            "cd /etc/kubernetes; mkdir $SAFE_PLACE; cp -a ballast-archive pki {} $SAFE_PLACE",
            machine.config_file().display()
        );
        machine.shell(&save, &self.variables).map(drop)
    }

    fn copy_saved(&self, machine: &Machine, files: &str) -> Result<()> {
        let copy = format!("cd $SAFE_PLACE; cp -a {files} /etc/kubernetes");
        machine.shell(&copy, &self.variables).map(drop)
    }

    fn add_archiver(&self, machine: &Machine) -> Result<()> {
        self.copy_saved(machine, "ballast-archive")?;
        self.run(machine, START_ARCHIVER).map(drop)
    }
}

fn new_machine(cluster: &str, number: u8) -> Result<Machine> {
    let machine = Machine::start(cluster, number)?;
    machine.node.import(&images::etcd()?)?;
    Ok(machine)
}

/// Waits until the state of the active archiver satisfies `holds`, and returns that state.
fn active_archiver(
    machines: &[&Machine],
    what: &str,
    holds: impl Fn(&Value) -> bool,
) -> Result<Value> {
    wait_for_blocking(what, TIMEOUT, || {
        let mut states = machines
            .iter()
            .map(|machine| archiver_state(machine, "the archiver answers", Value::is_object))
            .collect::<Result<Vec<_>>>()?;
        let report = json!(states).to_string();

        states.retain(|state| state["role"] != "Standby");
        ensure!(states.len() == 1 && holds(&states[0]), report);
        Ok(states.pop())
    })
}

/// Creates a ConfigMap and waits until it is archived. Returns a time that restores it.
fn create_archived(machines: &[&Machine], name: &str) -> Result<String> {
    let create = format!("create configmap {name} -ojsonpath={{.metadata.resourceVersion}}");
    let revision: i64 = kubectl(machines[0], &create)?.parse()?;
    let state = active_archiver(machines, "the write is archived", |state| {
        state["revision"].as_i64() >= Some(revision)
    })?;
    let time = state["restorableTo"].as_str().context("no newest point")?;
    Ok(time.to_owned())
}

/// The ConfigMaps of the default namespace, as the machine's API server lists them.
fn config_maps(machine: &Machine, query: &str) -> Result<Value> {
    let get = format!("get --raw /api/v1/namespaces/default/configmaps{query}");
    let mut list: Value = serde_json::from_str(&kubectl(machine, &get)?)?;
    Ok(list["items"].take())
}

/// A time to restore, and what the cluster held then.
struct Point {
    time: String,
    config_maps: Value,
}

/// Chooses a point, and then deletes, changes and creates an object. The archive has all of that.
fn damage_after_a_point(machines: &[&Machine]) -> Result<Point> {
    let first = machines[0];
    kubectl(
        first,
        "wait --for=create configmap/kube-root-ca.crt --timeout=6m",
    )?;
    kubectl(first, "create configmap deleted --from-literal=key=value")?;
    let point = Point {
        time: create_archived(machines, "changed")?,
        config_maps: config_maps(first, "")?,
    };

    // The time is rounded up, so it could include a write that followed at once.
    active_archiver(machines, "the archive has passed the point", |state| {
        state["restorableTo"].as_str() > Some(point.time.as_str())
    })?;
    kubectl(first, "delete configmap deleted")?;
    kubectl(first, "label configmap changed damaged=true")?;
    create_archived(machines, "too-late")?;
    Ok(point)
}

/// Creates a DaemonSet through the last machine, and waits until each machine runs its pod. That
/// takes the controller manager, the scheduler and every kubelet. Returns the containers' IDs.
fn run_everywhere(machines: &[&Machine], name: &str) -> Result<String> {
    let daemon_set = json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": { "name": name },
        "spec": {
            "selector": { "matchLabels": { "app": name } },
            "template": {
                "metadata": { "labels": { "app": name } },
                "spec": {
                    "hostNetwork": true,
                    "tolerations": [{ "operator": "Exists" }],
                    "containers": [{ "name": "pause", "image": images::PAUSE }],
                },
            },
        },
    });
    let last = machines.last().context("no machine")?;
    last.shell(&format!("echo '{daemon_set}' >/tmp/workload.json"), &[])?;
    kubectl(last, "create -f /tmp/workload.json")?;

    let all_ready = format!("--for=jsonpath={{.status.numberReady}}={}", machines.len());
    for machine in machines {
        kubectl(
            machine,
            &format!("wait daemonset/{name} {all_ready} --timeout=6m"),
        )?;
    }
    let ids = "-ojsonpath={.items[*].status.containerStatuses[0].containerID}";
    kubectl(last, &format!("get pods -lapp={name} {ids}"))
}

/// Fails unless the machines form one working, archived control plane with the point's objects.
fn check_restored(machines: &[&Machine], point: &Point) -> Result<()> {
    for machine in machines {
        // The page waits only for the API server behind the control plane's endpoint.
        wait_for_blocking("the machine's API server is ready", TIMEOUT, || {
            kubectl(machine, "get --raw /readyz").map(Some)
        })?;

        // With the second query, the API server answers from its cache without asking the store.
        for query in ["", "?resourceVersion=0"] {
            assert_eq!(config_maps(machine, query)?, point.config_maps);
        }
    }
    run_everywhere(machines, "after-restore")?;

    let joined = wait_for_blocking("the members are listed", TIMEOUT, || {
        members(machines[0]).map(Some)
    })?;
    let votes = |line: &String| line.contains(", started,") && line.ends_with("false");
    ensure!(
        joined.len() == machines.len() && joined.iter().all(votes),
        "{joined:?}"
    );

    active_archiver(
        machines,
        "the restored store has replaced the old one",
        |state| has_proved_restored_store(state) && state["healthy"] == true && state["held"] == 0,
    )?;
    create_archived(machines, "after-restore").map(drop)
}

/// Fails unless the machine still has its old data, and still runs one of the `containers`.
fn check_survivor(machine: &Machine, containers: &str) -> Result<()> {
    machine.shell(
        "grep -rq configmaps/default/too-late /var/lib/etcd/member.before-*",
        &[],
    )?;

    let tasks = machine.node.ctr(&["tasks", "list", "--quiet"])?;
    ensure!(
        tasks.lines().any(|task| containers.contains(task)),
        "the workload on {} has been stopped",
        machine.node.name
    );
    Ok(())
}

#[test]
fn three_machines_return_to_one_point_with_one_of_them_new() -> Result<()> {
    let guard = Guard(format!("restore-{}", std::process::id()));
    let first = new_machine(&guard.0, 1)?;
    let second = new_machine(&guard.0, 2)?;
    let lost = new_machine(&guard.0, 3)?;
    let mut rehearsal = Rehearsal::new(&guard.0, &first)?;
    init(&first)?;
    join(&second, &first)?;
    join(&lost, &first)?;

    // The active archiver is lost with its machine. The survivors keep a quorum for the bad data.
    let survivors = [&first, &second];
    rehearsal.archive(&lost)?;
    for machine in survivors {
        rehearsal.add_archiver(machine)?;
    }
    let containers = run_everywhere(&[&first, &second, &lost], "shop")?;
    let point = damage_after_a_point(&[&first, &second, &lost])?;
    rehearsal.set("TIME", point.time.clone());
    rehearsal.set("LOST_NODE", lost.node.name.clone());
    rehearsal.set("ADDRESS", second.address.to_string());
    lost.destroy()?;

    rehearsal.run(&first, "ballast archive list")?;
    for machine in survivors {
        rehearsal.run(machine, "mkdir -p stopped")?;
        let listeners = machine.shell("ss -Hltn 'sport = :2380 or sport = :6443'", &[])?;
        ensure!(listeners.is_empty(), "the loop ended early: {listeners}");
    }
    rehearsal.run(&first, "mv stopped/etcd.yaml manifests")?;
    rehearsal.run(&first, "/readyz")?;
    rehearsal.run(&second, "etcd-join")?;
    rehearsal.run(&second, "/readyz")?;

    // The new machine has the lost one's name and address, which the restored objects still hold.
    let new = new_machine(&guard.0, 3)?;
    let printed = rehearsal.run(&first, "--print-join-command")?;
    let join_command = printed.lines().last().context("no command was printed")?;
    new.shell(&format!("{join_command} --skip-phases=preflight"), &[])?;
    rehearsal.add_archiver(&new)?;

    let machines = [&first, &second, &new];
    for machine in machines {
        rehearsal.run(machine, "restart kubelet")?;
    }
    check_restored(&machines, &point)?;
    for machine in survivors {
        check_survivor(machine, &containers)?;
    }
    Ok(())
}

#[test]
fn a_new_machine_needs_only_the_archive_and_the_saved_files() -> Result<()> {
    let guard = Guard(format!("all-lost-{}", std::process::id()));
    let bucket_host = Machine::start(&guard.0, 1)?;
    let mut rehearsal = Rehearsal::new(&guard.0, &bucket_host)?;
    let lost = new_machine(&guard.0, 2)?;
    init(&lost)?;
    rehearsal.archive(&lost)?;
    let point = damage_after_a_point(&[&lost])?;
    rehearsal.set("TIME", point.time.clone());
    lost.destroy()?;

    let new = new_machine(&guard.0, 2)?;
    rehearsal.copy_saved(&new, "pki ballast-archive kubeadm.yaml")?;
    for part in [
        "init phase etcd local",
        "ballast archive list",
        RESTORE_ONE_MACHINE,
        "kubeadm init --config",
        START_ARCHIVER,
        "restart kubelet",
    ] {
        rehearsal.run(&new, part)?;
    }
    check_restored(&[&new], &point)
}
