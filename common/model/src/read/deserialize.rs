//! A serde deserializer for YAML nodes that continues after errors.
//!
//! Serde stops at the first error, so a node of the wrong type is reported to the [`Reader`] and replaced by an empty
//! placeholder.

use std::cell::RefCell;
use std::collections::BTreeSet;

use nova_proto::container::ContainerOptions;
use serde::Deserialize;
use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, Error as _, IntoDeserializer, MapAccess, Visitor};

use crate::spec::{DEFAULT_GUEST, DEFAULT_OPTIONS};
use crate::yaml::{Map, Node, Position, Reader, Value};

/// The struct that may be written as a string, which is then its first field.
const SHORTHAND_STRUCT: &str = "TrustedProxySpec";
/// The key whose struct has a flattened field.
const GUEST_KEY: &str = "guest";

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

    /// Reads a `guest` section. Serde reveals neither the keys nor the types of a flattened struct, so the
    /// [`ContainerOptions`] are read separately, and passed on as JSON.
    fn visit_guest<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let keys: Vec<_> = DEFAULT_GUEST.keys().map(String::as_str).collect();
        let map = self.read(|reader| reader.map(self.node, self.name, &keys));

        let member = |name| Some((name, Self { node: map.as_ref()?.get(name)?, name, ..self }));
        let members = keys.into_iter().filter_map(member);
        let (options, nodes): (Vec<_>, Vec<_>) = members.partition(|(name, _)| DEFAULT_OPTIONS.contains_key(*name));

        let options = ContainerOptions::deserialize(MapDeserializer::new(options.into_iter()))?;
        let options = serde_json::json!(options);
        let options = DEFAULT_OPTIONS.keys().map(|key| (key.as_str(), &options[key])).collect();
        visitor.visit_map(GuestMembers { nodes, options })
    }
}

/// The unread members of a `guest` section.
struct GuestMembers<'a, 'r> {
    nodes: Vec<(&'a str, NodeDeserializer<'a, 'r>)>,
    options: Vec<(&'a str, &'a serde_json::Value)>,
}

impl<'de> MapAccess<'de> for GuestMembers<'_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        match (self.nodes.last(), self.options.last()) {
            (Some(&(key, _)), _) | (None, Some(&(key, _))) => seed.deserialize(key.into_deserializer()).map(Some),
            (None, None) => Ok(None),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        if let Some((_, node)) = self.nodes.pop() {
            return seed.deserialize(node);
        }

        let value = self.options.pop().map(|(_, value)| value.clone());
        seed.deserialize(value.unwrap_or_default()).map_err(Error::custom)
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
        if self.name == GUEST_KEY {
            return self.visit_guest(visitor);
        }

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

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let remedy = format!("write one of: {}", variants.join(", "));
        let find = |text: &str| variants.iter().find(|it| **it == text).ok_or(format!("{text:?} is not known"));
        let chosen = self.read(|reader| reader.parse_with(self.node, self.name, &remedy, find));

        let variant = chosen.or(variants.first()).copied().unwrap_or_default();
        visitor.visit_enum(variant.into_deserializer())
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct identifier ignored_any
    }
}

impl IntoDeserializer<'_> for NodeDeserializer<'_, '_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
