//! Advances simulated time, and keeps the wall clock in step with it.

use std::time::Duration;

use turmoil::Sim;

/// The wall clock at the start of a run, which is in 2027.
const START: Duration = Duration::from_secs(1_800_000_000);

/// Advances one tick. Returns true once all clients have finished.
pub(crate) fn step(sim: &mut Sim<'_>) -> turmoil::Result<bool> {
    ballast_seeded::set_wall_clock(START + sim.elapsed());
    sim.step()
}
