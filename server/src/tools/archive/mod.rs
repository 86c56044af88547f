//! Archives a running store continuously, and rebuilds a store from its archive.
//!
//!     run       the archiver: follows a store, takes bases, has them proved, prunes
//!     proof     restores a base and the changes around it, and compares with a witness
//!     restore   creates a data directory or a snapshot at a point
//!     recover   does so from a stopped member, or from the archive if that is newer
//!     snapshot  does so from a snapshot file
//!     history   reads the versions of keys, from the archive and from a running store
//!     target    finds that point in the segments
//!     fetch, replay, copy   download objects; read up to the point; apply what is read
//!
//! Promises: restoring to a mark gives the keys, leases and users that the store had there. A
//! restore reaches its point exactly, or publishes nothing. The archiver is only a client of the
//! store, and delays no write.
//!
//! Not here: the format, the listing and retention (`ballast_archive`), the member's side
//! (`rpc/archive`), arguments and output (`cli/archive`).

mod copy;
mod fetch;
pub(crate) mod history;
pub(crate) mod proof;
pub(crate) mod recover;
mod replay;
pub(crate) mod restore;
pub(crate) mod run;
pub(crate) mod scratch;
pub(crate) mod snapshot;
pub(crate) mod source;
mod target;
#[cfg(test)]
mod tests;

use ballast_archive::bucket::Bucket;
use ballast_archive::keys::Keys;

/// The folder of an archive, and the keys to it.
#[derive(Clone, Debug)]
pub(crate) struct Archive {
    pub(crate) bucket: Bucket,
    pub(crate) keys: Keys,
}
