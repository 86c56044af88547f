//! Removes an invalid `:authority` from an HPACK block (RFC 7541) without decoding other fields.
//!
//! The client may have added the removed field to its dynamic table, and h2's table then lacks that
//! entry. So references to it are removed too, and references to older entries are renumbered.
//! Sizes and evictions need no tracking: entries are numbered from the newest, and a table that
//! gets a subset of the client's entries keeps each at least as long as the client's does.

use std::borrow::Cow;

use httlib_huffman::DecoderSpeed;
use http::uri::Authority;

/// The static table's `:authority`, whose value is empty.
const AUTHORITY_INDEX: usize = 1;
const FIRST_DYNAMIC_INDEX: usize = 62;
/// The Huffman encoding of ":authority", which is unique.
const AUTHORITY_HUFFMAN: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
/// Longer than any host name with a port, so not worth decoding.
const AUTHORITY_BYTES_MAX: usize = 1024;

/// The client's dynamic table, one bit for each entry, the newest lowest. Its 4096 bytes hold at
/// most 128 entries.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Table {
    authorities: u128,
    removed: u128,
}

/// The change to make to one field.
enum Edit<'a> {
    Keep,
    Remove,
    /// The bits of `mask` begin the index; `literal` follows it.
    Renumber {
        mask: u8,
        index: usize,
        literal: &'a [u8],
    },
}

impl Table {
    /// Returns the filtered block, borrowed if it is unchanged. None if it is malformed.
    pub(super) fn filter<'a>(&mut self, block: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        let mut out = Vec::new();
        let (mut rest, mut copied) = (block, 0);
        while !rest.is_empty() {
            let start = block.len() - rest.len();
            let edit = self.field(&mut rest)?;
            if matches!(edit, Edit::Keep) {
                continue;
            }
            out.extend_from_slice(&block[copied..start]);
            copied = block.len() - rest.len();
            if let Edit::Renumber {
                mask,
                index,
                literal,
            } = edit
            {
                write_integer(&mut out, block[start] & !mask, mask, index);
                out.extend_from_slice(literal);
            }
        }
        if copied == 0 {
            return Some(Cow::Borrowed(block));
        }
        out.extend_from_slice(&block[copied..]);
        Some(Cow::Owned(out))
    }

    fn field<'a>(&mut self, rest: &mut &'a [u8]) -> Option<Edit<'a>> {
        let (mask, has_value, inserts) = match rest.first()? {
            0x80.. => (0x7f, false, false),
            0x40.. => (0x3f, true, true),
            // A dynamic table size update.
            0x20.. => return read_integer(rest, 0x1f).map(|_| Edit::Keep),
            _ => (0x0f, true, false),
        };
        let client_index = read_integer(rest, mask)?;
        let (index, mut is_authority) = self.look_up(client_index)?;
        let after_index = *rest;
        let remove = if has_value {
            if client_index == 0 {
                is_authority = matches!(
                    read_string(rest)?,
                    (false, b":authority") | (true, AUTHORITY_HUFFMAN)
                );
            }
            let (is_huffman, value) = read_string(rest)?;
            is_authority && !is_valid(is_huffman, value)
        } else {
            index == AUTHORITY_INDEX
        };
        if inserts {
            self.authorities = self.authorities << 1 | u128::from(is_authority);
            self.removed = self.removed << 1 | u128::from(remove);
        }
        Some(if remove {
            Edit::Remove
        } else if index == client_index {
            Edit::Keep
        } else {
            let literal = &after_index[..after_index.len() - rest.len()];
            Edit::Renumber {
                mask,
                index,
                literal,
            }
        })
    }

    /// Translates the client's index to h2's, and returns whether the entry is an authority. A
    /// removed entry maps to the static one.
    fn look_up(&self, index: usize) -> Option<(usize, bool)> {
        let Some(age) = index.checked_sub(FIRST_DYNAMIC_INDEX) else {
            return Some((index, index == AUTHORITY_INDEX));
        };
        let bit = 1u128.checked_shl(u32::try_from(age).ok()?)?;
        if self.removed & bit != 0 {
            return Some((AUTHORITY_INDEX, true));
        }
        let removed_since = (self.removed & (bit - 1)).count_ones() as usize;
        Some((index - removed_since, self.authorities & bit != 0))
    }
}

/// Whether h2 would accept this authority.
fn is_valid(is_huffman: bool, value: &[u8]) -> bool {
    if value.len() > AUTHORITY_BYTES_MAX {
        return false;
    }
    if !is_huffman {
        return Authority::try_from(value).is_ok();
    }
    let mut plain = Vec::new();
    httlib_huffman::decode(value, &mut plain, DecoderSpeed::FourBits).is_ok()
        && Authority::try_from(plain).is_ok()
}

/// Reads at most five bytes, as h2 does.
fn read_integer(rest: &mut &[u8], mask: u8) -> Option<usize> {
    let mut value = usize::from(rest.split_off_first()? & mask);
    if value < usize::from(mask) {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = rest.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

fn write_integer(out: &mut Vec<u8>, pattern: u8, mask: u8, value: usize) {
    match value.checked_sub(usize::from(mask)) {
        None => out.push(pattern | value as u8),
        Some(excess) => {
            out.push(pattern | mask);
            // HPACK's continuation bytes are the same as a protobuf varint.
            prost::encoding::encode_varint(excess as u64, out);
        }
    }
}

/// Reads a string literal: whether it is Huffman-encoded, and its bytes.
fn read_string<'a>(rest: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_huffman = rest.first()? & 0x80 != 0;
    let length = read_integer(rest, 0x7f)?;
    Some((is_huffman, rest.split_off(..length)?))
}
