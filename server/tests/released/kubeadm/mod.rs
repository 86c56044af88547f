//! Checks that `ballast move` completes a move that a release has decided and left unfinished.
//!
//! The command uses kubeadm's own paths and ports. So each test runs itself again in namespaces of
//! its own, where the fixture is `/etc` and `/var/lib`. There it plays the kubelet.

mod api_server;
mod rehearsal;

use std::path::Path;
use std::process::Command;
use std::{env, fs, thread};

use ballast_testkit::process::ServerProcess;
use ballast_testkit::skip;
use ballast_testkit::wait::{TIMEOUT, eventually};
use serde_json::{Value, json};

use crate::authority::Authority;
use crate::binary::ballast;
use crate::fixture::{Fixture, V0_3};
use crate::member::Member;
use api_server::ApiServer;

/// This variable is set in the namespaces only.
const ON_MACHINE: &str = "BALLAST_TEST_ON_KUBEADM_MACHINE";
/// The recorded move leads to the image of its own release, whichever release completes it.
const IMAGE_TAG: &str = "3.7.3-ballast.0.3.0";

/// The address of the recorded machine.
const ADDRESS: &str = "192.0.2.10";
const MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";
const WAY_BACK_POD: &str = "/etc/kubernetes/manifests/ballast-way-back.yaml";
const OLD_DATA: &str = "/var/lib/etcd/member.etcd";

#[tokio::test]
async fn a_move_that_was_killed_after_its_decision_is_completed() {
    let left_behind = run_on_machine(async {
        let api = set_up_machine().await;
        let _member = complete_the_move(&api).await;
        finish_the_move().await;
    });
    let Some(fixture) = left_behind.await else {
        return;
    };

    // The fixture's responses are those that etcd gave before the move.
    let member = Member::start(&fixture.path("var/lib/etcd"), &[]).await;
    fixture.assert_served_by(&member).await;
    member.put().await.unwrap();
}

/// Runs the calling test again on the fixture's machine, where this function runs `steps`. Outside,
/// it returns the fixture as those have left it.
async fn run_on_machine(steps: impl Future<Output = ()>) -> Option<Fixture> {
    if env::var_os(ON_MACHINE).is_some() {
        steps.await;
        return None;
    }

    let fixture = Fixture::unpack(V0_3, "kubeadm");
    let this_program = env::current_exe().unwrap();
    let probe = on_machine(&fixture)
        .arg(&this_program)
        .arg("--list")
        .output();
    if !probe.is_ok_and(|output| output.status.success()) {
        skip::report("it needs user namespaces, `unshare`, `mount` and `ip`");
        return None;
    }

    // A test's thread has the test's name.
    let test = thread::current().name().unwrap().to_owned();
    let mut again = on_machine(&fixture);
    again.arg(&this_program).args(["--exact", &test]);
    let output = again.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && printed.contains("1 passed"),
        "{printed}"
    );
    Some(fixture)
}

/// A command that runs its further arguments on the fixture's machine.
fn on_machine(fixture: &Fixture) -> Command {
    let script = r#"
        ip link set lo up
        ip address add "$ADDRESS" dev lo
        mount --bind "$0/etc" /etc
        mount --bind "$0/var/lib" /var/lib
        exec "$@"
    "#;
    let mut command = Command::new("unshare");
    command
        .args(["--map-root-user", "--mount", "--net", "sh", "-ec", script])
        .arg(fixture.path(""))
        .envs([("ADDRESS", ADDRESS), (ON_MACHINE, "1")]);
    command
}

async fn set_up_machine() -> ApiServer {
    // A real machine has more than the fixture's one folder, and must not be touched.
    assert_eq!(fs::read_dir("/etc").unwrap().count(), 1);
    let api = ApiServer::start().await;
    fs::write("/etc/kubernetes/admin.conf", api.kubeconfig.to_string()).unwrap();
    write_certificates();
    api
}

/// Returns the new member.
async fn complete_the_move(api: &ApiServer) -> ServerProcess {
    for (command, reason) in [
        ("prepare", "the move is decided"),
        ("back", "a move is under way"),
        ("finish", "is not complete on this machine"),
    ] {
        let (has_succeeded, printed) = outcome(start_move(command)).await;
        assert!(!has_succeeded && printed.contains(reason), "{printed}");
    }

    let mut cutover = start_move("cutover");
    eventually("the data is exchanged", || {
        assert_eq!(cutover.try_wait().unwrap(), None, "{}", cutover.log());
        std::future::ready(Path::new(OLD_DATA).exists().then_some(()))
    })
    .await;
    let member = start_pod(MANIFEST, &[]);
    let (has_succeeded, printed) = outcome(cutover).await;
    assert!(has_succeeded, "{printed}");
    // The command would say so if it had distrusted the recorded copy, and had made another.
    assert!(!printed.contains("copying"), "{printed}");

    let image = format!("ballast.dev/etcd:{IMAGE_TAG}");
    for manifest in [MANIFEST, WAY_BACK_POD] {
        assert_eq!(container(manifest)["image"], image);
    }
    let local_etcd = json!({
        "dataDir": "/var/lib/etcd",
        "imageRepository": "ballast.dev",
        "imageTag": IMAGE_TAG,
    });
    assert_eq!(api.local_etcd(), local_etcd);
    member
}

async fn finish_the_move() {
    let (has_succeeded, printed) = outcome(start_move("finish")).await;
    assert!(has_succeeded, "{printed}");
    for left in [OLD_DATA, WAY_BACK_POD, "/etc/kubernetes/ballast-move"] {
        assert!(!Path::new(left).exists(), "{left}");
    }
}

/// The fixture holds no keys, so this makes those that kubeadm makes for etcd.
fn write_certificates() {
    let authority = Authority::new();
    for name in ["server", "peer", "healthcheck-client"] {
        authority.issue(name, name, &[ADDRESS]);
    }
    let folder = Path::new("/etc/kubernetes/pki/etcd");
    fs::create_dir_all(folder).unwrap();
    for file in fs::read_dir(authority.file("")).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), folder.join(file.file_name())).unwrap();
    }
}

fn start_move(command: &str) -> ServerProcess {
    ServerProcess::spawn(ballast().arg("move").args(command.split(' '))).unwrap()
}

/// Whether the command succeeds, and what it prints.
async fn outcome(mut command: ServerProcess) -> (bool, String) {
    let status = command.wait_exit(TIMEOUT).await.unwrap();
    (status.success(), command.log())
}

fn container(manifest: &str) -> Value {
    let mut pod: Value = yaml_serde::from_slice(&fs::read(manifest).unwrap()).unwrap();
    pod["spec"]["containers"][0].take()
}

/// Starts the server with the flags of a manifest, and then those that override them.
fn start_pod(manifest: &str, overrides: &[&str]) -> ServerProcess {
    let words = container(manifest)["command"].take();
    let words: Vec<String> = serde_json::from_value(words).unwrap();
    ServerProcess::spawn(ballast().args(&words[1..]).args(overrides)).unwrap()
}
