//! The archive of a store: bases and segments in a bucket, from which any second can be restored.
//!
//!     catalogue, route, retention   what the bucket holds; what a point needs; what may go
//!     segment, documents, tables    the contents of objects
//!     layout                        their names
//!     pack, keys, bucket            compression and encryption; S3, GCS, Azure or a directory
//!
//! Promises: objects are never changed, and the listing is the only index. An object of a newer
//! release is refused as such.
//!
//! Not here: following a store and rebuilding one (`server/src/archive`). The operator links this
//! crate too, so it knows no storage engine. See also docs/internals/archive-format.md.

pub mod bucket;
pub mod catalogue;
pub mod clock;
pub mod discover;
pub mod documents;
mod error;
pub mod floor;
pub mod keys;
pub mod layout;
pub mod pack;
pub mod point;
pub mod report;
pub mod retention;
pub mod route;
pub mod segment;
pub mod tables;
#[cfg(test)]
mod testing;
pub mod text_file;
pub mod timeline;

pub use error::Error;

/// The newest format of an archive that this release reads and writes.
pub const FORMAT: u32 = 1;
