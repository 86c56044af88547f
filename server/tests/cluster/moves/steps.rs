//! Brings a cut-over to each step before its decision, and ends it there.
//!
//! The journal and the source's alarm cannot change together, so there is a step for each state
//! that a kill can leave the two in.

use super::proxy::{Call, Point, Proxy};
use super::world::{Journal, Move, Tool, Writes};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The cut-over has checked its plan, and is about to copy what the mirror has missed.
    CatchingUp,
    /// The request for the write block is on its way, and never arrives.
    BlockRequested,
    /// The source is blocked, and the copy lacks its last writes.
    Blocked,
    /// The copy is complete, but the seal is not recorded.
    Compared,
    /// The cut-over waits for the source's stop.
    Sealed,
    /// After Ctrl-C, the request to lift the write block is on its way, and never arrives.
    LiftRequested,
    /// After Ctrl-C, the source takes writes again, but the cut-over does not know that.
    Lifted,
    /// After Ctrl-C, the cut-over has recorded its failure. It exits without being killed.
    Withdrawn,
}

impl Step {
    pub(super) const ALL: [Self; 8] = [
        Self::CatchingUp,
        Self::BlockRequested,
        Self::Blocked,
        Self::Compared,
        Self::Sealed,
        Self::LiftRequested,
        Self::Lifted,
        Self::Withdrawn,
    ];

    /// What the journal must say at this step, and what the source must do with a write.
    fn state(self) -> (Journal, Writes) {
        match self {
            Self::CatchingUp => (Journal::Absent, Writes::Accepted),
            Self::BlockRequested | Self::Lifted => (Journal::Raised, Writes::Accepted),
            Self::Blocked | Self::Compared | Self::LiftRequested => {
                (Journal::Raised, Writes::Blocked)
            }
            Self::Sealed => (Journal::Sealed, Writes::Blocked),
            Self::Withdrawn => (Journal::Failed, Writes::Accepted),
        }
    }
}

/// Starts a cut-over, ends it at `step`, and checks what it has left.
pub(super) async fn end_cutover_at(world: &Move, step: Step) {
    let proxy = Proxy::open(&world.source.members[0]).await;
    let cutover = run_cutover_to(world, &proxy, step).await;
    match step {
        Step::Withdrawn => drop(cutover.fails_with("on the source is disarmed").await),
        _ => cutover.kill(),
    }

    let writes = world.source_writes().await;
    assert_eq!((world.journal(), writes), step.state(), "at {step:?}");
    assert!(!world.is_published(), "at {step:?}");

    // Whatever the user does next must not lose the writes that the source takes now.
    if writes == Writes::Accepted {
        world.writer.complete_a_round().await;
    }
}

/// Starts a cut-over through the proxy, and returns when it has got to `step`.
pub(super) async fn run_cutover_to(world: &Move, proxy: &Proxy, step: Step) -> Tool {
    let hold = proxy.hold(Point::Request(Call::Follow));
    let mut cutover = world.spawn_cutover(&proxy.url(), &[]);
    cutover.reaches(&hold).await;
    if step == Step::CatchingUp {
        return cutover;
    }

    let hold = proxy.advance(hold, Point::Request(Call::RaiseAlarm));
    cutover.reaches(&hold).await;
    if step == Step::BlockRequested {
        return cutover;
    }

    // The cut-over has caught up already, so it can copy these writes only under the write block.
    world.writer.complete_a_round().await;
    let hold = proxy.advance(hold, Point::Response(Call::RaiseAlarm));
    cutover.reaches(&hold).await;
    if step == Step::Blocked {
        return cutover;
    }

    // Between the comparison and the seal, the cut-over checks that its alarm is still there.
    let hold = proxy.advance(hold, Point::Request(Call::ListAlarms));
    cutover.reaches(&hold).await;
    if step == Step::Compared {
        return cutover;
    }

    let hold = proxy.advance(hold, Point::Request(Call::LiftAlarm));
    world.wait_until_sealed(&mut cutover).await;
    if step == Step::Sealed {
        return cutover;
    }

    cutover.interrupt();
    cutover.reaches(&hold).await;
    if step == Step::LiftRequested {
        return cutover;
    }

    let hold = proxy.advance(hold, Point::Response(Call::LiftAlarm));
    cutover.reaches(&hold).await;
    if step == Step::Lifted {
        return cutover;
    }

    hold.release();
    cutover
}
