//! Checks that data of released versions opens intact, and that data of newer ones is refused.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod adoption;
mod archive;
mod auth;
#[path = "../common/authority.rs"]
mod authority;
#[path = "../common/binary.rs"]
mod binary;
mod fixture;
mod forced;
mod guards;
mod kubeadm;
mod losses;
mod member;
mod mirrors;
mod newer;
mod old_etcd;
mod opens;
mod origins;
mod peers;
mod restore;
mod transfer;
