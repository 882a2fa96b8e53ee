//! Decodes each object of a list or watch by itself, so that one object cannot block the others.
//!
//! `kube::core::DeserializeGuard` is not enough. `serde_json` rejects a whole response that is nested 128 levels deep,
//! and any author can store such JSON in a custom resource or in `managedFields`.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use serde::de::{DeserializeOwned, DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// Depth beyond which values are replaced by `null`. No valid object comes close.
const MAX_DEPTH: usize = 32;

/// An object of kind `K` that has not been decoded yet. Watch it with `Api<Guarded<K>>`.
#[derive(Debug, Clone)]
pub struct Guarded<K> {
    metadata: ObjectMeta,
    json: Value,
    kind: PhantomData<fn() -> K>,
}

/// Builds a [`Value`] without managed fields. [`IgnoredAny`] skips the rest without recursion.
#[derive(Clone, Copy)]
struct Pruner {
    depth: usize,
}

impl<K: DeserializeOwned> Guarded<K> {
    /// Decodes the object.
    pub fn decode(self) -> serde_json::Result<K> {
        serde_json::from_value(self.json)
    }
}

impl<'de, K> Deserialize<'de> for Guarded<K> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let json = Pruner { depth: 0 }.deserialize(input)?;
        let metadata = ObjectMeta::deserialize(&json["metadata"]).map_err(D::Error::custom)?;
        Ok(Self { metadata, json, kind: PhantomData })
    }
}

impl<K: Resource> Resource for Guarded<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(dynamic: &Self::DynamicType) -> Cow<'_, str> {
        K::kind(dynamic)
    }

    fn group(dynamic: &Self::DynamicType) -> Cow<'_, str> {
        K::group(dynamic)
    }

    fn version(dynamic: &Self::DynamicType) -> Cow<'_, str> {
        K::version(dynamic)
    }

    fn plural(dynamic: &Self::DynamicType) -> Cow<'_, str> {
        K::plural(dynamic)
    }

    fn metadata_api() -> bool {
        K::metadata_api()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl<'de> DeserializeSeed<'de> for Pruner {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        if self.depth > MAX_DEPTH {
            IgnoredAny::deserialize(input)?;
            return Ok(Value::Null);
        }
        input.deserialize_any(Self { depth: self.depth + 1 })
    }
}

macro_rules! visit_scalars {
    ($($method:ident: $type:ty),*) => {
        $(fn $method<E>(self, value: $type) -> Result<Value, E> {
            Ok(value.into())
        })*
    };
}

impl<'de> Visitor<'de> for Pruner {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    visit_scalars!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_f64: f64, visit_str: &str);

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut values = Vec::new();
        while let Some(value) = items.next_element_seed(self)? {
            values.push(value);
        }
        Ok(values.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = members.next_key::<String>()? {
            let depth = if self.depth == 2 && key == "managedFields" { usize::MAX } else { self.depth };
            let value = members.next_value_seed(Self { depth })?;
            map.insert(key, value);
        }
        Ok(map.into())
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;

    #[test]
    fn bad_object_leaves_list_readable() {
        let deep = format!("{}{}", "[".repeat(1000), "]".repeat(1000));
        let list = format!(r#"[{{"metadata": {{}}, "data": {deep}}}, {{"metadata": {{"managedFields": {deep}}}}}]"#);
        let list: Vec<Guarded<ConfigMap>> = serde_json::from_str(&list).unwrap();
        assert_eq!(list.into_iter().map(|object| object.decode().is_ok()).collect::<Vec<_>>(), [false, true]);
    }
}
