//! Guards against the faults that Raft assumes away, or that openraft does not handle.
//!
//! | file | fault | remedy |
//! |---|---|---|
//! | `disk.rs` | the leader's disk is full or stalled | it resigns |
//! | `apply.rs` | a member cannot apply its log | it has a disk fault |
//! | `files.rs` | a member's files are deleted under it | it says so, and has a disk fault |
//! | `inbound.rs` | no member can connect to the leader | it resigns |
//! | `stalled.rs` | the leader's links pass heartbeats, and no data | it resigns |
//! | `empty_log.rs` | a member returns without its data | it stops |
//! | `founded_again.rs` | a sole founder begins again while its cluster runs | it stops |
//! | `rolled_back.rs` | a member returns with an old copy of its data | it stops |
//! | `forgotten_term.rs` | such a member has stood in a later term before | it steps down |
//! | `copy.rs` | a member runs twice, once on a copy of its data | the copy stops |
//! | `diverged.rs` | the leader contradicts an entry of a follower | the follower refuses it |
//! | `other_origin.rs` | members began with different data | they refuse each other |
//! | `initial_state.rs` | the log lacks restored data | an empty member gets a snapshot |
//!
//! `class.rs` decides which peers share this member's log. `refusals.rs` passes the evidence of a
//! refusal on, so that a majority can decide.

mod apply;
pub(crate) mod class;
mod copy;
pub(super) mod disk;
pub(super) mod diverged;
pub(super) mod empty_log;
pub(super) mod files;
pub(super) mod forgotten_term;
mod founded_again;
mod inbound;
pub(super) mod initial_state;
pub(super) mod other_origin;
pub mod refusals;
pub(super) mod rolled_back;
mod stalled;
