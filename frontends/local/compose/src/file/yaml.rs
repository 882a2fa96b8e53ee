//! Parses YAML as Docker Compose does, with its tags `!reset` and `!override`.

use std::fmt;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::{NonFiniteFloatPolicy, Tagged};

use super::error::FileError;

/// The keys that lead to a value.
pub(crate) type KeyPath = Vec<String>;

/// A YAML file, or a part of one.
#[derive(Default)]
pub(crate) struct Yaml {
    /// The contents, without the values that have `!reset`.
    pub(crate) value: Value,
    /// The keys that have either tag, and so inherit nothing.
    pub(crate) cleared: Vec<KeyPath>,
}

struct YamlVisitor;

impl Yaml {
    pub(crate) fn parse(text: &str) -> Result<Self, FileError> {
        // As in Compose, `no` is a string and `0755` is octal. A snippet could show a password. The budget's absolute
        // limits still bound the expansion of aliases.
        let options = serde_saphyr::options! {
            strict_booleans: true,
            legacy_octal_numbers: true,
            non_finite_float_policy: NonFiniteFloatPolicy::AsString,
            with_snippet: false,
            budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false },
        };

        let file: Self = serde_saphyr::from_str_with_options(text, options).map_err(Box::new)?;
        if !file.value.is_object() && !file.value.is_null() {
            return Err(FileError::NotMapping);
        }
        Ok(file)
    }

    fn untagged(value: impl Into<Value>) -> Self {
        Self { value: value.into(), cleared: Vec::new() }
    }
}

impl<'de> Deserialize<'de> for Yaml {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(YamlVisitor)
    }
}

impl<'de> Visitor<'de> for YamlVisitor {
    type Value = Yaml;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Yaml, E> {
        Ok(Yaml::default())
    }

    fn visit_none<E: de::Error>(self) -> Result<Yaml, E> {
        Ok(Yaml::default())
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Yaml, E> {
        Ok(Yaml::untagged(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Yaml, E> {
        Ok(Yaml::untagged(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Yaml, E> {
        Ok(Yaml::untagged(value))
    }

    fn visit_i128<E: de::Error>(self, value: i128) -> Result<Yaml, E> {
        Ok(Yaml::untagged(value.to_string()))
    }

    fn visit_u128<E: de::Error>(self, value: u128) -> Result<Yaml, E> {
        Ok(Yaml::untagged(value.to_string()))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Yaml, E> {
        Ok(Yaml::untagged(value.to_string()))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Yaml, E> {
        Ok(Yaml::untagged(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Yaml, A::Error> {
        let mut items = Vec::new();
        while let Some(Tagged(item, tag)) = sequence.next_element::<Tagged<Yaml>>()? {
            if tag.as_deref() != Some("!reset") {
                items.push(item.value);
            }
        }

        Ok(Yaml::untagged(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut mapping: A) -> Result<Yaml, A::Error> {
        let mut entries = Map::new();
        let mut cleared = Vec::new();
        while let Some((key, Tagged(child, tag))) = mapping.next_entry::<String, Tagged<Yaml>>()? {
            for mut path in child.cleared {
                path.insert(0, key.clone());
                cleared.push(path);
            }

            if matches!(tag.as_deref(), Some("!reset" | "!override")) {
                cleared.push(vec![key.clone()]);
            }
            if tag.as_deref() != Some("!reset") {
                entries.insert(key, child.value);
            }
        }

        Ok(Yaml { value: entries.into(), cleared })
    }
}
