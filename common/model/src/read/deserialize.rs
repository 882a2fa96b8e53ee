//! A serde deserializer for YAML nodes that continues after errors.
//!
//! Serde stops at the first error, so a node of the wrong type is reported to the [`Reader`] and replaced by an empty
//! placeholder.

use std::cell::RefCell;
use std::collections::BTreeSet;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};

use crate::yaml::{Map, Node, Position, Reader, Value};

/// The struct that may be written as a string, which is then its first field.
const SHORTHAND_STRUCT: &str = "TrustedProxySpec";

/// Deserializes `node`, and also returns the positions of the nodes that were replaced.
pub(super) fn deserialize<T: DeserializeOwned + Default>(
    reader: &mut Reader<'_>,
    node: &Node,
    name: &str,
) -> (T, BTreeSet<Position>) {
    let inner = Reader { file: reader.file, subject: reader.subject.clone(), report: reader.report };
    let state = RefCell::new((inner, BTreeSet::new()));
    let value = T::deserialize(NodeDeserializer { state: &state, node, name });
    let (mut reader, malformed) = state.into_inner();
    let value = value.map_err(|error| reader.fail(node.position, error.to_string(), "correct the value"));
    (value.unwrap_or_default(), malformed)
}

#[derive(Clone, Copy)]
struct NodeDeserializer<'a, 'r> {
    state: &'a RefCell<(Reader<'r>, BTreeSet<Position>)>,
    node: &'a Node,
    /// The name of the node in diagnostics.
    name: &'a str,
}

impl<'r> NodeDeserializer<'_, 'r> {
    fn read<T>(self, read: impl FnOnce(&mut Reader<'r>) -> Option<T>) -> Option<T> {
        let (reader, malformed) = &mut *self.state.borrow_mut();
        let value = read(reader);
        if value.is_none() {
            malformed.insert(self.node.position);
        }
        value
    }
}

impl<'de> Deserializer<'de> for NodeDeserializer<'_, '_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let scalar = self.read(|reader| reader.scalar(self.node, self.name));
        scalar.unwrap_or_default().deserialize_any(visitor).map_err(Error::custom)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.read(|reader| reader.flag(self.node, self.name)).unwrap_or_default())
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = self.read(|reader| {
            let scalar = reader.scalar(self.node, self.name)?;
            if !scalar.is_u64() {
                let message = format!("{} {scalar} is not in range", self.name);
                reader.fail(self.node.position, message, "write a whole number");
            }
            scalar.as_u64()
        });
        visitor.visit_u64(number.unwrap_or_default())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.read(|reader| reader.text(self.node, self.name, usize::MAX)).unwrap_or_default())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = self.state.borrow_mut().0.list(self.node, self.name, usize::MAX);
        let name = &format!("an item of {}", self.name);
        visitor.visit_seq(SeqDeserializer::new(items.iter().map(|node| NodeDeserializer { node, name, ..self })))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let map = self.read(|reader| reader.any_map(self.node, self.name));
        let name = &format!("a value in {}", self.name);
        let members =
            map.iter().flat_map(Map::iter).map(|(key, _, node)| (key, NodeDeserializer { node, name, ..self }));
        visitor.visit_map(MapDeserializer::new(members))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if name == SHORTHAND_STRUCT && !matches!(self.node.value, Value::Map(_)) {
            return visitor.visit_map(MapDeserializer::new(fields.iter().take(1).map(|field| (*field, self))));
        }
        let map = self.read(|reader| reader.map(self.node, self.name, fields));
        let member = |&name: &&'static str| Some((name, Self { node: map.as_ref()?.get(name)?, name, ..self }));
        visitor.visit_map(MapDeserializer::new(fields.iter().filter_map(member)))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct enum identifier ignored_any
    }
}

impl IntoDeserializer<'_> for NodeDeserializer<'_, '_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
