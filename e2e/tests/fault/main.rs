//! Suites that kill servers, cut their power, and break their disks and clocks.

mod clock;
mod convert;
mod disk;
mod flip;
mod frozen;
mod full_tools;
mod kill;
mod lease_storm;
mod log_tail;
mod one_member;
mod overload;
mod power_cut;
mod seeded_moves;
mod slow;
mod small_restore;
mod small_watchers;
