//! Labels from a set that other releases may extend.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A field of a record whose values are those of `T`, unless another release wrote it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Code<T> {
    /// The record does not have the field.
    #[default]
    Absent,
    /// A value that this release defines.
    Known(T),
    /// Any other value, as it was written.
    Unknown(String),
}

impl<T: Copy + Into<&'static str>> Code<T> {
    /// Returns the value if this release defines it.
    pub fn known(&self) -> Option<T> {
        match self {
            Self::Known(value) => Some(*value),
            Self::Absent | Self::Unknown(_) => None,
        }
    }

    /// Returns whether the record lacks the field.
    pub fn is_absent(&self) -> bool {
        matches!(self, Self::Absent)
    }

    /// Returns the label, which is empty if the field is absent.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Absent => "",
            Self::Known(value) => (*value).into(),
            Self::Unknown(label) => label,
        }
    }
}

impl<T> From<T> for Code<T> {
    fn from(value: T) -> Self {
        Self::Known(value)
    }
}

impl<T: PartialEq> PartialEq<T> for Code<T> {
    fn eq(&self, other: &T) -> bool {
        matches!(self, Self::Known(value) if value == other)
    }
}

impl<T: Copy + Into<&'static str>> fmt::Display for Code<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl<T: Copy + Into<&'static str>> Serialize for Code<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de, T: FromStr> Deserialize<'de> for Code<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let label = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
        Ok(match label.parse() {
            Ok(value) => Self::Known(value),
            Err(_) if label.is_empty() => Self::Absent,
            Err(_) => Self::Unknown(label),
        })
    }
}
