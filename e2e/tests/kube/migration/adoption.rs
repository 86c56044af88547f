//! Starts etcd on directories of Ballast, and Ballast on directories of etcd.

use std::fs;
use std::path::Path;

use anyhow::Result;
use ballast_e2e::checks::crash_rounds::hash;
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::tools;
use ballast_e2e::servers::store_server::{MemberConfig, Program, StoreServer};
use ballast_e2e::wait::{TIMEOUT, wait_for_blocking};

use super::control_plane::overwrite;
use super::support::{ballast, creating, ctl, endpoints, fails, import, new_member, start_mirror};

const ADOPT: &str = "--adopt-etcd-data";

/// Starts the other program on the member's directory and addresses.
async fn change_image(member: &mut StoreServer, program: &Program, flags: &[&str]) -> Result<()> {
    member.set_program(program);
    member.set_flags(flags);
    member.restart().await
}

async fn etcd_with_a_key() -> Result<StoreServer> {
    let etcd = StoreServer::start(&Program::etcd()?, &[]).await?;
    ctl(&etcd, "", "put greeting hello")?;
    Ok(etcd)
}

/// The names and the checksums of all files.
fn contents(dir: &Path) -> Result<String> {
    let mut sums = std::process::Command::new("sh");
    stdout(
        sums.args(["-c", "find . -type f -exec cksum {} + | sort"])
            .current_dir(dir),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_does_not_start_on_any_directory_of_ballast_and_changes_nothing() -> Result<()> {
    let (mut etcd, ours) = (etcd_with_a_key().await?, Program::under_test()?);
    let (expected, snapshot) = (
        hash(&etcd.client()?, 0).await?,
        etcd.folder().join("snapshot.db"),
    );
    stdout(
        ballast("snapshot save")
            .arg(&snapshot)
            .arg(endpoints(&etcd)),
    )?;
    let mut mirrored = new_member()?;
    start_mirror(&etcd, &mirrored, "").await?.kill()?;
    assert!(
        change_image(&mut mirrored, &Program::etcd()?, &[])
            .await
            .is_err()
    );
    stdout(creating(&mirrored, "mirror cutover").arg(endpoints(&etcd)))?;
    etcd.kill()?;

    let (imported, restored) = (new_member()?, new_member()?);
    stdout(creating(&imported, "import").arg(&snapshot))?;
    stdout(creating(&restored, "snapshot restore --bump-revision=0").arg(&snapshot))?;
    let (mut used, mut with_placeholder) = (import(&snapshot).await?, import(&snapshot).await?);
    used.kill()?;
    with_placeholder.kill()?;
    change_image(&mut with_placeholder, &ours, &["--snap-db-placeholder"]).await?;
    with_placeholder.kill()?;
    assert!(with_placeholder.data_dir().join("member/snap/db").is_file());
    for mut member in [mirrored, imported, restored, used, with_placeholder] {
        let before = contents(&member.data_dir())?;
        assert!(
            change_image(&mut member, &Program::etcd()?, &[])
                .await
                .is_err()
        );
        assert_eq!(contents(&member.data_dir())?, before);
        change_image(&mut member, &ours, &[]).await?;
        assert_eq!(hash(&member.client()?, 0).await?, expected);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_etcd_left_in_an_earlier_releases_directory_go_aside_unless_they_hold_keys()
-> Result<()> {
    let (mut etcd, ours) = (etcd_with_a_key().await?, Program::under_test()?);
    etcd.kill()?;
    for script in ["get greeting", "put other 1"] {
        let mut member = new_member()?;
        stdout(creating(&member, "import").arg(etcd.data_dir()))?;
        // As earlier releases left it. etcd's writes are then only in its log.
        fs::remove_dir_all(member.data_dir().join("member/snap"))?;
        change_image(
            &mut member,
            &Program::etcd()?,
            &["--backend-batch-interval=1h"],
        )
        .await?;
        ctl(&member, "", script)?;
        member.kill()?;
        let other = new_member()?;
        fails(
            creating(&other, "import").arg(member.data_dir()),
            "holds a database of ballast",
        )?;
        let started = change_image(&mut member, &ours, &[ADOPT]).await;
        if script.starts_with("put") {
            assert!(started.is_err() && member.log().contains("the data of two stores"));
            for name in ["snap", "wal"] {
                fs::rename(
                    member.data_dir().join("member").join(name),
                    member.folder().join(name),
                )?;
            }
            member.restart().await?;
        } else {
            assert!(member.data_dir().join("member.etcd/snap/db").is_file());
        }
        assert_eq!(ctl(&member, "", "get greeting")?, "greeting\nhello\n");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_is_adopted_despite_kills_and_its_original_is_kept() -> Result<()> {
    let mut member = StoreServer::prepare(&Program::etcd()?, &[])?;
    let (dir, log) = (member.data_dir(), member.folder().join("log"));
    let wal_dir = format!("--wal-dir={}", log.display());
    change_image(&mut member, &Program::etcd()?, &[&wal_dir]).await?;
    overwrite(&member.client()?, 4, 1).await?;
    let expected = hash(&member.client()?, 0).await?;
    member.kill()?;

    // The quota is checked only after the whole import, and etcd must serve after that too.
    let too_small = [&wal_dir, ADOPT, "--quota-backend-bytes=1000"];
    let refused = change_image(&mut member, &Program::under_test()?, &too_small).await;
    assert!(refused.is_err() && member.log().contains("etcd can start again"));
    change_image(&mut member, &Program::etcd()?, &[&wal_dir]).await?;
    assert_eq!(hash(&member.client()?, 0).await?, expected);
    member.kill()?;
    let original = (contents(&dir.join("member"))?, contents(&log)?);

    let refused = change_image(&mut member, &Program::under_test()?, &[&wal_dir]).await;
    assert!(refused.is_err() && member.log().contains(ADOPT));
    member.set_flags(&[&wal_dir, ADOPT]);
    member.spawn()?;
    let is_staged = || {
        Ok(
            (dir.join("member.adopting/db").exists() || dir.join("member.etcd").exists())
                .then_some(()),
        )
    };
    wait_for_blocking("the import begins", TIMEOUT, is_staged)?;
    member.kill()?;
    member.restart().await?;
    member.kill()?;
    // As after a kill just behind the exchange.
    fs::rename(dir.join("member.etcd"), dir.join("member.adopting"))?;
    member.restart().await?;
    assert_eq!(hash(&member.client()?, 0).await?, expected);
    let kept = (dir.join("member.etcd"), log.join("wal.etcd"));
    assert_eq!((contents(&kept.0)?, contents(&kept.1)?), original);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_is_adopted_until_it_has_run_and_a_fenced_member_never() -> Result<()> {
    let (mut etcd, ours) = (etcd_with_a_key().await?, Program::under_test()?);
    ctl(&etcd, "", "snapshot save snapshot.db")?;
    let expected = hash(&etcd.client()?, 0).await?;
    for program in [Program::under_test()?, Program::etcd()?] {
        let configs = ["a", "b"].map(MemberConfig::on_loopback);
        let all = configs.each_ref().map(MemberConfig::initial).join(",");
        let flags: &[&str] = if program.is_etcd() { &[] } else { &[ADOPT] };
        let mut members = Vec::new();
        for mut config in configs {
            config.initial_cluster = Some(all.clone());
            let mut member = StoreServer::prepare_at(&program, flags, config)?;
            let mut restore = std::process::Command::new(tools::path("etcdutl")?);
            restore.args(creating(&member, "snapshot restore").get_args());
            stdout(restore.arg(etcd.folder().join("snapshot.db")))?;
            member.spawn()?;
            members.push(member);
        }
        for member in &mut members {
            member.wait_ready(TIMEOUT).await?;
            assert_eq!(hash(&member.client()?, 0).await?, expected);
        }
        if program.is_etcd() {
            let member = &mut members[0];
            member.kill()?;
            let before = contents(&member.data_dir())?;
            assert!(change_image(member, &ours, &[ADOPT]).await.is_err());
            assert!(
                member.log().contains("an etcd cluster of 2"),
                "{}",
                member.log_tail()
            );
            assert_eq!(contents(&member.data_dir())?, before);
        }
    }

    let mirrored = new_member()?;
    start_mirror(&etcd, &mirrored, "").await?.kill()?;
    stdout(creating(&mirrored, "mirror cutover").arg(endpoints(&etcd)))?;
    etcd.kill()?;
    assert!(change_image(&mut etcd, &ours, &[ADOPT]).await.is_err());
    assert!(etcd.log().contains("a cut-over has replaced it"));
    Ok(())
}
