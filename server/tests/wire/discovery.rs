//! Founds clusters through a discovery service. `e2e/tests/wire/discovery.rs` covers DNS.

use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{READY, ServerProcess, listen_flags};

use crate::binary::ballast;
use crate::harness::{Server, put};

#[tokio::test]
async fn the_first_members_to_register_found_the_cluster() {
    let service = Server::start();
    let folder = tempfile::tempdir().unwrap();
    let peers = [(); 3].map(|()| local_url(free_port()));
    // The peer port has no KV service, so members must move on to the second endpoint.
    let endpoints = format!(
        "--discovery-endpoints=127.0.0.1:{},{}",
        service.peer_port,
        service.url()
    );
    let run_until = |n: usize, message: &str| {
        let mut command = ballast();
        command
            .current_dir(&folder)
            .args([&format!("--name=m{n}"), "--discovery-token=t", &endpoints])
            .arg(format!("--initial-advertise-peer-urls={}", peers[n]))
            .args(listen_flags(&local_url(free_port()), &peers[n]));
        let mut member = ServerProcess::spawn(&mut command).unwrap();
        member.wait_for_log_blocking(message).unwrap();
        member
    };
    run_until(0, "size key not found: /_etcd/registry/t/_config/size");
    service
        .kv()
        .await
        .put(put("/_etcd/registry/t/_config/size", "2\n"))
        .await
        .unwrap();
    // The first member is killed after it has registered, and starts again.
    run_until(0, "waiting for peers");
    let mut second = run_until(1, "starting local member");
    let _first = run_until(0, READY);
    second.wait_for_log(READY).await.unwrap();
    run_until(2, "discovery: cluster is full");
}
