//! The Kubernetes objects in a store's history: finds them, shows them and brings them back.
//!
//! `ballast history` knows only keys and values. What they mean to kube-apiserver is known here.

mod changes;
mod decode;
mod deleted;
pub(super) mod diff;
pub(super) mod history;
mod place;
pub mod resources;
mod show;
pub mod source;
pub mod stored;
pub mod target;
pub mod undelete;
pub mod wire;
