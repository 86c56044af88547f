//! Unpacks the frame in which kube-apiserver 1.38 and later store a compressed value.
//!
//!     | 0x00 | "k8s" | algorithm: u8 | CRC32C of all other bytes: u32 LE | body |
//!
//!     algorithm 0   the body is the value, which DEFLATE could not shrink
//!     algorithm 1   the body is the value's length in the shortest LEB128, then raw DEFLATE
//!
//! Promises: the memory for a value is at most [`UNPACKED_BYTES_MAX`] and a byte, whatever its
//! frame says or holds. The checks are those of kube-apiserver, in the same order.
//!
//! The counterpart is `pkg/storage/value/compression` of k8s.io/apiserver (KEP-6264).

use std::borrow::Cow;

use flate2::{Decompress, FlushDecompress, Status};

/// kube-apiserver compresses no larger value, and inflates none.
pub const UNPACKED_BYTES_MAX: usize = (1536 - 64) * 1024;

/// No encoding of an object begins with this byte, so it alone announces a frame.
const DISCRIMINATOR: u8 = 0;
const MAGIC: [u8; 4] = *b"\0k8s";
const VERBATIM: u8 = 0;
const DEFLATE: u8 = 1;
/// LEB128 holds 63 bits in this many bytes.
const LENGTH_BYTES_MAX: usize = 9;

/// Why a frame cannot be unpacked. The caller adds the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The bytes have changed since they were written.
    #[error("the compressed value is damaged: {0}")]
    Damaged(&'static str),
    /// The checksum holds, so the writer was at fault.
    #[error("the compressed value is malformed: {0}")]
    Malformed(&'static str),
    #[error("the value is compressed with algorithm {0}, which this release does not know")]
    UnknownAlgorithm(u8),
    #[error("the compressed value declares {0} bytes, and the limit is {UNPACKED_BYTES_MAX}")]
    TooLarge(u64),
}

/// Returns the value inside a frame. A value without a frame comes back as it is.
pub fn unpack(stored: &[u8]) -> Result<Cow<'_, [u8]>, FrameError> {
    if stored.first() != Some(&DISCRIMINATOR) {
        return Ok(Cow::Borrowed(stored));
    }

    let too_short = FrameError::Damaged("it is shorter than its header");
    let (start, rest) = stored.split_first_chunk::<5>().ok_or(too_short)?;
    let (checksum, body) = rest.split_first_chunk::<4>().ok_or(too_short)?;

    // The checksum comes first, so that a flipped bit is not taken for a newer algorithm.
    if u32::from_le_bytes(*checksum) != crc32c::crc32c_append(crc32c::crc32c(start), body) {
        return Err(FrameError::Damaged("its checksum does not match"));
    }
    let [magic @ .., algorithm] = *start;
    if magic != MAGIC {
        return Err(FrameError::Malformed("its header lacks \"k8s\""));
    }

    match algorithm {
        VERBATIM => Ok(Cow::Borrowed(body)),
        DEFLATE => {
            let (length, stream) = split_length(body)?;
            inflate(stream, length).map(Cow::Owned)
        }
        unknown => Err(FrameError::UnknownAlgorithm(unknown)),
    }
}

/// Splits a body into the declared length, which is within the limit, and the stream.
fn split_length(body: &[u8]) -> Result<(usize, &[u8]), FrameError> {
    let invalid = FrameError::Malformed("its declared length is invalid");
    let mut candidates = body.iter().take(LENGTH_BYTES_MAX);
    let last = candidates.position(|byte| *byte < 0x80).ok_or(invalid)?;

    // A last digit of zero is padding, or the length of an empty value, which is kept verbatim.
    if body[last] == 0 {
        return Err(invalid);
    }

    let (digits, stream) = body.split_at(last + 1);
    let highest_first = digits.iter().rev();
    let length = highest_first.fold(0, |sum, digit| (sum << 7) | u64::from(digit & 0x7f));
    if length > UNPACKED_BYTES_MAX as u64 {
        return Err(FrameError::TooLarge(length));
    }
    Ok((length as usize, stream))
}

/// The stream must give exactly `length` bytes, and must end where the frame ends.
fn inflate(stream: &[u8], length: usize) -> Result<Vec<u8>, FrameError> {
    // One spare byte reveals a longer stream, without inflating the rest of it.
    let mut value = vec![0; length + 1];
    let mut inflater = Decompress::new(false);
    let status = inflater.decompress(stream, &mut value, FlushDecompress::Finish);
    let (consumed, produced) = (inflater.total_in() as usize, inflater.total_out() as usize);

    let fault = if produced > length {
        "it holds more than its declared length"
    } else if !matches!(status, Ok(Status::StreamEnd)) {
        "its DEFLATE stream is invalid or cut off"
    } else if produced < length {
        "it holds less than its declared length"
    } else if consumed < stream.len() {
        "bytes follow its DEFLATE stream"
    } else {
        value.truncate(length);
        return Ok(value);
    };
    Err(FrameError::Malformed(fault))
}
