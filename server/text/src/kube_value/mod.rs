//! Recognises the layers of a value that kube-apiserver has stored.
//!
//! kube-apiserver encodes an object, may compress the result, and may then encrypt that. So a
//! reader calls [`unpack`] first, and asks for the [`Encoding`] of what that returns. An encrypted
//! value does not show whether it is compressed.
//!
//! Not here: decoding an object, which the plugin does.

mod frame;
#[cfg(test)]
mod tests;

pub use frame::{FrameError, UNPACKED_BYTES_MAX, unpack};

/// What precedes the envelope of a value in protobuf.
pub const PROTOBUF_MAGIC: &[u8] = b"k8s\0";
const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";
/// The tag "self-described CBOR".
const CBOR_MAGIC: &[u8] = &[0xd9, 0xd9, 0xf7];

/// What the first bytes of an unpacked value announce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Protobuf,
    Cbor,
    Encrypted,
    /// JSON has no mark, so this is also any value that is not from kube-apiserver.
    Json,
}

impl Encoding {
    pub fn of(unpacked: &[u8]) -> Self {
        if unpacked.starts_with(PROTOBUF_MAGIC) {
            Self::Protobuf
        } else if unpacked.starts_with(CBOR_MAGIC) {
            Self::Cbor
        } else if unpacked.starts_with(ENCRYPTED_PREFIX) {
            Self::Encrypted
        } else {
            Self::Json
        }
    }
}
