//! Moves three members under mutual TLS from etcd to Ballast and back, at the same addresses, while
//! a real kube-apiserver writes and watches. It prints how long writes paused.
//!
//! `BALLAST_ROUNDS` is the live data in MB.

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::host::pki::Pki;
use ballast_e2e::kubernetes::loopback::{self, ApiServer};
use ballast_e2e::kubernetes::traffic::Traffic;
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::{MemberConfig, Program, StoreServer, free_port};
use ballast_e2e::suites::rounds;
use ballast_e2e::wait::{TIMEOUT, wait_for};
use ballast_testkit::process::ServerProcess;
use rustix::process::Signal;

use super::control_plane::overwrite;
use super::support::{STOP_NOW, ballast, creating};

/// The addresses that stay, whichever store has them. The test itself uses a plain client port.
struct Places {
    pki: Pki,
    members: Vec<(MemberConfig, String)>,
}

impl Places {
    fn urls(&self) -> String {
        let urls: Vec<_> = self.members.iter().map(|(_, url)| url.as_str()).collect();
        urls.join(",")
    }

    fn file(&self, flag: &str, name: &str) -> String {
        format!("--{flag}={}", self.pki.file(name).display())
    }

    /// A member of the cluster that has the first `size` places.
    fn member(&self, program: &Program, index: usize, size: usize) -> Result<StoreServer> {
        let (mut config, url) = self.members[index].clone();
        let listed: Vec<_> = self.members[..size]
            .iter()
            .map(|it| it.0.initial())
            .collect();
        config.initial_cluster = Some(listed.join(","));
        let mut flags = vec![format!(
            "--listen-client-urls=http://{},{url}",
            config.client
        )];
        for port in ["", "peer-"] {
            flags.extend([
                self.file(&format!("{port}cert-file"), "server.crt"),
                self.file(&format!("{port}key-file"), "server.key"),
                self.file(&format!("{port}trusted-ca-file"), "ca.crt"),
                format!("--{port}client-cert-auth"),
            ]);
        }
        let flags: Vec<_> = flags.iter().map(String::as_str).collect();
        StoreServer::prepare_at(program, &flags, config)
    }

    /// Replaces the old members by three of `program`.
    async fn replace(&self, old: &mut Vec<StoreServer>, program: &Program) -> Result<()> {
        let mut first = self.member(program, 0, 1)?;
        let files = [
            ("cacert", "ca.crt"),
            ("cert", "admin.crt"),
            ("key", "admin.key"),
        ];
        let files = files.map(|(flag, name)| self.file(flag, name)).join(" ");
        let source = format!("--endpoints={} {files}", self.urls());
        let (mut follow, cutover) = if program.is_etcd() {
            let back = format!(
                "mirror back {source} --prove-with={}",
                program.path.display()
            );
            (creating(&first, &back), format!("{back} --cutover"))
        } else {
            let dir = first.data_dir();
            let run = format!("mirror run {source} --data-dir={}", dir.display());
            (ballast(&run), format!("mirror cutover {source}"))
        };
        let mut mirror = ServerProcess::spawn(&mut follow)?;
        let is_ready = if program.is_etcd() {
            "has a new base"
        } else {
            "the mirror equals its source"
        };
        mirror.wait_for_log(is_ready).await?;
        mirror.signal(Signal::TERM)?;
        ensure!(mirror.wait_exit(TIMEOUT).await?.success(), mirror.log());

        let mut cutover = ServerProcess::spawn(creating(&first, &cutover).arg("--await-stop"))?;
        cutover.wait_for_log(STOP_NOW).await?;
        old.iter_mut().try_for_each(StoreServer::kill)?;
        ensure!(cutover.wait_exit(TIMEOUT).await?.success(), cutover.log());
        first.restart().await?;
        let cluster = first.client()?.cluster;
        *old = vec![first];
        for index in 1..self.members.len() {
            let mut member = self.member(program, index, index + 1)?;
            let request = pb::MemberAddRequest {
                peer_ur_ls: vec![member.peer_url()],
                is_learner: true,
            };
            let add = || async {
                Ok(cluster
                    .clone()
                    .member_add(request.clone())
                    .await?
                    .into_inner()
                    .member)
            };
            let id = wait_for("a learner is added", TIMEOUT, add).await?.id;
            member.set_config(MemberConfig {
                joins: true,
                ..member.config().clone()
            });
            member.spawn()?;
            let promote = || async {
                Ok(Some(
                    cluster
                        .clone()
                        .member_promote(pb::MemberPromoteRequest { id })
                        .await?,
                ))
            };
            wait_for("the learner is promoted", TIMEOUT, promote).await?;
            member.wait_ready(TIMEOUT).await?;
            old.push(member);
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_move_in_and_back_and_one_watch_sees_every_write_once() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = |name| {
        let config = MemberConfig {
            peer_scheme: "https",
            ..MemberConfig::on_loopback(name)
        };
        (config, format!("https://127.0.0.1:{}", free_port()))
    };
    let places = Places {
        pki: loopback::create_pki(folder.path())?,
        members: ["a", "b", "c"].map(place).to_vec(),
    };
    let (etcd, mut members) = (Program::etcd()?, Vec::new());
    for index in 0..3 {
        members.push(places.member(&etcd, index, 3)?);
        members[index].spawn()?;
    }
    members[0].wait_ready(TIMEOUT).await?;
    overwrite(&members[0].client()?, rounds(2, 105), 1).await?;
    let flags = [
        format!("--etcd-servers={}", places.urls()),
        places.file("etcd-cafile", "ca.crt"),
        places.file("etcd-certfile", "admin.crt"),
        places.file("etcd-keyfile", "admin.key"),
    ];
    let api = ApiServer::start(&places.pki, &flags).await?;
    let traffic = Traffic::start(api.client.clone(), rounds(20, 100).min(100) as u32).await?;
    for program in [Program::under_test()?, etcd] {
        places.replace(&mut members, &program).await?;
        let pause = traffic.pause().await?;
        say(&format!(
            "to {}: writes paused for {pause:.1?}",
            program.name
        ));
    }
    say(&traffic.verify().await?);
    Ok(())
}
