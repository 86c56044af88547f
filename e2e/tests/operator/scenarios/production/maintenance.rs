//! Runs the commands that act on one member, and checks what has become of the members.

use anyhow::{Result, ensure};

use super::Administrator;
use crate::scenarios::advice::quoted;
use crate::scenarios::tenants::guide::in_tenant;
use crate::scenarios::world::text;

pub(super) fn move_leader(admin: &Administrator<'_>) -> Result<()> {
    let follower = admin.store.member("role", "Follower")?;
    admin.run(&format!("move-leader store {}", text(&follower["name"])))?;

    ensure!(admin.store.leader()?["id"] == follower["id"]);
    Ok(())
}

pub(super) fn defragment(admin: &Administrator<'_>) -> Result<()> {
    let before = admin.store.member("name", "store-0")?;
    admin.run("defrag store 0")?;

    let after = admin.store.member("name", "store-0")?;
    ensure!(text(&after["lastDefragmentationTime"]) > text(&before["lastDefragmentationTime"]));
    Ok(())
}

pub(super) fn restart(admin: &Administrator<'_>) -> Result<()> {
    let before = admin.store.containers()?;
    admin.run("restart store 0")?;

    let after = admin.store.containers()?;
    ensure!(before[0] != after[0] && before[1..] == after[1..]);
    Ok(())
}

pub(super) fn fence(admin: &Administrator<'_>) -> Result<()> {
    let store = admin.store;
    let before = store.member("name", "store-0")?;

    admin.run("fence store 0")?;
    ensure!(store.pods()?.len() == 2);
    admin.run("status store")?.says("Fenced")?;
    in_tenant(store, "team-a", "-n shop create configmap on-two-members")?;

    let refusal = admin.refused("restart store 0")?;
    admin.follow(&quoted(&refusal.all, "unfence")?)?;
    let after = store.member("name", "store-0")?;
    ensure!(
        after["ready"] == true && after["id"] == before["id"],
        "{after}"
    );
    Ok(())
}

pub(super) fn replace(admin: &Administrator<'_>) -> Result<()> {
    let before = admin.store.member("name", "store-0")?;
    admin.run("replace store 0")?;

    let after = admin.store.member("name", "store-0")?;
    ensure!(
        after["ready"] == true && after["id"] != before["id"],
        "{after}"
    );
    Ok(())
}
