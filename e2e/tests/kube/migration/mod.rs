//! Moves data between real etcd and Ballast: import, mirror, export and snapshots of one prefix.

mod adoption;
mod control_plane;
mod cutover;
mod directories;
mod emergency;
mod kine;
mod mirror;
mod prefix;
mod round_trip;
mod support;
mod way_back;
