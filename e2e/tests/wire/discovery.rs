//! Founds a cluster from DNS SRV records, and lets a tool find it there.
//!
//! The members and the test's DNS server run in a network namespace that has only loopback.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use ballast_e2e::host::netns::NetworkNamespace;
use ballast_e2e::servers::names::rdata::SRV;
use ballast_e2e::servers::names::{NameServer, RData, RecordType, ResponseCode};
use ballast_e2e::servers::store_server::{Program, etcdctl_at};
use ballast_testkit::process::{READY, ServerProcess, listen_flags};

/// Member `n` is `mN.store.test`, at 127.0.0.N. Member 3 uses TLS.
fn records(name: &str, kind: RecordType) -> Option<Vec<RData>> {
    let srv = |host: &str, port| {
        Some(RData::SRV(SRV::new(
            0,
            0,
            port,
            format!("{host}.store.test.").parse().ok()?,
        )))
    };
    match name.strip_suffix(".store.test.")? {
        "_etcd-server-blue._tcp" => Some(vec![srv("m2", 2380)?, srv("M1", 2380)?]),
        "_etcd-server-ssl-blue._tcp" => Some(vec![srv("m3", 2380)?]),
        "_etcd-client-blue._tcp" => Some(vec![srv("m2", 2379)?]),
        host => {
            let address = Ipv4Addr::new(127, 0, 0, host.strip_prefix('m')?.parse().ok()?);
            Some(Vec::from_iter(
                (kind == RecordType::A).then(|| RData::A(address.into())),
            ))
        }
    }
}

/// The binary under test, with the `resolv.conf` in `folder`.
fn ballast(folder: &Path) -> Result<Command> {
    let script = r#"mount --bind resolv.conf /etc/resolv.conf && exec "$@""#;
    let mut command = Command::new("unshare");
    command
        .current_dir(folder)
        .args(["--mount", "sh", "-c", script, "sh"])
        .arg(Program::under_test()?.path);
    Ok(command)
}

fn assert_tools_use_the_records(folder: &Path) -> Result<()> {
    for (flag, expected) in [
        ("--insecure-discovery", "Snapshot saved"),
        ("--insecure-discovery=false", "list no member with TLS"),
        (
            "--discovery-srv=other.test",
            "_tcp.other.test list no member",
        ),
        ("--endpoints=127.0.0.9:1", "connect to http://127.0.0.9:1"),
    ] {
        let output = ballast(folder)?
            .env("ETCDCTL_DISCOVERY_SRV", "store.test")
            .args([
                "snapshot",
                "save",
                "s.db",
                "--discovery-srv-name=blue",
                flag,
            ])
            .output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(printed.contains(expected), "{flag}: {printed}");
    }
    Ok(())
}

fn found_and_restart() -> Result<()> {
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("resolv.conf"), "nameserver 127.0.0.1\n")?;
    let healthy = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&healthy);
    // Until `healthy` is set, the query for members with TLS fails.
    let _server = NameServer::start("127.0.0.1", move |name, kind| {
        if name.contains("-ssl") && !shared.load(Ordering::SeqCst) {
            return Err(ResponseCode::ServFail);
        }
        records(name, kind).ok_or(ResponseCode::NXDomain)
    })?;
    let start = |n: u8| {
        let peer = format!(
            "{}://127.0.0.{n}:2380",
            if n == 3 { "https" } else { "http" }
        );
        ServerProcess::spawn(
            ballast(folder.path())?
                .args([
                    format!("--name=m{n}"),
                    format!("--initial-advertise-peer-urls={peer}"),
                ])
                .args(listen_flags(&format!("http://127.0.0.{n}:2379"), &peer))
                .args([
                    "--discovery-srv=store.test",
                    "--discovery-srv-name=blue",
                    "--peer-auto-tls",
                ]),
        )
    };
    let mut members = [start(1)?, start(2)?, start(3)?];
    // Half of the records must not found a smaller cluster.
    members[0].wait_for_log_blocking("error querying DNS SRV records")?;
    healthy.store(true, Ordering::SeqCst);
    for member in &mut members {
        member.wait_for_log_blocking(READY)?;
    }
    let list = etcdctl_at(
        "127.0.0.1:2379",
        folder.path(),
        &["member", "list", "--command-timeout=60s"],
        "",
    )?
    .ok()?;
    for member in ["m1, http://m1", "m2, http://m2", "m3, https://m3"] {
        ensure!(
            list.contains(&format!("started, {member}.store.test:2380")),
            "{list}"
        );
    }
    assert_tools_use_the_records(folder.path())?;
    start(4)?.wait_for_log_blocking("cannot find local etcd member")?;

    // A member with data does not need the records.
    healthy.store(false, Ordering::SeqCst);
    members[0].kill()?;
    start(1)?.wait_for_log_blocking(READY)
}

#[test]
fn members_find_each_other_in_srv_records() -> Result<()> {
    let namespace = NetworkNamespace::temporary("dns");
    namespace.add()?;
    let outcome = namespace.inside(found_and_restart);
    namespace.delete()?;
    outcome?
}
