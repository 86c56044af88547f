//! Says why an archive cannot be read or written.

use crate::bucket::BucketError;
use crate::choice::Choice;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("cannot read {uri}: a newer release wrote it ({what}); use that release")]
    Newer { uri: String, what: String },
    /// `key` is the object's name within the archive.
    #[error("{uri} {why}")]
    Damaged {
        key: String,
        uri: String,
        why: String,
    },
    #[error("cannot decrypt {uri}: {why}")]
    Key { uri: String, why: String },
    /// The archive does not hold what was asked for, or holds it twice.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Choice(Choice),
}

impl Error {
    /// Whether a permission forbade a request.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Bucket(error) if error.is_refusal())
    }
}
