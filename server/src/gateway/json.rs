//! Converts between JSON and protobuf with etcd's options.
//!
//! Output uses the field names of the .proto files and omits defaults. Unknown fields are ignored.
//!
//! prost-reflect does the mapping. Two rules of Go's protojson are added: a repeated name is
//! rejected, and base64 may contain line breaks.

use std::collections::HashSet;
use std::fmt;

use bytes::Bytes;
use prost::Message;
use prost_reflect::{
    DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use tonic::Status;

use crate::rpc::messages::framed;

const READ: DeserializeOptions = DeserializeOptions::new().deny_unknown_fields(false);
const WRITE: SerializeOptions = SerializeOptions::new().use_proto_field_name(true);

/// Converts a JSON request to a framed gRPC message.
pub(super) fn to_grpc(json: &[u8], kind: &MessageDescriptor) -> Result<Bytes, Status> {
    let message = parse(json, kind)
        .map_err(|error| Status::invalid_argument(format!("invalid {}: {error}", kind.name())))?;
    Ok(framed(false, &message.encode_to_vec()))
}

fn parse(json: &[u8], kind: &MessageDescriptor) -> serde_json::Result<DynamicMessage> {
    serde_json::from_slice::<UniqueFields>(json)?;
    let mut text = serde_json::Deserializer::from_slice(json);
    DynamicMessage::deserialize_with_options(kind.clone(), &mut text, &READ).or_else(|error| {
        let mut value = serde_json::from_slice(json)?;
        if !unwrap_base64(&mut value, &Kind::Message(kind.clone())) {
            return Err(error);
        }
        DynamicMessage::deserialize_with_options(kind.clone(), value, &READ)
    })
}

/// Removes the line breaks that `base64` and MIME encoders insert. Returns whether there were any.
fn unwrap_base64(value: &mut Value, kind: &Kind) -> bool {
    let mut found = false;
    match (value, kind) {
        (Value::String(text), Kind::Bytes) => {
            found = text.contains(['\r', '\n']);
            text.retain(|c| !matches!(c, '\r' | '\n'));
        }
        (Value::Array(items), _) => {
            for item in items {
                found |= unwrap_base64(item, kind);
            }
        }
        (Value::Object(fields), Kind::Message(message)) => {
            for (name, value) in fields {
                let field = message
                    .get_field_by_json_name(name)
                    .or_else(|| message.get_field_by_name(name));
                found |= field.is_some_and(|field| unwrap_base64(value, &field.kind()));
            }
        }
        _ => {}
    }
    found
}

/// Converts a response message to a JSON object or, for a stream, to the line `{"result":...}`.
pub(super) fn from_grpc(message: Bytes, method: &MethodDescriptor) -> Result<Bytes, Status> {
    let failed = |error: &dyn fmt::Display| {
        Status::internal(format!(
            "ballast: failed to encode the response as JSON: {error}"
        ))
    };
    let (open, close) = if method.is_server_streaming() {
        (r#"{"result":"#, "}\n")
    } else {
        ("", "")
    };
    let mut json = Vec::with_capacity(message.len() / 2 * 3);
    json.extend_from_slice(open.as_bytes());
    DynamicMessage::decode(method.output(), message)
        .map_err(|error| failed(&error))?
        .serialize_with_options(&mut serde_json::Serializer::new(&mut json), &WRITE)
        .map_err(|error| failed(&error))?;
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

/// Deserializes from any JSON value in which no object repeats a name.
struct UniqueFields;

impl<'de> Deserialize<'de> for UniqueFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for UniqueFields {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        let mut names = HashSet::new();
        while let Some((name, Self)) = map.next_entry::<String, Self>()? {
            if let Some(name) = names.replace(name) {
                return Err(Error::custom(format!("duplicate field {name:?}")));
            }
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }
}
