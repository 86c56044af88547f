//! Imports and exports the data directories of members that were killed.

use std::fs;

use anyhow::Result;
use ballast_api::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use ballast_e2e::checks::crash_rounds::hash;
use ballast_e2e::host::command::stdout;
use ballast_e2e::servers::store_server::{MemberConfig, Program, StoreServer};

use super::support::{
    ROOT, creating, ctl, enable_auth, fails, grant, granted_ttl, import, import_fails, new_member,
    start_with_auth,
};

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_are_only_in_etcds_log_are_imported_and_refused_ones_are_not() -> Result<()> {
    let mut etcd = StoreServer::start(&Program::etcd()?, &[]).await?;
    ctl(&etcd, "", "put a 1; put a 2; put b 1")?;
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 1,
        alarm: AlarmType::Nospace.into(),
    };
    etcd.client()?.maintenance.alarm(alarm).await?;
    etcd.stop().await?;
    let database = etcd.data_dir().join("member/snap/db");
    let early = fs::read(&database)?;
    etcd.restart().await?;
    assert!(ctl(&etcd, "", "put refused 1").is_err());
    ctl(&etcd, "", "alarm disarm; auth status; compact 3; del b")?;
    grant(&etcd, 7, 700).await?;
    grant(&etcd, 8, 800).await?;
    ctl(
        &etcd,
        "",
        "put c 1 --lease=7; put d 1 --lease=8; lease revoke 8; put last 1",
    )?;
    let expected = hash(&etcd.client()?, 0).await?;
    import_fails(&etcd.data_dir(), "stop etcd first")?;
    etcd.kill()?;
    fs::write(&database, early)?;

    let ours = import(&etcd.data_dir()).await?;
    assert_eq!(hash(&ours.client()?, 0).await?, expected);
    assert_eq!(
        (granted_ttl(&ours, 7).await?, granted_ttl(&ours, 8).await?),
        (700, 0)
    );

    fails(creating(&ours, "import").arg(etcd.data_dir()), "not empty")?;
    import_fails(&database, "without its log")?;
    import_fails(&etcd.log_path(), "not a complete snapshot")?;
    let elsewhere = etcd.folder().join("wal");
    fs::rename(etcd.data_dir().join("member/wal"), &elsewhere)?;
    import_fails(&etcd.data_dir(), "--source-wal-dir")?;
    stdout(
        creating(&new_member()?, "import")
            .arg("--source-wal-dir")
            .args([elsewhere, etcd.data_dir()]),
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn users_that_are_only_in_etcds_log_are_in_force_after_an_import_and_an_export() -> Result<()>
{
    let mut etcd = StoreServer::start(&Program::etcd()?, &["--bcrypt-cost=4"]).await?;
    etcd.stop().await?;
    let database = etcd.data_dir().join("member/snap/db");
    let early = fs::read(&database)?;
    etcd.restart().await?;
    enable_auth(&etcd)?;
    ctl(&etcd, "--user=app:first", "put app/1 allowed")?;
    assert!(ctl(&etcd, "", "put app/2 anonymous").is_err());
    let state = |server: &StoreServer| {
        ctl(server, "--user=app:first", "get app/1")?;
        assert!(ctl(server, "--user=app:first", "put app0 denied").is_err());
        ctl(server, ROOT, "get app --prefix; auth status; role get app")
    };
    let expected = state(&etcd)?;
    etcd.kill()?;
    fs::write(&database, early)?;

    let mut ours = new_member()?;
    stdout(creating(&ours, "import").arg(etcd.data_dir()))?;
    start_with_auth(&mut ours).await?;
    assert_eq!(state(&ours)?, expected);
    ours.kill()?;
    let mut back = StoreServer::prepare(&Program::etcd()?, &[])?;
    stdout(creating(&back, "export").arg(ours.data_dir()))?;
    start_with_auth(&mut back).await?;
    assert_eq!(state(&back)?, expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exported_etcd_has_the_logs_last_writes_and_passes_them_to_a_new_member() -> Result<()> {
    let flags = ["--backend-batch-interval=1h"];
    let mut ours = StoreServer::start(&Program::under_test()?, &flags).await?;
    grant(&ours, 7, 700).await?;
    ctl(
        &ours,
        "",
        "put a 1; put a 2; compact 3; put b 1 --lease=7; del a",
    )?;
    let expected = hash(&ours.client()?, 0).await?;
    let mut first = StoreServer::prepare(&Program::etcd()?, &[])?;
    fails(creating(&first, "export").arg(ours.data_dir()), "in use")?;
    assert!(!first.data_dir().exists());
    ours.kill()?;
    stdout(creating(&first, "export").arg(ours.data_dir()))?;
    first.set_environment("ETCD_VERIFY", "all");
    first.restart().await?;
    assert_eq!(granted_ttl(&first, 7).await?, 700);

    let mut config = MemberConfig::on_loopback("second");
    config.initial_cluster = Some(format!("{},{}", first.config().initial(), config.initial()));
    config.joins = true;
    first.client()?.wait_storage_version().await?;
    ctl(
        &first,
        "",
        &format!("member add second --peer-urls={}", config.peer_url()),
    )?;
    let mut second = StoreServer::prepare_at(&Program::etcd()?, &[], config)?;
    second.restart().await?;
    assert_eq!(hash(&second.client()?, 0).await?, expected);

    // This member's log starts with the leader's snapshot.
    second.kill()?;
    let again = import(&second.data_dir()).await?;
    assert_eq!(hash(&again.client()?, 0).await?, expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_log_directory_is_refused_and_different_exports_get_different_ids() -> Result<()> {
    let mut sources = Vec::new();
    for commands in ["put a 1", "put a 1; role add r; role add s; role add t"] {
        let mut etcd = StoreServer::start(&Program::etcd()?, &[]).await?;
        ctl(&etcd, "", commands)?;
        etcd.stop().await?;
        sources.push(etcd);
    }
    let foreign = [
        sources[1].data_dir().join("member/wal"),
        sources[0].data_dir(),
    ];
    fails(
        creating(&new_member()?, "import")
            .arg("--source-wal-dir")
            .args(foreign),
        "is not in this database's cluster",
    )?;

    let (target, mut ids) = (new_member()?, Vec::new());
    for source in &sources {
        let ours = new_member()?;
        stdout(creating(&ours, "import").arg(source.data_dir()))?;
        let mut typo = creating(&target, "export --source-wal-dir=typo");
        fails(typo.arg(ours.data_dir()), "typo has no log")?;
        let printed = stdout(creating(&target, "export").arg(ours.data_dir()))?;
        let mut parts = printed.split([',', ';']);
        ids.push(
            parts
                .find(|part| part.contains("cluster ID"))
                .map(str::to_owned),
        );
        fs::remove_dir_all(target.data_dir())?;
    }
    assert_ne!(ids[0], ids[1]);
    Ok(())
}
