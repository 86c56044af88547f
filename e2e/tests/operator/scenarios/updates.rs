//! Steps that roll a changed spec through a store, or fail to.

use anyhow::{Result, ensure};
use ballast_e2e::images;
use ballast_e2e::kubernetes::operator;

use super::store::Store;
use super::world::{is, list};

/// Passes the check before an update, but a server cannot start with it.
pub(crate) const BAD_OPTION: &str = "options: {log-outputs: /missing/store.log}";

pub(crate) fn options(store: &Store<'_>) -> Result<()> {
    store.change("options: {max-txn-ops: '256'}")?;
    all_containers_mention(store, "--max-txn-ops=256")
}

pub(crate) fn image(store: &Store<'_>) -> Result<()> {
    for node in store.world.cluster.initial_nodes()? {
        operator::tag_store_image(&node, "next")?;
    }
    store.change("image: 'ballast:next'")?;
    all_containers_mention(store, "ballast:next")
}

pub(crate) fn all_containers_mention(store: &Store<'_>, fragment: &str) -> Result<()> {
    for pod in store.pods()? {
        let container = pod["spec"]["containers"][0].to_string();
        ensure!(
            container.contains(fragment),
            "{fragment} is not in {container}"
        );
    }
    Ok(())
}

/// An image without a server stops no member.
pub(crate) fn bad_image(store: &Store<'_>) -> Result<()> {
    roll_back(
        store,
        &format!("image: '{}'", images::WEB),
        "UpdateCheckFailed",
        "image: null",
        3,
    )
}

/// A server that does not start stops one member.
pub(crate) fn bad_option(store: &Store<'_>) -> Result<()> {
    roll_back(store, BAD_OPTION, "RollStopped", "options: null", 2)
}

fn roll_back(
    store: &Store<'_>,
    change: &str,
    reason: &str,
    revert: &str,
    untouched: usize,
) -> Result<()> {
    let before = store.containers()?;
    store.patch(change)?;
    store.wait_status(reason, |status| {
        is(status, "Degraded")
            && list(&status["operations"])
                .iter()
                .any(|o| o["reason"] == reason)
    })?;
    store.change(revert)?;
    let kept = store
        .containers()?
        .iter()
        .filter(|id| before.contains(id))
        .count();
    ensure!(
        kept == untouched,
        "{kept} members kept running instead of {untouched}"
    );
    Ok(())
}
