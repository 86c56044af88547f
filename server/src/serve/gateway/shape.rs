//! Checks a JSON request before it is decoded: no field twice, and a bounded number of values.
//!
//! A field has two names, `range_end` and `rangeEnd`. prost-reflect would let the later one win, so
//! a proxy and the server could disagree about a request. Go's protojson rejects it too.

use std::cell::Cell;
use std::fmt;

use prost_reflect::{FieldDescriptor, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// `{},` is three bytes of JSON but hundreds of bytes once decoded.
const VALUES_MAX: usize = 250_000;

pub(super) fn check(json: &[u8], kind: &MessageDescriptor) -> serde_json::Result<()> {
    let shape = Shape {
        kind: Some(kind),
        values: &Cell::new(0),
    };
    shape.deserialize(&mut serde_json::Deserializer::from_slice(json))
}

/// Finds a field by either of its names.
pub(super) fn field(kind: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    kind.get_field_by_json_name(name)
        .or_else(|| kind.get_field_by_name(name))
}

#[derive(Clone, Copy)]
struct Shape<'a> {
    /// `None` for a scalar or an unknown field.
    kind: Option<&'a MessageDescriptor>,
    values: &'a Cell<usize>,
}

impl<'de> DeserializeSeed<'de> for Shape<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if self.values.replace(self.values.get() + 1) == VALUES_MAX {
            return Err(Error::custom(format!("more than {VALUES_MAX} JSON values")));
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Shape<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut seen = Vec::new();
        while let Some(name) = map.next_key::<String>()? {
            let field = self.kind.and_then(|kind| field(kind, &name));
            if let Some(field) = &field {
                if seen.contains(&field.number()) {
                    return Err(Error::custom(format!("duplicate field {name:?}")));
                }
                seen.push(field.number());
            }
            let kind = field.and_then(|field| field.kind().as_message().cloned());
            map.next_value_seed(Shape {
                kind: kind.as_ref(),
                values: self.values,
            })?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}
