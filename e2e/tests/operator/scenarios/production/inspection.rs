//! Runs the commands that show a store and its backups, and compares them with the facts.

use anyhow::{Result, ensure};
use ballast_e2e::kubernetes::s3;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

use super::{Administrator, TENANTS, expect_protected};
use crate::scenarios::advice::quoted;
use crate::scenarios::archive::IDENTITY;
use crate::scenarios::world::{list, text, until};

pub(super) fn health(admin: &Administrator<'_>) -> Result<()> {
    let store = admin.store;
    expect_protected(store)?;

    let status = admin.run("status store")?;
    status.says(&format!("{}/store", store.namespace))?;
    status.says("3/3 members")?;
    status.says("limited to its permissions")?;

    let fleet = admin.json("fleet -A")?;
    for (namespace, members) in [(store.namespace, "3/3"), ("default", "1/1")] {
        let is_listed = list(&fleet).iter().any(|row| {
            row["namespace"] == namespace && row["name"] == store.name && row["members"] == members
        });
        ensure!(is_listed, "{fleet}");
    }

    // The plugin does not wait long for a member on a loaded machine.
    until("every member tells its revision", || {
        let members = admin.json("members store")?;
        let has_answered = |member: &&Value| member["live"]["revision"].is_i64();
        ensure!(
            list(&members).iter().filter(has_answered).count() == 3,
            "{members}"
        );
        Ok(())
    })
}

pub(super) fn contents(admin: &Administrator<'_>) -> Result<()> {
    let top = admin.json("top store --depth 1")?;
    for tenant in TENANTS {
        let is_of_tenant = |row: &Value| row["prefix"] == format!("/{tenant}/");
        ensure!(list(&top["prefixes"]).iter().any(is_of_tenant), "{top}");
        ensure!(list(&top["quotas"]).iter().any(is_of_tenant), "{top}");
    }

    let key = "/team-b/configmaps/default/of-team-b";
    let read = format!("etcdctl --dial-timeout=1m --command-timeout=1m get --keys-only {key}");
    admin.run(&format!("shell store -- {read}"))?.says(key)?;
    admin
        .refused(&format!(
            "shell store --secret store-client-team-a -- {read}"
        ))?
        .says("permission denied")
}

pub(super) fn backups(admin: &Administrator<'_>) -> Result<()> {
    let printed = admin.run("backup store --name by-hand")?;
    let backup = admin.store.get_custom("storebackups/by-hand")?;
    let uri = text(&backup["status"]["artifact"]["uri"]);
    ensure!(uri.contains(".db.zst.age"), "{uri} is not encrypted");
    printed.says(uri)?;

    for line in ["verify store", "verify store --backup by-hand"] {
        admin.run(line)?.says("its hash equals that of member")?;
    }

    let listed = admin.run("backups store")?;
    listed.says("Newest point")?;
    listed.says(uri)?;

    // The bucket itself has the backup, and an archive that needs a key.
    let in_bucket = admin.follow(&quoted(&listed.all, "--from s3://")?)?;
    in_bucket.says(uri)?;
    in_bucket.says("Restorable:")?;
    in_bucket.says("Key:")
}

/// The report has the events of all that went before, so their advice is checked too.
pub(super) fn report(admin: &Administrator<'_>) -> Result<()> {
    let report = admin.json("report store --logs")?;
    let reported = &report["objects"]["stores"][0]["metadata"];
    ensure!(reported["namespace"] == admin.store.namespace, "{reported}");
    ensure!(!list(&report["events"]).is_empty());
    for pod in ["store-0", "store-1", "store-2", "store-archive"] {
        ensure!(!report["logs"][pod].is_null(), "no log of {pod}");
    }

    let report = report.to_string();
    for secret in [IDENTITY, s3::SECRET_KEY, "PRIVATE KEY"] {
        let is_revealed =
            report.contains(secret) || report.contains(&BASE64_STANDARD.encode(secret));
        ensure!(!is_revealed, "the report has {secret}");
    }
    Ok(())
}
