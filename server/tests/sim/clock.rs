//! Advances simulated time, and keeps the wall clock in step with it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use turmoil::Sim;

/// The wall clock at the start of a run, which is in 2027.
const START: Duration = Duration::from_secs(1_800_000_000);

/// Advances one tick. Returns true once all clients have finished.
pub(crate) fn step(sim: &mut Sim<'_>) -> turmoil::Result<bool> {
    ballast_seeded::set_wall_clock(START + sim.elapsed());
    sim.step()
}

/// The simulated time since 1970.
#[expect(
    clippy::disallowed_methods,
    reason = "this thread's clock is the simulated one"
)]
pub(crate) fn wall() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}
