//! Converts JSON requests to protobuf, and wraps responses and errors as etcd does.
//!
//! prost-reflect does the mapping. As in Go's protojson, unknown fields are ignored, base64 may
//! contain line breaks, and an integer may have a fraction or an exponent.

use bytes::Bytes;
use prost::Message;
use prost_reflect::{
    DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor,
};
use serde_json::Value;
use tonic::Status;

use super::encoder::Encoder;
use super::{numbers, shape};
use crate::serve::rpc::wire::messages::framed;

const READ: DeserializeOptions = DeserializeOptions::new().deny_unknown_fields(false);

/// Converts a JSON request to a framed gRPC message.
pub(super) fn to_grpc(json: &[u8], kind: &MessageDescriptor) -> Result<Bytes, Status> {
    let message = parse(json, kind)
        .map_err(|error| Status::invalid_argument(format!("invalid {}: {error}", kind.name())))?;
    Ok(framed(false, &message.encode_to_vec()))
}

fn parse(json: &[u8], kind: &MessageDescriptor) -> serde_json::Result<DynamicMessage> {
    shape::check(json, kind)?;
    let json = &*numbers::as_integers(json);
    let mut text = serde_json::Deserializer::from_slice(json);
    DynamicMessage::deserialize_with_options(kind.clone(), &mut text, &READ).or_else(|error| {
        let mut value = serde_json::from_slice(json)?;
        if !repair_strings(&mut value, &Kind::Message(kind.clone())) {
            return Err(error);
        }
        DynamicMessage::deserialize_with_options(kind.clone(), value, &READ)
    })
}

/// Removes the line breaks that `base64` and MIME encoders insert, and rewrites quoted numbers as
/// integers. Returns whether anything changed.
fn repair_strings(value: &mut Value, kind: &Kind) -> bool {
    let mut found = false;
    match (value, kind) {
        (Value::String(text), Kind::Bytes) => {
            found = text.contains(['\r', '\n']);
            text.retain(|c| !matches!(c, '\r' | '\n'));
        }
        (Value::String(text), Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64) => {
            if let Some(digits) = numbers::integer(text) {
                (*text, found) = (digits, true);
            }
        }
        (Value::Array(items), _) => {
            for item in items {
                found |= repair_strings(item, kind);
            }
        }
        (Value::Object(fields), Kind::Message(message)) => {
            for (name, value) in fields {
                let field = shape::field(message, name);
                found |= field.is_some_and(|field| repair_strings(value, &field.kind()));
            }
        }
        _ => {}
    }
    found
}

/// Converts a response message to a JSON object or, for a stream, to the line `{"result":...}`.
pub(super) fn from_grpc(message: Bytes, method: &MethodDescriptor) -> Result<Bytes, Status> {
    let (open, close) = if method.is_server_streaming() {
        (r#"{"result":"#, "}\n")
    } else {
        ("", "")
    };
    let mut json = Vec::with_capacity(message.len() / 2 * 3);
    json.extend_from_slice(open.as_bytes());
    for piece in Encoder::new(method.output(), message) {
        json.extend_from_slice(&piece?);
    }
    json.extend_from_slice(close.as_bytes());
    Ok(json.into())
}

pub(super) fn error(status: &Status) -> String {
    serde_json::json!({ "code": status.code() as i32, "message": status.message() }).to_string()
}

/// The last line of a stream that fails.
pub(super) fn error_line(status: &Status) -> Bytes {
    format!("{{\"error\":{}}}\n", error(status)).into()
}
