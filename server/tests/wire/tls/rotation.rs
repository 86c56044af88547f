//! Replaces every certificate, key, CA and revocation list of three members while clients write.

use std::cell::{Cell, RefCell};
use std::fs;

use ballast_testkit::ports::free_port;
use ballast_testkit::process::{READY, ServerProcess, listen_flags};
use ballast_testkit::wait::eventually;

use crate::authority::Authority;
use crate::binary::ballast;
use crate::harness::{get, put};

const FLAGS: &str = "
    --cert-file=server.crt --key-file=server.key --trusted-ca-file=ca.crt --client-crl-file=crl
    --peer-cert-file=peer.crt --peer-key-file=peer.key --peer-trusted-ca-file=ca.crt
    --peer-client-cert-file=dial.crt --peer-client-key-file=dial.key --peer-crl-file=crl
    --election-timeout=3000";
const CERTIFICATES: [&str; 4] = ["server", "peer", "dial", "client"];

fn generation() -> Authority {
    let authority = Authority::new();
    for name in CERTIFICATES {
        authority.issue(name, name, &["127.0.0.1"]);
    }
    fs::write(authority.file("crl"), authority.revoke(&[]).der()).unwrap();
    authority
}

/// The files to write, in order. Certificates and keys do not match between two steps.
fn steps(old: &Authority, new: &Authority) -> Vec<(String, Vec<u8>)> {
    let read = |from: &Authority, name: &str| fs::read(from.file(name)).unwrap();
    let mut steps = vec![(
        "ca.crt".to_owned(),
        [read(old, "ca.crt"), read(new, "ca.crt")].concat(),
    )];
    for name in CERTIFICATES {
        steps.extend(
            ["crt", "key"]
                .map(|kind| format!("{name}.{kind}"))
                .map(|file| (file.clone(), read(new, &file))),
        );
    }
    steps.push(("crl".to_owned(), old.revoke(&CERTIFICATES).der().to_vec()));
    steps.push(("ca.crt".to_owned(), read(new, "ca.crt")));
    steps
}

fn start_member(n: usize, live: &Authority, ports: [u16; 3], peers: [u16; 3]) -> ServerProcess {
    let url = |port| format!("https://127.0.0.1:{port}");
    let initial = [0, 1, 2]
        .map(|n| format!("m{n}={}", url(peers[n])))
        .join(",");
    let mut command = ballast();
    command
        .current_dir(live.file(""))
        .args(FLAGS.split_whitespace())
        .args([
            format!("--name=m{n}"),
            format!("--initial-cluster={initial}"),
        ])
        .arg(format!("--initial-advertise-peer-urls={}", url(peers[n])))
        .args(listen_flags(&url(ports[n]), &url(peers[n])));
    ServerProcess::spawn(&mut command).unwrap()
}

#[tokio::test]
async fn no_request_fails_while_all_certificates_are_rotated() {
    let (live, next) = (generation(), generation());
    let [ports, peers] = [(); 2].map(|()| [(); 3].map(|()| free_port()));
    let start = |n| start_member(n, &live, ports, peers);
    let mut members = [0, 1, 2].map(start);
    for member in &mut members {
        member.wait_for_log(READY).await.unwrap();
    }

    let client = RefCell::new(live.client(Some("client")));
    let (rounds, done) = ([0; 3].map(Cell::new), Cell::new(false));
    // Each round writes on a connection from before the rotation, and on a new one.
    let load = async |n: usize| {
        let current = || client.borrow().clone();
        let mut lasting = current().kv(ports[n]).await.unwrap();
        while !done.get() {
            lasting.put(put("k", "v")).await.unwrap();
            current().put(ports[n]).await.unwrap();
            rounds[n].set(rounds[n].get() + 1);
        }
    };
    let rotate = async {
        let mut retired = None;
        for (file, contents) in steps(&live, &next) {
            fs::write(live.file("new"), contents).unwrap();
            fs::rename(live.file("new"), live.file(&file)).unwrap();
            match file.as_str() {
                "ca.crt" => *client.borrow_mut() = live.client(Some("client")),
                "client.key" => retired = Some(client.replace(live.client(Some("client")))),
                _ => {}
            }
            let before = rounds.clone();
            eventually("writes through every member", || async {
                (0..3)
                    .all(|n| rounds[n].get() >= before[n].get() + 3)
                    .then_some(())
            })
            .await;
        }
        done.set(true);
        retired.unwrap()
    };
    let (retired, ..) = tokio::join!(rotate, load(0), load(1), load(2));
    retired.put(ports[0]).await.unwrap_err();

    // A restarted follower needs new peer connections, in both directions, to the other members.
    let read = async |n: usize| {
        next.client(Some("client"))
            .kv(ports[n])
            .await
            .unwrap()
            .range(get("k"))
            .await
            .unwrap()
            .into_inner()
    };
    let header = read(0).await.header.unwrap();
    let follower = usize::from(header.leader_id == header.member_id);
    members[follower].kill().unwrap();
    members[follower] = start(follower);
    members[follower].wait_for_log(READY).await.unwrap();
    assert_eq!(
        read(follower).await.kvs[0].version,
        2 * rounds.iter().map(Cell::get).sum::<i64>()
    );
}
