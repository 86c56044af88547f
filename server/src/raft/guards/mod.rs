//! Guards against the faults that Raft assumes away, or that openraft does not handle.
//!
//! | file | fault | remedy |
//! |---|---|---|
//! | `disk.rs` | the leader's disk is full or stalled | it resigns |
//! | `inbound.rs` | no member can connect to the leader | it resigns |
//! | `stalled.rs` | the leader's links pass heartbeats, and no data | it resigns |
//! | `empty_log.rs` | a member returns without its data | it stops |
//! | `diverged.rs` | the leader contradicts a committed entry | the follower stops |
//! | `initial_state.rs` | the log lacks restored data | a new member gets a snapshot |

pub(super) mod disk;
pub(super) mod diverged;
pub(super) mod empty_log;
mod inbound;
pub(super) mod initial_state;
mod stalled;
