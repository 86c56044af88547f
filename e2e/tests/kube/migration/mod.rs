//! Moves data between real etcd and Ballast: import, mirror, export and snapshots of one prefix.

mod control_plane;
mod directories;
mod kine;
mod mirror;
mod prefix;
mod support;
