//! Parses YAML, and so JSON, into a tree that keeps every scalar as it was typed.
//!
//! Only an option knows whether `no` or `1.10` is a text, a switch or a number. As in Go's library, a key may stand twice,
//! and `<<` merges mappings.
//!
//! The parser is libyaml, from which Go's is translated. Its serde interface gives either a node's kind or its text, so the
//! document is read twice: for its shape, then for the texts.

use std::fmt;

use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor,
};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Node {
    Null,
    Scalar(String),
    List(Vec<Node>),
    /// As written; [`Node::entries`] resolves merges.
    Map(Vec<(String, Node)>),
}

/// The first document, and whether another one with content follows.
pub(super) fn parse(text: &str) -> Result<(Node, bool), serde_yaml_ng::Error> {
    let documents = || serde_yaml_ng::Deserializer::from_str(text);
    let mut shapes = documents().map(Node::deserialize);
    let mut root = shapes.next().unwrap_or(Ok(Node::Null))?;
    if let Some(document) = documents().next() {
        Texts(&mut root).deserialize(document)?;
    }
    Ok((root, shapes.any(|next| !matches!(next, Ok(Node::Null)))))
}

impl Node {
    /// A mapping's entries in order, merged ones included, repeated keys too. None for a list or a scalar.
    pub(super) fn entries(&self) -> Option<Vec<(&str, &Node)>> {
        let written = match self {
            Node::Null => return Some(Vec::new()),
            Node::Map(written) => written,
            Node::Scalar(_) | Node::List(_) => return None,
        };
        let mut entries = Vec::new();
        for (key, value) in written {
            match (key.as_str(), value) {
                // The first of the list holds.
                ("<<", Node::List(maps)) => {
                    for map in maps.iter().rev() {
                        entries.extend(map.entries()?);
                    }
                }
                ("<<", map) => entries.extend(map.entries()?),
                entry => entries.push(entry),
            }
        }
        Some(entries)
    }
}

/// The first reading: scalars are left empty.
struct Shape;

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Shape)
    }
}

macro_rules! visit_scalars {
    ($($method:ident: $kind:ty),*) => {$(
        fn $method<E: de::Error>(self, _: $kind) -> Result<Node, E> {
            Ok(Node::Scalar(String::new()))
        }
    )*};
}

impl<'de> Visitor<'de> for Shape {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value without a !tag")
    }

    visit_scalars!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128, visit_f64: f64, visit_str: &str);

    fn visit_unit<E: de::Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_none<E: de::Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Node, A::Error> {
        let items = std::iter::from_fn(|| list.next_element().transpose());
        items.collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let entries = std::iter::from_fn(|| map.next_entry().transpose());
        entries.collect::<Result<_, _>>().map(Node::Map)
    }
}

/// The second reading: fills in the scalars.
struct Texts<'a>(&'a mut Node);

impl<'de> DeserializeSeed<'de> for Texts<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.0 {
            Node::Null => IgnoredAny::deserialize(deserializer).map(drop),
            Node::Scalar(text) => String::deserialize(deserializer).map(|typed| *text = typed),
            Node::List(_) | Node::Map(_) => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for Texts<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list or a mapping")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if let Node::List(items) = self.0 {
            for item in items {
                list.next_element_seed(Texts(item))?;
            }
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        if let Node::Map(entries) = self.0 {
            for (_, value) in entries {
                map.next_key::<IgnoredAny>()?;
                map.next_value_seed(Texts(value))?;
            }
        }
        Ok(())
    }
}
