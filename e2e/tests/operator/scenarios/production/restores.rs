//! Runs the commands that restore data or give it up, each after the mishap for which it is meant.

use anyhow::{Result, ensure};

use super::{Administrator, TENANTS, expect_protected};
use crate::scenarios::advice::in_status;
use crate::scenarios::archive::{archived, expect_value, write_value};
use crate::scenarios::data::range;
use crate::scenarios::in_place::lose_volumes;
use crate::scenarios::set_back::{revision, set_all_back};
use crate::scenarios::store::Store;
use crate::scenarios::tenants::guide::in_tenant;
use crate::scenarios::tenants::{connect_as, is_denied, put};
use crate::scenarios::world::{list, until};

/// All volumes go back to earlier copies.
pub(super) fn accept_loss(admin: &Administrator<'_>) -> Result<()> {
    let store = admin.store;
    archived(store, "in the copies")?;
    let seen = set_all_back(store)?;
    admin.run("status store")?.says("WritesLost")?;

    admin.follow(&format!("{} --yes", in_status(store, "accept-loss")?))?;
    expect_value(store, "in the copies")?;
    ensure!(revision(store)? > seen, "a revision will be used twice");
    expect_protected(store)
}

/// The copy has the backup's data, and keeps the tenants apart like the original.
pub(super) fn as_new_store(admin: &Administrator<'_>) -> Result<()> {
    let store = admin.store;
    write_value(store, "in the backup")?;
    admin.run("backup store --name to-copy")?;
    write_value(store, "after the backup")?;

    admin.run("restore copy --from to-copy --replicas 1")?;
    let copy = &Store::new(store.world, store.namespace, "copy");
    copy.settle()?;
    expect_value(copy, "in the backup")?;
    expect_value(store, "after the backup")?;

    let channel = connect_as(copy, "team-a")?;
    ensure!(is_denied(put(copy, &channel, "/team-b/key")));
    ensure!(range(copy, channel, "/team-a/configmaps/default", 0)?.count == 1);
    store.kubectl("delete stc copy --wait=false").map(drop)
}

/// Both tenants go back to a point of the archive, while their API servers run.
pub(super) fn in_place(admin: &Administrator<'_>) -> Result<()> {
    let store = admin.store;
    mark_tenants(store, "right")?;
    let time = archived(store, "right")?;
    mark_tenants(store, "wrong")?;
    archived(store, "wrong")?;

    admin.run(&format!("restore store --in-place --at {time} --yes"))?;
    expect_value(store, "right")?;
    expect_marks(store, "right")?;
    expect_protected(store)
}

/// Two of the three members lose their volumes.
pub(super) fn recover(admin: &Administrator<'_>) -> Result<()> {
    let store = admin.store;
    admin.refused("recover store --yes")?.says("has a quorum")?;
    mark_tenants(store, "last")?;
    archived(store, "last")?;

    lose_volumes(store, &list(&store.status()?["members"])[1..])?;
    let advice = in_status(store, "ballast recover")?;
    admin.run("status store")?.says("no quorum")?;

    admin.follow(&format!("{advice} --yes"))?;
    expect_value(store, "last")?;
    expect_marks(store, "last")
}

fn mark_tenants(store: &Store<'_>, mark: &str) -> Result<()> {
    let line = format!("label --overwrite namespace shop mark={mark}");
    for tenant in TENANTS {
        in_tenant(store, tenant, &line)?;
    }
    Ok(())
}

/// An API server answers a list from its cache, which must follow the restored store too.
fn expect_marks(store: &Store<'_>, mark: &str) -> Result<()> {
    let line = format!("get namespaces -l mark={mark} -o name");
    for tenant in TENANTS {
        until(&format!("{tenant} lists the mark {mark}"), || {
            ensure!(in_tenant(store, tenant, &line)?.trim() == "namespace/shop");
            Ok(())
        })?;
    }
    Ok(())
}
