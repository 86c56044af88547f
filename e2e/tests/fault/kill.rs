//! Kills a member under load: it must restart with no lost write and no torn transaction.

use anyhow::Result;
use ballast_e2e::checks::crash_rounds::crash_rounds;
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::{Program, StoreServer};
use ballast_e2e::suites::rounds;

async fn kills(engine: &str, rounds: usize) -> Result<()> {
    let mut server = StoreServer::start(&Program::under_test()?, &[engine]).await?;
    let summary = crash_rounds(&mut server, None, rounds, rounds * 20).await?;
    say(&format!("{engine}: {summary}"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_lose_no_acknowledged_write_and_tear_no_transaction() -> Result<()> {
    kills("--storage-engine=redb", rounds(20, 200)).await?;
    kills("--storage-engine=sled", rounds(10, 200)).await
}
