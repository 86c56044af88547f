//! Reads and edits single fields of a stored object, in protobuf or JSON.
//!
//! A protobuf message is never decoded as a whole. An edit copies every other field byte for byte,
//! so fields that are newer than this program survive.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use ballast_text::kube_value::PROTOBUF_MAGIC as MAGIC;
use prost::encoding::encode_varint;
use serde_json::Value;

use crate::objects::wire::{self, Wire};

/// The object in its envelope.
const RAW: Field = field("", 2);
/// The two fields of a map's entry.
const KEY: Field = field("", 1);
const VALUE: Field = field("", 2);

/// A field's name in JSON, and its number in protobuf.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    name: &'static str,
    number: u64,
    /// Selects one element of a list, instead of all.
    index: Option<usize>,
}

pub(super) const fn field(name: &'static str, number: u64) -> Field {
    Field {
        name,
        number,
        index: None,
    }
}

impl Field {
    pub(super) fn nth(self, index: usize) -> Self {
        Self {
            index: Some(index),
            ..self
        }
    }

    fn selects(self, index: usize) -> bool {
        self.index.is_none_or(|wanted| wanted == index)
    }
}

/// An object as the API server takes it.
#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    /// The stored value, unpacked, with its envelope.
    Protobuf(Vec<u8>),
    Json(Value),
}

/// What an edit does to a field.
#[derive(Clone, Copy)]
pub(super) enum Edit<'a> {
    Remove,
    /// Replaces the text of a field that is there.
    Replace(&'a str),
    RemoveKey(&'a str),
    Insert(&'a str, &'a str),
}

impl Body {
    pub(super) fn root(&self) -> Part<'_> {
        match self {
            Self::Protobuf(bytes) => {
                let envelope = Part::Bytes(bytes.strip_prefix(MAGIC).unwrap_or_default());
                envelope.first(&[RAW]).unwrap_or(Part::Bytes(&[]))
            }
            Self::Json(value) => Part::Json(value),
        }
    }

    /// Edits the last field of `path`, in each message that the fields before it lead to.
    pub(super) fn edit(&mut self, path: &[Field], edit: Edit<'_>) -> Result<()> {
        match self {
            Self::Protobuf(bytes) => {
                let envelope = bytes.strip_prefix(MAGIC).context("no protobuf envelope")?;
                let edited = edit_message(envelope, &[&[RAW], path].concat(), edit)?;
                *bytes = [MAGIC, &edited].concat();
            }
            Self::Json(value) => edit_json(value, path, edit),
        }
        Ok(())
    }

    /// The content type and the content of a request.
    pub fn encode(&self) -> (&'static str, Vec<u8>) {
        match self {
            Self::Protobuf(bytes) => ("application/vnd.kubernetes.protobuf", bytes.clone()),
            Self::Json(value) => ("application/json", value.to_string().into_bytes()),
        }
    }
}

/// An object, or the value of one of its fields.
#[derive(Clone, Copy)]
pub(super) enum Part<'a> {
    Bytes(&'a [u8]),
    Number(u64),
    Json(&'a Value),
}

impl Part<'_> {
    /// All values at `path`. A list gives its elements.
    pub(super) fn all(self, path: &[Field]) -> Vec<Self> {
        let Some((field, rest)) = path.split_first() else {
            return vec![self];
        };
        let values = match self {
            Self::Bytes(message) => {
                let records = wire::fields(message).unwrap_or_default().into_iter();
                let matching = records.filter(|record| record.number == field.number);
                matching.map(|record| record.value.into()).collect()
            }
            Self::Json(value) => match value.get(field.name) {
                Some(Value::Array(items)) => items.iter().map(Part::Json).collect(),
                None | Some(Value::Null) => Vec::new(),
                Some(value) => vec![Part::Json(value)],
            },
            Self::Number(_) => Vec::new(),
        };
        let values = values.into_iter().enumerate();
        let selected = values.filter(|(index, _)| field.selects(*index));
        selected.flat_map(|(_, value)| value.all(rest)).collect()
    }

    pub(super) fn first(self, path: &[Field]) -> Option<Self> {
        self.all(path).into_iter().next()
    }

    /// The text at `path`. Kubernetes makes no difference between an empty text and none.
    pub(super) fn text(self, path: &[Field]) -> String {
        match self.first(path) {
            Some(Self::Bytes(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
            Some(Self::Json(Value::String(text))) => text.clone(),
            _ => String::new(),
        }
    }

    pub(super) fn number(self, path: &[Field]) -> Option<u64> {
        match self.first(path)? {
            Self::Number(number) => Some(number),
            Self::Json(value) => value.as_u64().or(value.as_bool().map(u64::from)),
            Self::Bytes(_) => None,
        }
    }

    pub(super) fn flag(self, path: &[Field]) -> Option<bool> {
        self.number(path).map(|number| number != 0)
    }

    /// A map of texts, such as the labels.
    pub(super) fn map(self, path: &[Field]) -> BTreeMap<String, String> {
        let mut map = BTreeMap::new();
        for part in self.all(path) {
            if let Self::Json(value) = part {
                let entries = value.as_object().into_iter().flatten();
                map.extend(entries.map(|(key, value)| (key.clone(), Part::Json(value).text(&[]))));
            } else {
                map.insert(part.text(&[KEY]), part.text(&[VALUE]));
            }
        }
        map
    }
}

impl<'a> From<Wire<'a>> for Part<'a> {
    fn from(value: Wire<'a>) -> Self {
        match value {
            Wire::Number(number) => Self::Number(number),
            Wire::Bytes(bytes) => Self::Bytes(bytes),
        }
    }
}

/// Appends a text or a message.
fn push(message: &mut Vec<u8>, field: Field, content: &[u8]) {
    encode_varint((field.number << 3) | 2, message);
    encode_varint(content.len() as u64, message);
    message.extend_from_slice(content);
}

fn edit_message(message: &[u8], path: &[Field], edit: Edit<'_>) -> Result<Vec<u8>> {
    let (&field, rest) = path.split_first().context("an edit needs a field")?;
    let (mut edited, mut seen) = (Vec::with_capacity(message.len()), 0);
    for record in wire::fields(message)? {
        let is_selected = record.number == field.number && field.selects(seen);
        seen += usize::from(record.number == field.number);
        match (edit, Part::from(record.value)) {
            _ if !is_selected => edited.extend_from_slice(record.encoded),
            (_, Part::Bytes(inner)) if !rest.is_empty() => {
                push(&mut edited, field, &edit_message(inner, rest, edit)?);
            }
            _ if !rest.is_empty() => bail!("the field {} is not a message", field.name),
            (Edit::Remove, _) => {}
            (Edit::Replace(text), _) => push(&mut edited, field, text.as_bytes()),
            (Edit::RemoveKey(key) | Edit::Insert(key, _), entry) => {
                if entry.text(&[KEY]) != key {
                    edited.extend_from_slice(record.encoded);
                }
            }
        }
    }
    if let (Edit::Insert(key, value), []) = (edit, rest) {
        let mut entry = Vec::new();
        push(&mut entry, KEY, key.as_bytes());
        push(&mut entry, VALUE, value.as_bytes());
        push(&mut edited, field, &entry);
    }
    Ok(edited)
}

fn edit_json(value: &mut Value, path: &[Field], edit: Edit<'_>) {
    let (Some((field, rest)), Value::Object(object)) = (path.split_first(), value) else {
        return;
    };
    match (object.get_mut(field.name), edit) {
        (Some(Value::Array(items)), _) if !rest.is_empty() => {
            let items = items.iter_mut().enumerate();
            for (_, item) in items.filter(|(index, _)| field.selects(*index)) {
                edit_json(item, rest, edit);
            }
        }
        (Some(inner), _) if !rest.is_empty() => edit_json(inner, rest, edit),
        (Some(Value::Array(items)), Edit::Remove) if field.index.is_some() => {
            let mut indexes = 0..;
            items.retain(|_| indexes.next() != field.index);
        }
        (Some(_), Edit::Remove) => drop(object.remove(field.name)),
        (Some(old), Edit::Replace(text)) => *old = text.into(),
        (Some(Value::Object(map)), Edit::RemoveKey(key)) => drop(map.remove(key)),
        (Some(Value::Object(map)), Edit::Insert(key, text)) => {
            map.insert(key.to_owned(), text.into());
        }
        (_, Edit::Insert(key, text)) if rest.is_empty() => {
            object.insert(field.name.to_owned(), serde_json::json!({ key: text }));
        }
        _ => {}
    }
}
