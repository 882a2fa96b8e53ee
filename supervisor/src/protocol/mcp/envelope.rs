//! Deserializes the outer members of a JSON-RPC message, without building a tree of its arguments.
//!
//! A derived implementation would accept an array for an object, and treat a `null` member as absent.

use std::fmt;

use serde::de::{Error, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// Maximum length of a string that is kept, in bytes.
const MAX_STRING_LEN: usize = 1024;

/// A JSON-RPC 2.0 message. Absent members are `Null`.
pub(super) enum Envelope {
    /// A request or a notification. `name` is that of `params`.
    Call {
        id: Value,
        method: Value,
        name: Value,
    },
    Response,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum Member {
    Jsonrpc,
    Id,
    Method,
    Params,
    Result,
    Error,
}

/// The `name` in `params`.
struct ParamsName(Value);

/// A short string, a number or `null`.
struct Scalar(Value);

struct EnvelopeVisitor;
struct ParamsVisitor;
struct ScalarVisitor;

/// Returns whether a parser may read `key` as `name`. Go ignores case and may ignore punctuation, and C stops at NUL.
fn resembles_name(key: &str) -> bool {
    let letters = key.bytes().take_while(|byte| *byte != 0).filter(u8::is_ascii_alphanumeric);
    !key.is_ascii() || letters.map(|byte| byte.to_ascii_lowercase()).eq(*b"name")
}

impl<'de> Deserialize<'de> for Envelope {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(EnvelopeVisitor)
    }
}

impl<'de> Visitor<'de> for EnvelopeVisitor {
    type Value = Envelope;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON-RPC message")
    }

    /// The default would copy the string into the error.
    fn visit_str<E: Error>(self, _: &str) -> Result<Envelope, E> {
        Err(E::custom("not an object"))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Envelope, A::Error> {
        let mut version = Value::Null;
        let mut id = Value::Null;
        let mut method = Value::Null;
        let mut name = Value::Null;

        let mut seen = Vec::new();
        while let Some(Scalar(key)) = map.next_key()? {
            let member = Member::deserialize(key).map_err(Error::custom)?;
            if seen.contains(&member) {
                return Err(Error::custom("repeated member"));
            }
            seen.push(member);

            match member {
                Member::Jsonrpc => Scalar(version) = map.next_value()?,
                Member::Id => Scalar(id) = map.next_value()?,
                Member::Method => Scalar(method) = map.next_value()?,
                Member::Params => ParamsName(name) = map.next_value()?,
                Member::Result | Member::Error => IgnoredAny = map.next_value()?,
            }
        }

        let is_call = seen.contains(&Member::Method) || seen.contains(&Member::Params);
        let is_response = seen.contains(&Member::Result) || seen.contains(&Member::Error);
        if version != "2.0" || is_call == is_response {
            return Err(Error::custom("neither a call nor a response"));
        }

        Ok(if is_call { Envelope::Call { id, method, name } } else { Envelope::Response })
    }
}

impl<'de> Deserialize<'de> for ParamsName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ParamsVisitor).map(Self)
    }
}

impl<'de> Visitor<'de> for ParamsVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("named parameters")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<Value, E> {
        Err(E::custom("not an object"))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut name = None;
        while let Some(Scalar(key)) = map.next_key()? {
            if key == "name" && name.is_none() {
                name = Some(map.next_value::<Scalar>()?.0);
            } else if key.as_str().is_none_or(resembles_name) {
                return Err(Error::custom("ambiguous name"));
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }

        Ok(name.unwrap_or_default())
    }
}

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScalarVisitor).map(Self)
    }
}

impl Visitor<'_> for ScalarVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, a number or null")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Value, E> {
        if text.len() <= MAX_STRING_LEN { Ok(text.into()) } else { Err(E::custom("string is too long")) }
    }
}
