//! Converts a response from protobuf to JSON piece by piece, as the client reads it.
//!
//! Decoded whole, a list of small keys takes many times its encoded size. So a large message is
//! split at its fields, and prost-reflect converts only the small messages inside it. The response
//! then needs its protobuf and one piece, which is what `request/admission/budget.rs` has reserved.
//! The protobuf may arrive in pieces too, each of which ends between two fields.
//!
//! Output uses the field names of the .proto files and omits defaults.

use std::io::Write as _;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use prost::encoding::{self, DecodeContext};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use tonic::Status;

/// A message up to this size is converted at once.
pub(super) const PIECE_BYTES: usize = 64 * 1024;

const OPTIONS: SerializeOptions = SerializeOptions::new().use_proto_field_name(true);

/// The pieces of one message's JSON. The elements of a repeated field must be adjacent.
pub(super) struct Encoder {
    /// The large messages that are being written, outermost first.
    open: Vec<Object>,
    /// The message that is due next.
    next: Option<Object>,
}

struct Object {
    kind: MessageDescriptor,
    unread: Bytes,
    /// The bytes after `unread` that have not arrived yet.
    missing: usize,
    /// The encoded fields that are not messages. They are written last.
    scalars: Vec<u8>,
    /// The number of the last field written, and whether it is a list.
    last: Option<(u32, bool)>,
}

impl Encoder {
    pub(super) fn new(kind: MessageDescriptor, message: Bytes) -> Self {
        Self {
            open: Vec::new(),
            next: Some(Object::new(kind, message, 0)),
        }
    }

    /// For a message of `bytes` that is passed to [`Self::feed`] in pieces.
    pub(super) fn awaiting(kind: MessageDescriptor, bytes: usize) -> Self {
        Self {
            open: Vec::new(),
            next: Some(Object::new(kind, Bytes::new(), bytes)),
        }
    }

    /// Takes the next piece of protobuf, once the iterator has run dry.
    pub(super) fn feed(&mut self, mut piece: Bytes) {
        for object in self.open.iter_mut().rev() {
            object.unread = piece.split_to(object.missing.min(piece.len()));
            object.missing -= object.unread.len();
        }
    }

    fn piece(&mut self) -> Result<Option<Bytes>> {
        let mut out = Vec::new();
        while out.len() < PIECE_BYTES {
            match (self.next.take(), self.open.last_mut()) {
                (Some(next), _) if next.missing == 0 && next.unread.len() <= PIECE_BYTES => {
                    write(next.kind, next.unread, &mut out)?;
                }
                (Some(next), _) => {
                    out.push(b'{');
                    self.open.push(next);
                }
                (None, Some(object)) if object.unread.is_empty() && object.missing > 0 => break,
                (None, Some(object)) if object.unread.is_empty() => {
                    object.close(&mut out)?;
                    self.open.pop();
                }
                (None, Some(object)) => self.next = object.read_field(&mut out)?,
                (None, None) => break,
            }
        }
        Ok((!out.is_empty()).then(|| out.into()))
    }
}

impl Iterator for Encoder {
    type Item = Result<Bytes, Status>;

    fn next(&mut self) -> Option<Self::Item> {
        let failed = |error| {
            Status::internal(format!(
                "ballast: failed to encode the response as JSON: {error}"
            ))
        };
        self.piece().map_err(failed).transpose()
    }
}

impl Object {
    fn new(kind: MessageDescriptor, unread: Bytes, missing: usize) -> Self {
        Self {
            kind,
            unread,
            missing,
            scalars: Vec::new(),
            last: None,
        }
    }

    /// Reads one field. If it is a message, writes what precedes its value and returns the message.
    fn read_field(&mut self, out: &mut Vec<u8>) -> Result<Option<Self>> {
        let start = self.unread.clone();
        let (number, wire_type) = encoding::decode_key(&mut self.unread)?;
        let field = self.kind.get_field(number).context("unknown field")?;
        let (Kind::Message(kind), false) = (field.kind(), field.is_map()) else {
            encoding::skip_field(
                wire_type,
                number,
                &mut self.unread,
                DecodeContext::default(),
            )?;
            self.scalars
                .extend_from_slice(&start[..start.len() - self.unread.len()]);
            return Ok(None);
        };
        let length = encoding::decode_varint(&mut self.unread)? as usize;
        let message = self.unread.split_to(length.min(self.unread.len()));
        let missing = length - message.len();
        self.missing = (self.missing.checked_sub(missing)).context("a field is cut off")?;
        let (name, bracket) = (field.name(), if field.is_list() { "[" } else { "" });
        match self.last.replace((number, field.is_list())) {
            Some((last, true)) if last == number => out.push(b','),
            Some((_, true)) => write!(out, "],\"{name}\":{bracket}")?,
            Some((_, false)) => write!(out, ",\"{name}\":{bracket}")?,
            None => write!(out, "\"{name}\":{bracket}")?,
        }
        Ok(Some(Self::new(kind, message, missing)))
    }

    fn close(&mut self, out: &mut Vec<u8>) -> Result<()> {
        let mut scalars = Vec::new();
        write(
            self.kind.clone(),
            std::mem::take(&mut self.scalars).into(),
            &mut scalars,
        )?;
        if matches!(self.last, Some((_, true))) {
            out.push(b']');
        }
        if self.last.is_some() && scalars != b"{}" {
            out.push(b',');
        }
        out.extend_from_slice(&scalars[1..]);
        Ok(())
    }
}

fn write(kind: MessageDescriptor, message: Bytes, out: &mut Vec<u8>) -> Result<()> {
    let message = DynamicMessage::decode(kind, message)?;
    Ok(message.serialize_with_options(&mut serde_json::Serializer::new(out), &OPTIONS)?)
}
