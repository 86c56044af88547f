//! Compares the server with real etcd on a few short scripts. `make diff` runs longer ones.

use ballast_e2e::diff;
use ballast_e2e::servers::store_server::Program;

const OPS: usize = 250;
/// Fixed seeds, for repeatable coverage.
const SEEDS: [u64; 2] = [1, 2];

/// The scripts run concurrently, since each mostly waits for starts and fsyncs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_matches_etcd_on_edge_cases_and_random_scripts() {
    let program = Program::under_test().expect("the server under test is built");
    // A failure names its seed. Repeat it with `ballast-e2e diff --seeds 1 --seed N --ops 250`.
    let chosen_seed = ballast_testkit::seed::or(3);
    let scripts = SEEDS.into_iter().chain([chosen_seed]);
    let scripts = scripts.map(|seed| diff::run_seed(&program, &[], seed, OPS));
    let outcome = futures::future::try_join(
        futures::future::try_join_all(scripts),
        diff::run_edges(&program, &[]),
    )
    .await;
    if let Err(error) = outcome {
        panic!("{error:#}");
    }
}
