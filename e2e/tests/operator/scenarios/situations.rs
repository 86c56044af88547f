//! Provokes each broken StoreCluster that the manual lists, and reads what a user would read.
//!
//! The expected cause and command come from that page's table.

use anyhow::{Context as _, Result, ensure};

use super::store::Store;
use super::world::{list, text, until};
use super::{Action, DEFAULT, Scenario, certificates, data, members, updates};

const PAGE: &str = include_str!("../../../../docs/runbooks.md");

const SITUATIONS: [(&str, Action); 10] = [
    ("node-down", |store| {
        members::create_with_own_node(store, 5)?;
        let member = members::lead_from_own_node(store)?;
        store.world.cluster.node(text(&member["node"]))?.destroy()
    }),
    ("no-quorum", lose_two_volumes),
    ("roll-stopped", |store| {
        store.create("replicas: 3")?;
        store.patch(updates::BAD_OPTION)
    }),
    ("disk-full", |store| {
        store.create("")?;
        data::exhaust_volume(store)
    }),
    ("quota-full", |store| {
        store.create("quota: 16Mi")?;
        data::exhaust_quota(store, |round| round.to_string())
    }),
    ("no-image", |store| {
        store.create("")?;
        store.patch("version: 0.7.999")
    }),
    ("no-bucket", |store| {
        store.apply(&store.manifest(&data::s3_backups("missing"))?)
    }),
    ("no-node", |store| {
        store.apply(&store.manifest("resources: {requests: {cpu: '900'}}")?)
    }),
    ("no-class", |store| {
        store.apply(&store.manifest("storage: {size: 1Gi, storageClassName: missing}")?)
    }),
    ("no-secret", |store| {
        store.apply(&store.manifest(&format!("tls: {{{}}}", certificates::OWN_SECRETS))?)
    }),
];

pub(crate) fn all() -> [Scenario; 10] {
    SITUATIONS.map(|(name, create)| Scenario {
        name,
        create,
        steps: &[("explained", explained)],
        load: false,
        ..DEFAULT
    })
}

fn lose_two_volumes(store: &Store<'_>) -> Result<()> {
    store.create("replicas: 3")?;
    // Otherwise the operator would save the store between the deletions.
    store.patch("paused: true")?;
    let status = store.wait_status("the pause", |_| true)?;
    for member in &list(&status["members"])[1..] {
        store.kubectl(&format!(
            "delete pvc/{} pod/{}",
            text(&member["volume"]),
            text(&member["name"])
        ))?;
    }
    store.patch("paused: false")
}

fn explained(store: &Store<'_>) -> Result<()> {
    // Each row names its scenario in a comment, which readers of the page do not see.
    let mark = format!("<!-- {} -->", store.namespace);
    let row = PAGE
        .lines()
        .find_map(|line| line.split_once(&mark)?.1.strip_suffix('|'));
    let cells = row
        .context("the page has no row for this situation")?
        .rsplit('|');
    let expected: Vec<&str> = cells
        .take(2)
        .map(|cell| cell.trim().trim_matches('`'))
        .collect();
    let explains = |output: &str| expected.iter().all(|fragment| output.contains(fragment));
    let status = store.wait_status(&format!("{expected:?}"), |status| {
        explains(text(&status["message"]))
    })?;
    store.say(text(&status["message"]));
    until("all three commands explain it", || {
        for output in [
            store.kubectl("get stc -o wide")?,
            store.kubectl("describe stc store")?,
            store.plugin("status store")?,
        ] {
            ensure!(explains(&output), "{expected:?} is not in:\n{output}");
        }
        Ok(())
    })
}
