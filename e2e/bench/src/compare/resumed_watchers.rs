//! Times watchers that resume together from old revisions, as after the restart of a member.
//!
//! Promises: each watcher must get exactly the revisions of its kind, in order.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb::TxnRequest;
use ballast_e2e::load::requests::{commit, key, put, value};
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use futures::future::try_join_all;

use super::long_operations::{WRITES_PER_OBJECT, timed, write_objects};
use crate::cost::settle;
use crate::deployed::{self, Watcher};
use crate::table::{Results, Samples};
use crate::{page_cache, pods};

pub(super) const ROW: &str = "resumed-watchers";

/// Describes the row on the results page.
pub(super) const METHOD: &str = "\
One member holds 60,000 pods of 4 KB, each written three times. Watchers resume together from evenly
spaced revisions, each on its own connection. The time ends when each has received a new key.

- `resumed-quiet`: 50 watchers of kinds without any event, from all over the history.
- `resumed-sparse`: the same, but each kind has five events, spread over the history.
- `resumed-busy`: five watchers of the pods, from the last tenth of the history.";

const PODS: u64 = 60_000;
const KINDS: u64 = 50;
const SPARSE_EVENTS: u64 = 5;
const BUSY_WATCHERS: usize = 5;
/// The revision of the first write to a new store.
const FIRST_REVISION: i64 = 2;

/// The revisions at which each prefix was written.
type History = BTreeMap<String, Vec<i64>>;

pub(super) async fn run(program: &Program, flags: &[&str], divide: u64) -> Result<Results> {
    let server = deployed::single_member(program, flags).await?;
    let [quiet, sparse] = ["quiet", "sparse"].map(|name| {
        let prefixes = (0..KINDS).map(|number| format!("/registry/{name}-{number:02}/"));
        prefixes.collect::<Vec<_>>()
    });
    let busy = vec![pods::PREFIX.to_owned(); BUSY_WATCHERS];

    let history = fill(&server, (PODS / divide).max(1_000), &sparse).await?;
    let last = server.client()?.current_revision().await?;
    settle(&server).await?;
    let _cached = page_cache::lock(&[server.data_dir()]).await;

    let mut results = Results::new();
    for (name, prefixes, oldest) in [
        ("resumed-quiet", quiet, FIRST_REVISION),
        ("resumed-sparse", sparse, FIRST_REVISION),
        ("resumed-busy", busy, last - last / 10),
    ] {
        results.push((name, resume(&server, &history, &prefixes, oldest).await?));
    }
    Ok(results)
}

/// Writes the pods, and between them one of the sparse kinds after the other.
async fn fill(server: &StoreServer, count: u64, sparse: &[String]) -> Result<History> {
    let (client, pods) = (server.client()?, pods::Pods::new(count));
    let (writes, parts) = (WRITES_PER_OBJECT * count, KINDS * SPARSE_EVENTS);
    let (mut history, mut next) = (History::new(), FIRST_REVISION);

    for (part, prefix) in (0..parts).zip(sparse.iter().cycle()) {
        let numbers = writes * part / parts..writes * (part + 1) / parts;
        write_objects(std::slice::from_ref(&client), &pods, numbers).await?;
        let revision = touch(&client, std::slice::from_ref(prefix)).await?;

        history
            .entry(pods::PREFIX.to_owned())
            .or_default()
            .extend(next..revision);
        history.entry(prefix.clone()).or_default().push(revision);
        next = revision + 1;
    }
    Ok(history)
}

/// Writes a key under each of the prefixes, in one revision, and returns that revision.
async fn touch(client: &Client, prefixes: &[String]) -> Result<i64> {
    let keys: BTreeSet<_> = prefixes.iter().map(|prefix| key(prefix, 0)).collect();
    let txn = TxnRequest {
        success: keys.into_iter().map(|key| put(key, value())).collect(),
        ..TxnRequest::default()
    };
    commit(client.clone(), txn).await
}

/// Resumes a watcher for each prefix, from evenly spaced revisions that begin at `oldest`.
async fn resume(
    server: &StoreServer,
    history: &History,
    prefixes: &[String],
    oldest: i64,
) -> Result<Samples> {
    let (endpoint, writer) = (server.endpoint(), server.client()?);
    let clients = try_join_all(prefixes.iter().map(|_| Client::connect(&endpoint))).await?;
    let spacing = (writer.current_revision().await? - oldest) / prefixes.len() as i64;
    let start = |number: usize| oldest + spacing * number as i64;

    let resuming = async {
        let open =
            |number: usize| Watcher::open(&clients[number], &prefixes[number], start(number));
        let watchers = try_join_all((0..prefixes.len()).map(open)).await?;
        let newest = touch(&writer, prefixes).await?;

        let check = async |(number, mut watcher): (usize, Watcher)| {
            let (prefix, start) = (&prefixes[number], start(number));
            let mut expected = history.get(prefix).cloned().unwrap_or_default();
            expected.retain(|&revision| revision >= start);
            expected.push(newest);

            let received = watcher.revisions(expected.len()).await?;
            ensure!(
                received == expected,
                "the watcher of {prefix} from revision {start} got wrong events"
            );
            Ok(())
        };
        try_join_all(watchers.into_iter().enumerate().map(check))
            .await
            .map(drop)
    };
    timed(server, resuming).await
}
