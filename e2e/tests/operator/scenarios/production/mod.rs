//! Runs every command of `kubectl ballast` on the sample `production.yaml`, under two real tenants.
//!
//! Promises: the step fails if the plugin has a command that no part runs, if a message leaves out
//! the namespace, or if a store of the same name in the default namespace is touched. A part that
//! fails does not hide the later ones, as long as the store settles.

mod administrator;
mod bystander;
mod inspection;
mod maintenance;
mod objects;
mod restores;
mod scope;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::wait::now;

use self::administrator::Administrator;
use super::hosting::{adapted, prepare};
use super::store::Store;
use super::tenants::guide::{expect_apart, in_tenant, start_api_servers};
use super::world::{is, list, until};

const SAMPLE: &str = include_str!("../../../../../docs/kubernetes/samples/production.yaml");
const TENANTS: [&str; 2] = ["team-a", "team-b"];

type Part = fn(&Administrator<'_>) -> Result<()>;

const PARTS: &[(&str, Part)] = &[
    ("a scheduled backup", await_scheduled_backup),
    // The tenants come afterwards, because a loss calls for a restart of all clients.
    ("accept-loss", restores::accept_loss),
    ("the tenants start", start_tenants),
    ("status, fleet and members", inspection::health),
    ("top and shell", inspection::contents),
    ("backup, backups and verify", inspection::backups),
    ("undelete with the archive", objects::with_archive),
    ("undelete with --ignore-archive", objects::ignoring_archive),
    ("undelete without the archiver", objects::without_archiver),
    ("move-leader", maintenance::move_leader),
    ("defrag", maintenance::defragment),
    ("restart", maintenance::restart),
    ("fence and unfence", maintenance::fence),
    ("replace", maintenance::replace),
    ("restore as a new store", restores::as_new_store),
    ("restore in place", restores::in_place),
    ("recover", restores::recover),
    ("report", inspection::report),
    ("the tenants are served apart", expect_tenants_served),
];

pub(crate) fn create(store: &Store<'_>) -> Result<()> {
    prepare(store)?;
    store.apply(&adapted(store, SAMPLE))?;
    store.settle()
}

pub(crate) fn run_every_command(store: &Store<'_>) -> Result<()> {
    let admin = Administrator::new(store);
    bystander::during(store, || admin.while_reading_status(|| run_parts(&admin)))?;
    admin.verdict()
}

fn run_parts(admin: &Administrator<'_>) -> Result<()> {
    for (name, part) in PARTS {
        let start = now();
        if let Err(error) = part(admin) {
            admin.note_fault(format!("{name}: {error:#}"));
        }
        admin.store.settle().context(*name)?;

        let seconds = start.elapsed().as_secs();
        admin.store.say(&format!("{name:<32} {seconds:>3} s"));
    }
    Ok(())
}

/// The schedule is shortened until it has made one backup, which the operator tests unasked.
fn await_scheduled_backup(admin: &Administrator<'_>) -> Result<()> {
    let store = admin.store;
    store.patch("backup: {schedule: '* * * * *'}")?;
    store.wait_status("a backup", |status| status["lastBackup"].is_object())?;
    store.apply(&adapted(store, SAMPLE))?;

    until("the backup's restore test passes", || {
        let backups = store.get_custom("storebackups")?;
        let mut all = list(&backups["items"]).iter();
        let has_passed = all.any(|backup| backup["status"]["verified"]["outcome"] == "Passed");
        ensure!(has_passed, "{backups}");
        Ok(())
    })?;
    expect_protected(store)
}

/// Waits until every feature of the sample reports that it works.
fn expect_protected(store: &Store<'_>) -> Result<()> {
    let good = [
        "Ready",
        "Encrypted",
        "Authenticated",
        "Archiving",
        "BackupReady",
        "BackupVerified",
    ];
    let bad = ["Degraded", "WritesLost", "AuthWarning"];

    until("the store is healthy and protected", || {
        let status = store.status()?;
        let is_protected = good.iter().all(|condition| is(&status, condition))
            && !bad.iter().any(|condition| is(&status, condition));
        ensure!(is_protected, "{}", status["conditions"]);
        Ok(())
    })
}

fn start_tenants(admin: &Administrator<'_>) -> Result<()> {
    start_api_servers(admin.store)?;
    for tenant in TENANTS {
        in_tenant(admin.store, tenant, "create namespace shop")?;
    }
    Ok(())
}

fn expect_tenants_served(admin: &Administrator<'_>) -> Result<()> {
    for tenant in TENANTS {
        in_tenant(admin.store, tenant, "-n shop create configmap at-the-end")?;
    }
    expect_apart(admin.store)?;
    expect_protected(admin.store)
}
