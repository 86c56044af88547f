//! The archive of a store: bases and segments in a bucket, from which any second can be restored.
//!
//!     succession, covering, route   whose lineage counts; which timeline, and which objects
//!     retention, window, held       what may go; how old it is; what waits for a person
//!     catalogue, records            what the bucket holds; what people have decided
//!     segment, documents, tables    the contents of objects
//!     unpack                        snapshot files, as other tools pack them too
//!     layout                        their names
//!     pack, keys, bucket            compression and encryption; S3, GCS, Azure or a directory
//!
//! Promises: objects are never changed, and the listing is the only index. An object of a newer
//! release is refused as such.
//!
//! Not here: following a store and rebuilding one (`server/src/tools/archive`). The operator links
//! this crate too, so it knows no storage engine. See also docs/internals/archiver.md.

pub mod bucket;
pub mod catalogue;
pub mod choice;
pub mod clock;
mod covering;
pub mod discover;
pub mod documents;
mod error;
pub mod floor;
mod held;
pub mod keys;
pub mod layout;
pub mod pack;
pub mod point;
pub mod policy;
pub mod records;
pub mod report;
pub mod retention;
pub mod route;
pub mod segment;
pub mod sha256;
mod succession;
mod summary;
pub mod tables;
#[cfg(test)]
mod testing;
pub mod text_file;
pub mod timeline;
pub mod unpack;
mod window;

pub use error::Error;

/// The newest format of an archive that this release reads and writes.
pub const FORMAT: u32 = 1;
