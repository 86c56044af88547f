//! Begins a trouble, and checks that it has taken hold where that can be seen.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::dynamic::Session;
use ballast_testkit::wait::eventually;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use rustix::fs::OFlags;
use serde_json::json;

use super::clients::{self, Target};
use super::plan::{MEMBERS, Trouble};
use super::world::{PIPES, World, make_pipe};
use crate::harness::Member;

pub(super) async fn begin(world: &mut World, trouble: Trouble, index: usize) {
    let crowds = |(other, at): &(Trouble, usize)| *at == index && other.holds_memory();
    let target = Target {
        is_crowded: world.plan.troubles.iter().any(crowds),
        endpoint: world.cluster.members[index].endpoint(),
        tls_port: world.tls_ports[index],
    };
    match trouble {
        Trouble::Stderr => fill_pipe(world, index, "stderr").await,
        Trouble::LogFile => fill_pipe(world, index, "log-file").await,
        Trouble::AuditLog => {
            fill_pipe(world, index, "audit").await;
            make_audited_calls(&world.cluster.members[index]).await;
        }
        Trouble::ClientReads => close_gate(world, index, "reads"),
        Trouble::ApplyReads => {
            close_gate(world, index, "reads");
            compare_cold_values(&world.cluster.members[(index + 1) % MEMBERS]).await;
            wait_for_disk_fault(&world.cluster.members[index]).await;
        }
        Trouble::Syncs => {
            close_gate(world, index, "syncs");
            let other = &world.cluster.members[(index + 1) % MEMBERS];
            other.put_eventually("unsynced", "").await;
            wait_for_disk_fault(&world.cluster.members[index]).await;
        }
        Trouble::TlsFiles => hang_tls_files(world, index).await,
        Trouble::Names => close_gate(world, index, "names"),
        Trouble::FrozenPeer => world.cluster.members[index].pause(),
        // The trace collector has never answered, and the other troubles are the doing of clients.
        _ => {}
    }

    for client in clients::of(trouble, &target, world.plan.seed) {
        world.clients.spawn(client);
    }
}

/// Stops reading one of a member's pipes, and fills it.
async fn fill_pipe(world: &mut World, index: usize, name: &str) {
    let path = world.cluster.members[index].folder().join(name);
    let mut options = File::options();
    options.read(true).write(true);
    let mut pipe = options
        .custom_flags(OFlags::NONBLOCK.bits() as i32)
        .open(path)
        .unwrap();

    let reader = &world.readers[index][PIPES.iter().position(|pipe| *pipe == name).unwrap()];
    reader.abort();
    eventually("the reader's end", || async {
        reader.is_finished().then_some(())
    })
    .await;

    let full = std::iter::repeat_with(|| pipe.write(b"\n")).find_map(Result::err);
    assert_eq!(full.unwrap().kind(), ErrorKind::WouldBlock);
    // Without a reader, the member's writes would fail instead of waiting.
    world.held_files.push(pipe);
}

async fn make_audited_calls(member: &Member) {
    for _ in 0..20 {
        eventually("an audited call", || member.hash()).await;
    }
    let has_warned = || async {
        member
            .log()
            .contains("the audit log takes no")
            .then_some(())
    };
    eventually("a warning of the audit log", has_warned).await;
}

/// See `gates.c`.
pub(super) fn close_gate(world: &mut World, index: usize, name: &str) {
    let gate = File::create(world.cluster.members[index].folder().join(name)).unwrap();
    gate.lock().unwrap();
    world.held_files.push(gate);
}

/// Commits an entry for which every member must read from its disk.
pub(super) async fn compare_cold_values(member: &Member) {
    let compare = pb::Compare {
        key: "cold/".into(),
        range_end: "cold0".into(),
        target: CompareTarget::Value.into(),
        result: CompareResult::NotEqual.into(),
        target_union: Some(TargetUnion::Value("".into())),
    };
    let request = Some(Request::RequestPut(pb::PutRequest {
        key: "compared".into(),
        ..Default::default()
    }));
    let txn = pb::TxnRequest {
        compare: vec![compare],
        success: vec![pb::RequestOp { request }],
        failure: Vec::new(),
    };
    eventually("the compare", || async {
        member.kv().txn(txn.clone()).await.ok()
    })
    .await;
}

async fn wait_for_disk_fault(member: &Member) {
    let has_fault = || async { (member.page("/readyz/disk").await.0 != 200).then_some(()) };
    eventually("a disk fault", has_fault).await;
}

/// Replaces the keys by pipes without a writer, which nobody can open. New clients must get in.
async fn hang_tls_files(world: &World, index: usize) {
    let member = &world.cluster.members[index];
    for name in ["server.key", "peer.key"] {
        let pipe = make_pipe(member.folder().join("pipe"));
        fs::rename(pipe, member.folder().join(name)).unwrap();
    }

    let url = format!("https://127.0.0.1:{}", world.tls_ports[index]);
    let session = Session::with_certificate(&url, &world.authority.file(""), "peer").unwrap();
    let status = || async { session.call("Maintenance/Status", json!({})).await.ok() };
    eventually("a call over TLS", status).await;
    assert!(member.log().contains("the TLS files do not open"));
}
