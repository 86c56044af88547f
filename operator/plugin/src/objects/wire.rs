//! Reads the fields of a protobuf message whose schema is not compiled in.

use anyhow::{Context as _, Result, bail};
use prost::encoding::decode_varint;

/// A field as it is on the wire.
#[derive(Clone, Copy, Debug)]
pub struct Field<'a> {
    pub number: u64,
    pub value: Wire<'a>,
    /// The field with its tag, to copy it into another message.
    pub encoded: &'a [u8],
}

#[derive(Clone, Copy, Debug)]
pub enum Wire<'a> {
    Number(u64),
    /// A string, a message or a packed list. Also a number of fixed width, which no built-in kind
    /// has.
    Bytes(&'a [u8]),
}

/// The fields of a message, in their order.
pub fn fields(mut rest: &[u8]) -> Result<Vec<Field<'_>>> {
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let start = rest;
        let tag = decode_varint(&mut rest)?;
        let value = match tag & 7 {
            0 => Wire::Number(decode_varint(&mut rest)?),
            1 => take(&mut rest, 8)?,
            2 => {
                let length = decode_varint(&mut rest)?;
                take(&mut rest, length)?
            }
            5 => take(&mut rest, 4)?,
            other => bail!("field {} has the unknown wire type {other}", tag >> 3),
        };
        fields.push(Field {
            number: tag >> 3,
            value,
            encoded: &start[..start.len() - rest.len()],
        });
    }
    Ok(fields)
}

/// The string or the message with this number. Empty if it is absent.
pub fn bytes<'a>(fields: &[Field<'a>], number: u64) -> &'a [u8] {
    match last(fields, number) {
        Some(Wire::Bytes(bytes)) => bytes,
        _ => &[],
    }
}

/// The integer with this number. Zero if it is absent.
pub fn integer(fields: &[Field<'_>], number: u64) -> i64 {
    match last(fields, number) {
        Some(Wire::Number(value)) => value as i64,
        _ => 0,
    }
}

fn last<'a>(fields: &[Field<'a>], number: u64) -> Option<Wire<'a>> {
    Some(fields.iter().rfind(|field| field.number == number)?.value)
}

fn take<'a>(rest: &mut &'a [u8], length: u64) -> Result<Wire<'a>> {
    let taken = rest.split_off(..length as usize);
    Ok(Wire::Bytes(taken.context("a field is cut off")?))
}
