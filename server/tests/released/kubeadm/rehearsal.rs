//! Checks that a machine rehearses the manifest that it will write, and is ready only with that.
//!
//! These tests have no etcd. Ballast plays it wherever only its API matters.

use std::fs;
use std::future::ready;
use std::path::Path;

use ballast_api::etcdserverpb::alarm_request::AlarmAction;
use ballast_api::etcdserverpb::{self as pb, AlarmType};
use ballast_testkit::client::Client;
use ballast_testkit::process::{READY, ServerProcess};
use ballast_testkit::wait::eventually;
use serde_json::{Value, json};

use super::{
    ADDRESS, MANIFEST, complete_the_move, container, outcome, run_on_machine, set_up_machine,
    start_move, start_pod,
};

const RECORDED_MANIFEST: &str = "/etc/kubernetes/ballast-move/etcd.yaml";
const REHEARSAL_POD: &str = "/etc/kubernetes/manifests/ballast-rehearsal.yaml";
const API_SERVER_POD: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";
/// A further client URL of the member, for the test's own requests.
const PLAIN_URL: &str = "http://127.0.0.1:2390";
/// A restore of etcd has put the data here, and changed only the manifest's `hostPath`.
const RESTORED: &str = "/var/lib/restored";

#[tokio::test]
async fn a_machine_is_ready_only_while_its_new_member_would_serve() {
    run_on_machine(async {
        let _api = set_up_machine().await;
        fs::rename(RECORDED_MANIFEST, MANIFEST).unwrap();
        fs::remove_dir_all("/etc/kubernetes/ballast-move").unwrap();
        move_data_directory();
        let (_members, mut client) = start_store_of_two().await;

        set_variable("ETCD_WAL_DIR", "/var/lib/etcd/log");
        assert_refused("prepare", "sets --wal-dir or ETCD_WAL_DIR").await;
        set_variable("ETCD_MAX_TXN_OPS", "many");
        assert_refused("prepare", "the rehearsal has failed").await;
        assert_refused("prepare --skip-rehearsal", "ETCD_MAX_TXN_OPS").await;
        set_variable("ETCD_MAX_TXN_OPS", "256");

        write_api_server_pod("unknown.test");
        assert_refused("prepare", "https://unknown.test:2379 would be locked out").await;
        write_api_server_pod(ADDRESS);

        send_alarm(&mut client, AlarmAction::Activate, AlarmType::Nospace, 1).await;
        let mut prepare = start_move("prepare");
        prepare.wait_for_log("NOSPACE").await.unwrap();
        assert!(prepare.log().contains("kube-apiserver at"));
        send_alarm(&mut client, AlarmAction::Deactivate, AlarmType::Nospace, 1).await;
        prepare.wait_for_log("ready: ").await.unwrap();

        set_variable("ETCD_MAX_TXN_OPS", "512");
        let (has_succeeded, printed) = outcome(prepare).await;
        assert!(!has_succeeded && printed.contains("changed"), "{printed}");
        let leases = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await;
        assert_eq!(leases.unwrap().into_inner().leases, []);
    })
    .await;
}

#[tokio::test]
async fn the_way_back_takes_todays_manifest_and_a_write_just_before_the_stop() {
    run_on_machine(async {
        let api = set_up_machine().await;
        drop(complete_the_move(&api).await);
        move_data_directory();
        add_flag("--quota-backend-bytes=3000000000");
        add_flag(&listen_flag());
        let mut member = start_pod(MANIFEST, &[&format!("--data-dir={RESTORED}")]);
        member.wait_for_log(READY).await.unwrap();

        let mut back = start_move("back");
        let _rehearsed = start_rehearsal_pod().await;
        back.wait_for_log("ready: ").await.unwrap();
        assert!(!Path::new(REHEARSAL_POD).exists());

        let mut cutover = start_move("cutover");
        let _rehearsed_again = start_rehearsal_pod().await;
        let has_etcd = || container(MANIFEST)["image"] == "example.com/etcd:3.5.16-0";
        eventually("etcd's manifest is written", || {
            assert_eq!(cutover.try_wait().unwrap(), None, "{}", cutover.log());
            ready(has_etcd().then_some(()))
        })
        .await;

        // The kubelet has yet to stop the member, and somebody's job disarms its alarm.
        let revision = disarm_and_write(&mut Client::at(PLAIN_URL).unwrap()).await;
        member.kill().unwrap();
        let exported = format!("exported revision {revision},");
        cutover.wait_for_log(&exported).await.unwrap();

        // The release that moved in has renamed kubeadm's flags, which etcd 3.5 does not know.
        let waiting = "waiting to see the new member serve";
        cutover.wait_for_log(waiting).await.unwrap();
        let command = container(MANIFEST)["command"].to_string();
        assert!(command.contains("--quota-backend-bytes=3000000000"));
        assert!(command.contains("--experimental-initial-corrupt-check=true"));
        assert!(!command.contains("feature-gates"), "{command}");
        assert!(Path::new(RESTORED).join("member/snap/db").is_file());
    })
    .await;
}

async fn assert_refused(command: &str, reason: &str) {
    let (has_succeeded, printed) = outcome(start_move(command)).await;
    assert!(!has_succeeded && printed.contains(reason), "{printed}");
}

fn edit_manifest(edit: impl FnOnce(&mut Value)) {
    let mut pod: Value = yaml_serde::from_slice(&fs::read(MANIFEST).unwrap()).unwrap();
    edit(&mut pod["spec"]);
    fs::write(MANIFEST, pod.to_string()).unwrap();
}

fn add_flag(flag: &str) {
    edit_manifest(|spec| {
        let command = spec["containers"][0]["command"].as_array_mut();
        command.unwrap().push(json!(flag));
    });
}

fn set_variable(name: &str, value: &str) {
    edit_manifest(|spec| spec["containers"][0]["env"] = json!([{"name": name, "value": value}]));
}

fn move_data_directory() {
    fs::rename("/var/lib/etcd", RESTORED).unwrap();
    edit_manifest(|spec| spec["volumes"][1]["hostPath"]["path"] = json!(RESTORED));
}

fn listen_flag() -> String {
    format!("--listen-client-urls=https://{ADDRESS}:2379,{PLAIN_URL}")
}

/// The pod's folder `/pki` is etcd's folder of certificates.
fn write_api_server_pod(host: &str) {
    let command = json!([
        "kube-apiserver",
        format!("--etcd-servers=https://{host}:2379"),
        "--etcd-cafile=/pki/ca.crt",
        "--etcd-certfile=/pki/peer.crt",
        "--etcd-keyfile=/pki/peer.key",
    ]);
    let mounts = json!([{"name": "pki", "mountPath": "/pki"}]);
    let pod = json!({"spec": {
        "containers": [{"command": command, "volumeMounts": mounts}],
        "volumes": [{"name": "pki", "hostPath": {"path": "/etc/kubernetes/pki/etcd"}}],
    }});
    fs::write(API_SERVER_POD, pod.to_string()).unwrap();
}

/// Starts the old store. This machine's member `cp1` is its second, so the machine would join.
async fn start_store_of_two() -> ([ServerProcess; 2], Client) {
    let url = |port: u16| format!("https://{ADDRESS}:{port}");
    let both = format!("--initial-cluster=cp0={},cp1={}", url(2480), url(2380));
    let first_flags = [
        "--name=cp0",
        "--data-dir=/var/lib/cp0",
        "--listen-metrics-urls=http://127.0.0.1:2481",
        &format!("--listen-client-urls={}", url(2479)),
        &format!("--advertise-client-urls={}", url(2479)),
        &format!("--listen-peer-urls={}", url(2480)),
        &format!("--initial-advertise-peer-urls={}", url(2480)),
        &both,
    ];
    let own_flags = ["--data-dir=/var/lib/cp1", &listen_flag(), &both];

    let mut members = [&first_flags[..], &own_flags].map(|flags| start_pod(MANIFEST, flags));
    for member in &mut members {
        member.wait_for_log(READY).await.unwrap();
    }
    (members, Client::at(PLAIN_URL).unwrap())
}

/// Plays the kubelet for the next pod of a rehearsal. Its scratch folder is in the data volume.
async fn start_rehearsal_pod() -> ServerProcess {
    let is_written = || ready(Path::new(REHEARSAL_POD).exists().then_some(()));
    eventually("the rehearsal's pod is written", is_written).await;

    let words = container(REHEARSAL_POD)["command"].take();
    let words: Vec<String> = serde_json::from_value(words).unwrap();
    let scratch = words.iter().rfind(|word| word.starts_with("--data-dir="));
    let scratch = scratch.unwrap().replace("/var/lib/etcd", RESTORED);
    assert!(
        scratch.contains("/restored/ballast-rehearsal."),
        "{scratch}"
    );
    start_pod(REHEARSAL_POD, &[&scratch])
}

async fn send_alarm(
    client: &mut Client,
    action: AlarmAction,
    kind: AlarmType,
    member_id: u64,
) -> Vec<pb::AlarmMember> {
    let request = pb::AlarmRequest {
        action: action.into(),
        member_id,
        alarm: kind.into(),
    };
    let response = client.maintenance.alarm(request).await;
    response.unwrap().into_inner().alarms
}

/// Returns the revision of the write.
async fn disarm_and_write(client: &mut Client) -> i64 {
    for raised in send_alarm(client, AlarmAction::Get, AlarmType::None, 0).await {
        send_alarm(
            client,
            AlarmAction::Deactivate,
            raised.alarm(),
            raised.member_id,
        )
        .await;
    }
    let request = pb::PutRequest {
        key: "late".into(),
        ..pb::PutRequest::default()
    };
    let response = client.kv.put(request).await.unwrap().into_inner();
    response.header.unwrap().revision
}
