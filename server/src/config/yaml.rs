//! Parses YAML or JSON into a tree that keeps every scalar exactly as written.
//!
//! Whether `no` or `1.10` is a string, a boolean or a number depends on the option. As in go-yaml,
//! a key may be repeated, and `<<` merges mappings.
//!
//! The parser is libyaml, of which go-yaml is a port. Its serde interface gives either a node's
//! kind or its text, so the document is read twice: once for its shape and once for the scalars.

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
pub(super) fn parse(text: &str) -> Result<(Node, bool), yaml_serde::Error> {
    let documents = || yaml_serde::Deserializer::from_str(text);
    let mut shapes = documents().map(Node::deserialize);
    let mut root = shapes.next().unwrap_or(Ok(Node::Null))?;
    if let Some(document) = documents().next() {
        Texts(&mut root).deserialize(document)?;
    }
    Ok((root, shapes.any(|next| !matches!(next, Ok(Node::Null)))))
}

impl Node {
    /// A mapping's entries in order, merged ones included, repeated keys too. None for a list or a
    /// scalar.
    pub(super) fn entries(&self) -> Option<Vec<(&str, &Node)>> {
        let written = match self {
            Node::Null => return Some(Vec::new()),
            Node::Map(written) => written,
            Node::Scalar(_) | Node::List(_) => return None,
        };
        let mut entries = Vec::new();
        for (key, value) in written {
            match (key.as_str(), value) {
                // The first mapping of the list takes precedence.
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

/// The first pass, which leaves scalars empty.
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

    visit_scalars!(visit_bool: bool, visit_f64: f64, visit_str: &str);
    visit_scalars!(visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128);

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

/// The second pass, which fills in the scalars.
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
