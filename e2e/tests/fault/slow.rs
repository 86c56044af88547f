//! Slows down disks, links and names under TLS, and checks the service and what the members say.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_e2e::faults::network::{Links, Network};
use ballast_e2e::load::service::{self, Offer};
use ballast_e2e::servers::archiver::Archive;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::Program;
use ballast_e2e::wait::{TIMEOUT, wait_for};
use ballast_testkit::http;

const NO_CHANGE: &str = "No flags need to change.";

/// Runs `test` on three members that know each other by name.
fn with_members(test: impl AsyncFnOnce(&mut Members) -> Result<()> + Send) -> Result<()> {
    Network::run(|network| async {
        let mut setup = Setup::new(Program::under_test()?, &[]);
        (setup.network, setup.power_cut_fs) = (Some(network), true);
        setup.use_name_server()?;
        setup.use_peer_tls()?;
        test(&mut Members::start(setup, 3).await?).await
    })
}

fn endpoints(members: &Members) -> String {
    let all: Vec<String> = members.iter().map(|member| member.endpoint()).collect();
    all.join(",")
}

/// Whether `ballast doctor` is content, and what it prints.
async fn doctor(argument: &str) -> Result<(bool, String)> {
    let mut command = Command::new(Program::under_test()?.path);
    command.env_clear().args(["doctor", argument]);
    let output = tokio::process::Command::from(command).output().await?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    Ok((output.status.success(), printed))
}

/// Waits until the member's metric, its log and the doctor all name the cause. Writes go on
/// meanwhile, since an idle member measures no syncs.
async fn wait_until_named(
    members: &mut Members,
    index: usize,
    labels: &str,
    text: &str,
) -> Result<String> {
    let (client, endpoint) = (members.client(index)?, members[index].endpoint());
    let all = format!("--endpoints={}", endpoints(members));
    let printed = wait_for(text, TIMEOUT, || async {
        let _ = service::put(&client, "named".to_owned(), 10).await;
        let (_, metrics) = http::get(&format!("http://{endpoint}/metrics")).await?;
        ensure!(
            metrics.contains(&format!("ballast_slow{{{labels}}} 1")),
            "no metric"
        );
        let (_, printed) = doctor(&all).await?;
        ensure!(printed.contains(text), "{printed}");
        ensure!(members[index].log().contains(text), "no warning");
        Ok(Some(printed))
    });
    printed.await
}

#[test]
fn a_slow_disk_link_and_name_server_are_each_named() -> Result<()> {
    with_members(async |members| {
        members[1].set_sync_time(Duration::from_millis(450))?;
        let labels = r#"cause="disk",member="m2",peer="""#;
        let printed = wait_until_named(members, 1, labels, "the disk of m2 is slow").await?;
        ensure!(
            printed.contains("Set on every member: --heartbeat-interval="),
            "{printed}"
        );
        ensure!(printed.contains("clock difference"), "{printed}");
        let disk = members[1].data_dir().with_file_name("");
        let (_, printed) = doctor(&disk.to_string_lossy()).await?;
        ensure!(printed.contains("is slow: syncs take up to"), "{printed}");
        members[1].set_sync_time(Duration::ZERO)?;

        let far = Links {
            round_trip: Duration::from_millis(400),
            ..Links::default()
        };
        members.setup.network()?.set(&far)?;
        let (labels, text) = (
            r#"cause="link",member="m1",peer="m3""#,
            "between m1 and m3 is slow",
        );
        let printed = wait_until_named(members, 0, labels, text).await?;
        ensure!(
            printed.contains("too slow for --election-timeout=1000"),
            "{printed}"
        );
        members.setup.network()?.set(&Links::default())?;

        let names = members.setup.name_server.clone().expect("it was started");
        names.answer_after(Some(Duration::from_millis(1500)));
        let labels = r#"cause="name_lookup",member="m3",peer="m1""#;
        wait_until_named(members, 2, labels, "m3 is slow to look up the name of m1").await?;
        names.answer_after(Some(Duration::ZERO));

        let (all, client) = (
            format!("--endpoints={}", endpoints(members)),
            members.client(1)?,
        );
        wait_for("the doctor is content", TIMEOUT, || async {
            service::put(&client, "named".to_owned(), 10).await?;
            let (is_content, printed) = doctor(&all).await?;
            ensure!(is_content && printed.contains(NO_CHANGE), "{printed}");
            Ok(Some(()))
        })
        .await
    })
}

#[test]
fn slow_members_serve_pass_their_probes_and_are_archived() -> Result<()> {
    with_members(async |members| {
        let (folder, clients) = (tempfile::tempdir()?, members.clients()?);
        let archive = Archive::in_directory(folder.path())?;
        let lease = service::grant(&clients[0], 10).await?;
        for member in members.iter() {
            member.set_sync_time(Duration::from_millis(600))?;
        }
        members.setup.network()?.set(&Links {
            round_trip: Duration::from_millis(200),
            ..Links::default()
        })?;
        let mut archiver = archive.start(&endpoints(members), &["--interval=1s"])?;
        let offer = Offer {
            patience: Duration::from_secs(10),
            ..Offer::for_seconds(15)
        };
        let service = service::measure(&clients, offer, lease).await;
        for kind in [service.writes, service.reads, service.renewals] {
            ensure!(kind.served * 10 >= kind.sent * 9, "{service:?}");
        }
        for member in members.iter() {
            for probe in ["livez", "readyz"] {
                let (code, body) =
                    http::get(&format!("http://{}/{probe}", member.endpoint())).await?;
                ensure!(code == 200, "/{probe}: {body}");
            }
        }
        let revision = service::put(&clients[0], "last".to_owned(), 10).await?;
        archiver.wait_for_revision(revision).await?;
        archiver.wait_for_proof().await?;
        archiver
            .wait_until("health", |state| state["healthy"] == true)
            .await?;

        // Nor does a disk that hangs get a member restarted.
        members[0].set_sync_time(Duration::from_mins(1))?;
        service::put(&clients[1], "last".to_owned(), 10).await.ok();
        let get =
            async |probe| http::get(&format!("http://{}/{probe}", members[0].endpoint())).await;
        wait_for("the member is not ready", TIMEOUT, || async {
            Ok((get("readyz/disk").await?.0 == 503).then_some(()))
        })
        .await?;
        ensure!(get("livez").await?.0 == 200, "the member is not alive");
        members[0].set_sync_time(Duration::ZERO)
    })
}
