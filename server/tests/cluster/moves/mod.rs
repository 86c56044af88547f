//! Tests moves with real processes: into Ballast, and back into a directory for etcd.
//!
//! A client writes throughout. The mirror or the cut-over is killed at a chosen step, and the test
//! then goes on or aborts, as `docs/server/migration.md` tells a user to. In the end exactly one
//! store must take writes, and hold every write that was acknowledged.
//!
//! A test reaches a step by holding a call in a proxy or by reading the output, never by sleeping.
//!
//! Not here: real etcd as the source or on the way back (`e2e/tests/kube/migration`). The source is
//! always Ballast, and `ballast import` reads the directory for etcd.

mod another_user;
mod cutover;
mod links;
mod mirror;
mod proxy;
mod steps;
mod successor;
mod world;
mod writer;
