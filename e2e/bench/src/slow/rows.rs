//! Lists the faults of `bench-slow`, and the load under which each is measured.

use std::time::Duration;

use ballast_e2e::load::service::Offer;

/// Members, by their roles before the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Who {
    All,
    Leader,
    Followers,
    /// The same follower throughout a row.
    One,
    AllButOne,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Each sync takes this many milliseconds.
    Syncs(Who, u64),
    /// Writes per second that each member's volume allows.
    Iops(u32),
    RoundTrip(u64),
    /// kbit/s towards these members.
    Narrow(Who, u32),
    WrongMtuOfLeader,
    /// Packets from the first to the second are dropped.
    Cut(Who, Who),
    ForgetConnections,
    /// Milliseconds until the name server answers, if it does.
    Names(Option<u64>),
    Kill(Who),
    Start(Who),
    /// Seconds for which the leader's process is stopped.
    FreezeLeader(u64),
    /// Writes this many keys of that many bytes, and every other one again.
    Fill(usize, usize),
    Compact,
}

/// What a row reports besides the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extra {
    Nothing,
    /// When the one follower has what the leader had three seconds into the load.
    CatchUp,
    /// The one follower's memory at the end.
    Memory,
    /// How many leases a client keeps, which renews thousands on one stream.
    Leases,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) fault: &'static str,
    pub(super) flags: &'static [&'static str],
    pub(super) before: &'static [Step],
    /// These begin with the load.
    pub(super) during: &'static [Step],
    /// The members that get the requests.
    pub(super) at: Who,
    pub(super) offer: Offer,
    pub(super) extra: Extra,
}

impl Row {
    pub(super) fn has(&self, is_meant: impl Fn(&Step) -> bool) -> bool {
        self.before.iter().chain(self.during).any(is_meant)
    }
}

const fn row(name: &'static str, fault: &'static str, at: Who, offer: Offer) -> Row {
    Row {
        name,
        fault,
        flags: &[],
        before: &[],
        during: &[],
        at,
        offer,
        extra: Extra::Nothing,
    }
}

const fn usual(seconds: u64) -> Offer {
    Offer::for_seconds(seconds)
}

const fn patient(seconds: u64) -> Offer {
    Offer {
        patience: Duration::from_secs(10),
        ..usual(seconds)
    }
}

/// With a value of 1 MiB every `millis`.
const fn large(seconds: u64, millis: u64) -> Offer {
    Offer {
        large_period: Some(Duration::from_millis(millis)),
        ..patient(seconds)
    }
}

const QUIET: Offer = Offer {
    write_period: Duration::from_secs(3),
    ..usual(30)
};
const FULL_PACKETS: Offer = Offer {
    value_bytes: 3000,
    ..usual(30)
};
const RAISED: &[&str] = &["--heartbeat-interval=500", "--election-timeout=5000"];
const SHORT_LOG: &[&str] = &["--snapshot-count=50", "--snapshot-catchup-entries=20"];
const STALL_MS: u64 = 600_000;

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = {
    use Extra::{CatchUp, Leases, Memory};
    use Step::{Compact, Cut, Fill, ForgetConnections, FreezeLeader, Iops, Kill, Names, Narrow};
    use Step::{RoundTrip, Start, Syncs, WrongMtuOfLeader};
    use Who::{All, AllButOne, Followers, Leader, One};
    &[
    Row { before: &[Syncs(Leader, 300)],
        ..row("leader-syncs", "the leader syncs in 300 ms", All, usual(20)) },
    Row { during: &[Syncs(Leader, STALL_MS)],
        ..row("leader-stalls", "the leader's disk stalls", Followers, usual(20)) },
    Row { before: &[Syncs(All, 800)],
        ..row("syncs", "all syncs take 800 ms", All, patient(20)) },
    Row { before: &[Syncs(All, 450)], during: &[Kill(Leader)],
        ..row("syncs-failover", "all syncs take 450 ms; the leader dies", Followers, usual(30)) },
    Row { before: &[Syncs(All, 800), RoundTrip(300)], during: &[Kill(Leader)],
        ..row("both-failover", "syncs of 800 ms, round trips of 300 ms; the leader dies", Followers, patient(30)) },
    Row { flags: RAISED, before: &[Syncs(All, 700)],
        ..row("raised-syncs", "timeouts raised fivefold; syncs of 700 ms", All, patient(20)) },
    Row { before: &[Fill(6000, 1000), Iops(100)], during: &[Compact],
        ..row("iops", "100 IOPS, with a compaction", All, usual(25)) },
    Row { before: &[RoundTrip(120)],
        ..row("round-trip-120", "round trips of 120 ms, a write every 3 s", All, QUIET) },
    Row { before: &[RoundTrip(300)],
        ..row("round-trip-300", "round trips of 300 ms, a write every 3 s", All, QUIET) },
    Row { before: &[RoundTrip(20)], extra: Leases,
        ..row("leases-20-leader", "round trips of 20 ms; 5,000 leases at the leader", Leader, usual(30)) },
    Row { before: &[RoundTrip(20)], extra: Leases,
        ..row("leases-20-follower", "round trips of 20 ms; 5,000 leases at a follower", One, usual(30)) },
    Row { before: &[RoundTrip(300)], extra: Leases,
        ..row("leases-300-leader", "round trips of 300 ms; 5,000 leases at the leader", Leader, usual(30)) },
    Row { before: &[RoundTrip(300)], extra: Leases,
        ..row("leases-300-follower", "round trips of 300 ms; 5,000 leases at a follower", One, usual(30)) },
    Row { flags: RAISED, before: &[RoundTrip(600)],
        ..row("raised-round-trip", "timeouts raised fivefold; round trips of 600 ms", All, patient(20)) },
    Row { before: &[Narrow(All, 4000)],
        ..row("narrow", "4 Mbit/s, 1 MiB every 10 s", All, large(30, 10_000)) },
    Row { before: &[Narrow(One, 512)], extra: CatchUp,
        ..row("thin", "1 MiB to a follower at 512 kbit/s", Leader, large(50, 50_000)) },
    Row { flags: SHORT_LOG, extra: CatchUp,
        before: &[Kill(One), Fill(134, 52_000), Narrow(One, 4000)], during: &[Start(One)],
        ..row("snapshot", "a snapshot of 10 MiB at 4 Mbit/s", AllButOne, usual(50)) },
    Row { during: &[WrongMtuOfLeader],
        ..row("mtu", "the leader's full-size packets vanish", All, FULL_PACKETS) },
    Row { before: &[Cut(Leader, One), Cut(One, Leader)],
        ..row("apart", "the leader and one follower are apart", AllButOne, usual(15)) },
    Row { during: &[Cut(Followers, Leader)],
        ..row("deaf", "nothing reaches the leader", Followers, usual(15)) },
    Row { during: &[ForgetConnections],
        ..row("silent", "open connections go silent", All, usual(25)) },
    Row { during: &[FreezeLeader(8)],
        ..row("frozen", "the leader is frozen for 8 s", Followers, usual(15)) },
    Row { before: &[Names(None)], during: &[Kill(Leader)],
        ..row("no-names", "the name server is silent; the leader dies", Followers, usual(30)) },
    Row { before: &[Names(Some(1200)), Kill(One)], during: &[Start(One)], extra: CatchUp,
        ..row("slow-names", "names take 1.2 s; a follower restarts", AllButOne, usual(30)) },
    Row { before: &[Syncs(One, STALL_MS)], extra: Memory,
        ..row("follower-stalls", "a follower's disk stalls under 600 MiB", Leader, large(60, 100)) },
    ]
};
