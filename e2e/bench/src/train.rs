//! Runs the mix of requests for which `packaging/guided` has the server optimised.
//!
//! The compiler treats what the mix leaves out as rare, and optimises it for size. So the mix has
//! ordinary load, saturated load, lists and maintenance, each with some ten thousand requests: a
//! far larger part would make the others look rare too.
//!
//! Promises: it needs no root, no Go and no program besides the server, and installs nothing. Its
//! keys, sizes and seeds are not those of any benchmark, so the results hold for other loads too.

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::load::closed_loop;
use ballast_e2e::load::requests::get;
use ballast_e2e::progress::say;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Client, Program};
use tokio::runtime::Runtime;
use tokio_stream::StreamExt as _;

use crate::compare::{Steps, long_operations, objects};
use crate::data_set::DataSet as _;
use crate::documents::Documents;
use crate::nodes;

/// The keys of the saturated puts.
const KEYS: u64 = 1_300;
/// The requests of each kind in a saturated load.
const REQUESTS: u64 = 15_000;
const CONNECTIONS: usize = 30;
const WATCHED_PUTS: u64 = 700;
/// The keys that are listed and maintained.
const STORED_KEYS: u64 = 11_000;
const LISTS: [(&str, i64); 2] = [("small pages", 230), ("large pages", 3_100)];

pub(crate) fn run() -> Result<()> {
    let server = Program::under_test()?;

    // The quickest parts come first, so that a machine that cannot train says so soon.
    Runtime::new()?.block_on(async {
        say("saturated load on three members");
        saturate(&server).await?;

        say("saturated transactions and many watchers on one member");
        objects::run_on(&Documents::new(REQUESTS), WATCHED_PUTS, &server, &[]).await?;

        say("lists and maintenance");
        let stored = Documents::new(STORED_KEYS);
        let operations = long_operations::run_on(&stored, &LISTS, &server, &[], Steps::All);
        Box::pin(operations).await
    })?;

    say("ordinary load on three members");
    nodes::play_ordinary_load(&server)
}

/// Sends puts, gets and renewals of a lease to all members, as fast as they answer.
async fn saturate(server: &Program) -> Result<()> {
    let members = Members::start(Setup::new(server.clone(), &[]), 3).await?;
    let clients: Vec<Client> = (0..CONNECTIONS)
        .map(|number| members.client(number % members.all.len()))
        .collect::<Result<_>>()?;

    let documents = Documents::new(KEYS);
    let put = async |mut client: Client, number: u64| {
        let request = pb::PutRequest {
            key: Documents::key(number % KEYS),
            value: documents.value(number % KEYS, number / KEYS),
            ..Default::default()
        };
        Ok(client.kv.put(request).await.map(drop)?)
    };
    closed_loop(&clients, REQUESTS, put).await?;

    // Half of the keys do not exist, and every third get is serializable.
    let read = async |mut client: Client, number: u64| {
        let request = pb::RangeRequest {
            serializable: number.is_multiple_of(3),
            ..get(Documents::key(number % (2 * KEYS)))
        };
        Ok(client.kv.range(request).await.map(drop)?)
    };
    closed_loop(&clients, 2 * REQUESTS, read).await?;

    let grant = pb::LeaseGrantRequest { ttl: 3_600, id: 0 };
    let lease = clients[0].lease.clone().lease_grant(grant).await?;
    let renewal = pb::LeaseKeepAliveRequest {
        id: lease.into_inner().id,
    };
    let renew = async |mut client: Client, _| {
        let renewing = client.lease.lease_keep_alive(tokio_stream::once(renewal));
        let response = renewing.await?.into_inner().next().await;
        Ok(response.context("a renewal got no response")?.map(drop)?)
    };
    closed_loop(&clients, REQUESTS, renew).await.map(drop)
}
