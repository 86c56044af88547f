//! The operator's tests that need no Kubernetes cluster, in one binary so that it is linked once.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod advice;
mod agent;
mod archive;
mod auth;
mod backups;
mod build_golden;
mod cel;
mod certificates;
mod chores;
mod deletion;
mod edits;
mod floor;
mod generated;
mod in_place;
mod labels;
mod leader;
mod limits;
mod main_port;
mod members;
mod mismatch;
mod moves;
mod neighbours;
mod nodes;
mod obstacles;
mod placement;
mod plan;
mod plugin;
mod policies;
mod process;
mod reconcile;
mod released;
mod restores;
mod runbooks;
mod samples;
mod slow;
mod support;
