//! Runs `history`, `diff` and `undelete` for a tenant, from each source that they can read.

use anyhow::{Result, ensure};

use super::{Administrator, expect_protected};
use crate::scenarios::archive::archived;
use crate::scenarios::tenants::guide::in_tenant;
use crate::scenarios::world::{list, text};

pub(super) fn with_archive(admin: &Administrator<'_>) -> Result<()> {
    lose_and_undelete(admin, "archived", "")?;
    expect_in_archive(admin, "archived")?;

    // A user who forgets the tenant's prefix is not left to believe that nothing was deleted.
    admin
        .run("history store --deleted")?
        .says("--etcd-prefix")?;

    // One tenant's object does not get into the other's cluster by mistake.
    admin
        .refused("undelete store shop/cm/archived --etcd-prefix /team-a --into team-b --yes")?
        .says("is not the cluster of this store")
}

pub(super) fn ignoring_archive(admin: &Administrator<'_>) -> Result<()> {
    lose_and_undelete(admin, "ignored", "--ignore-archive")
}

pub(super) fn without_archiver(admin: &Administrator<'_>) -> Result<()> {
    let store = admin.store;

    // Otherwise the operator would start another archiver at once.
    store.patch("paused: true")?;
    store.wait_status("the pause", |_| true)?;
    store.kubectl("delete pod store-archive --timeout=5m")?;

    let result = lose_and_undelete(admin, "unarchived", "").and_then(|()| {
        let printed = admin.run("history store shop/cm/unarchived --etcd-prefix /team-a")?;
        printed.says("the archive is left out")
    });
    store.patch("paused: false")?;
    result?;

    // The next archiver catches up.
    expect_in_archive(admin, "unarchived")?;
    expect_protected(store)
}

/// The tenant changes and deletes a ConfigMap, and gets its last version back.
fn lose_and_undelete(admin: &Administrator<'_>, name: &str, flags: &str) -> Result<()> {
    let kubectl = |line: &str| in_tenant(admin.store, "team-a", &format!("-n shop {line}"));
    let flags = format!("--etcd-prefix /team-a {flags}");
    let object = format!("store shop/configmap/{name} {flags}");

    kubectl(&format!("create configmap {name} --from-literal=tea=green"))?;
    kubectl(&format!(
        r#"patch configmap {name} -p {{"data":{{"tea":"black"}}}}"#
    ))?;
    let difference = admin.run(&format!("diff {object}"))?;
    difference.says("-  tea: green\n+  tea: black")?;

    kubectl(&format!("delete configmap {name}"))?;
    let history = admin.json(&format!("history {object}"))?;
    let changes = (list(&history["versions"]).iter()).map(|version| text(&version["change"]));
    ensure!(changes.eq(["created", "changed", "deleted"]), "{history}");
    let deletions = admin.run(&format!("history store --deleted {flags}"))?;
    deletions.says(&format!("shop/configmap/{name}"))?;

    admin.run(&format!("undelete {object} --into team-a --yes"))?;
    let tea = kubectl(&format!("get configmap {name} -o jsonpath={{.data.tea}}"))?;
    ensure!(tea == "black", "the ConfigMap came back with {tea:?}");
    Ok(())
}

/// Only the archive knows when a version was written.
fn expect_in_archive(admin: &Administrator<'_>, name: &str) -> Result<()> {
    archived(admin.store, name)?;

    let history = admin.json(&format!(
        "history store shop/cm/{name} --etcd-prefix /team-a"
    ))?;
    let dated = (list(&history["versions"]).iter()).filter(|version| version["time"].is_string());
    let changes = dated.map(|version| text(&version["change"]));
    ensure!(
        changes
            .take(4)
            .eq(["created", "changed", "deleted", "created"]),
        "{history}"
    );
    Ok(())
}
