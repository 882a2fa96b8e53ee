//! What a credential may be, in its file or in the answer of a store.

use std::io;

use nova_daemon::sys::SecretBytes;
use serde::{Deserialize, Deserializer};
use zeroize::Zeroizing;

/// Longest value in bytes: with room for signed tokens, and small beside the 64 KiB of a head.
pub(super) const MAX_VALUE_LEN: usize = 16 * 1024;

/// Why a value cannot be used. Never holds a part of it.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCredentialError {
    /// The file cannot be read, is no file, or is exposed.
    #[error(transparent)]
    File(#[from] crate::identity::IdentityError),
    /// Nothing in it.
    #[error("it is empty; write the secret into it")]
    Empty,
    /// Too long.
    #[error("it has more than {MAX_VALUE_LEN} bytes")]
    TooLong,
    /// A line break, a NUL or the like: it would end the header field that it is put into.
    #[error(
        "a line break, another control character or a byte that is not UTF-8 is in it; write the secret alone, in one line \
         (printf %s), or keys of AWS as JSON with access_key_id and secret_access_key"
    )]
    ControlCharacter,
    /// An answer of a store without any of the fields that are read.
    #[error(
        "it has no text in the field `value`; write the secret there, or keys of AWS as access_key_id and secret_access_key"
    )]
    MissingField,
    /// No memory for it.
    #[error("there is no memory for it")]
    Alloc(#[source] io::Error),
}

/// The value of a credential: one line of text, keys of AWS, or JSON that is both.
pub struct CredentialValue {
    text: Option<SecretBytes>,
    keys: Option<AwsKeys>,
}

/// What AWS signs with.
pub(super) struct AwsKeys {
    /// Which key; no secret.
    pub(super) id: String,
    pub(super) secret: SecretBytes,
    pub(super) session: Option<SecretBytes>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawAwsKeys {
    access_key_id: String,
    #[serde(deserialize_with = "wiped")]
    secret_access_key: Zeroizing<String>,
    #[serde(default, deserialize_with = "wiped_if_any")]
    session_token: Option<Zeroizing<String>>,
}

/// The fields of a secret in a store. Others are not looked at.
#[derive(Deserialize)]
pub(super) struct StoredSecret {
    #[serde(default, deserialize_with = "wiped_if_any")]
    value: Option<Zeroizing<String>>,
    access_key_id: Option<String>,
    #[serde(default, deserialize_with = "wiped_if_any")]
    secret_access_key: Option<Zeroizing<String>>,
    #[serde(default, deserialize_with = "wiped_if_any")]
    session_token: Option<Zeroizing<String>>,
}

/// Reads a text that is wiped also if a later field is a mistake.
pub(super) fn wiped<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Zeroizing<String>, D::Error> {
    String::deserialize(deserializer).map(Zeroizing::new)
}

fn wiped_if_any<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Zeroizing<String>>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.map(Zeroizing::new))
}

impl CredentialValue {
    /// Reads the content of a file. One line feed at the end is not part of the value.
    ///
    /// # Errors
    /// [`ValueError`]
    pub fn parse(file: &[u8]) -> Result<Self, InvalidCredentialError> {
        if file.len() > MAX_VALUE_LEN {
            return Err(InvalidCredentialError::TooLong);
        }
        let line = file.strip_suffix(b"\n").unwrap_or(file);
        if line.is_empty() {
            return Err(InvalidCredentialError::Empty);
        }
        let keys = AwsKeys::parse(line)?;
        let text = if is_printable(line) { Some(SecretBytes::new(line).map_err(InvalidCredentialError::Alloc)?) } else { None };
        if text.is_none() && keys.is_none() { Err(InvalidCredentialError::ControlCharacter) } else { Ok(Self { text, keys }) }
    }

    /// Reads the fields of a secret in a store: `value` is what a file would hold.
    pub(super) fn from_stored(fields: StoredSecret) -> Result<Self, InvalidCredentialError> {
        if let Some(value) = fields.value {
            return Self::parse(value.as_bytes());
        }
        let (access_key_id, secret_access_key) =
            fields.access_key_id.zip(fields.secret_access_key).ok_or(InvalidCredentialError::MissingField)?;
        let keys = AwsKeys::from_raw(RawAwsKeys { access_key_id, secret_access_key, session_token: fields.session_token })?;
        keys.map(|keys| Self { text: None, keys: Some(keys) }).ok_or(InvalidCredentialError::ControlCharacter)
    }

    /// The text, as it stands in the file.
    pub(super) fn text(&self) -> Option<&[u8]> {
        self.text.as_deref()
    }

    pub(super) fn keys(&self) -> Option<&AwsKeys> {
        self.keys.as_ref()
    }

    pub(super) fn is_locked(&self) -> bool {
        let keys = self.keys.iter().flat_map(|keys| [Some(&keys.secret), keys.session.as_ref()]);
        keys.chain([self.text.as_ref()]).flatten().all(SecretBytes::is_locked)
    }
}

impl PartialEq for CredentialValue {
    fn eq(&self, other: &Self) -> bool {
        let parts = |keys: &AwsKeys| {
            (
                keys.id.clone(),
                Zeroizing::new(keys.secret.to_vec()),
                keys.session.as_deref().map(|session| Zeroizing::new(session.to_vec())),
            )
        };
        self.text() == other.text() && self.keys.as_ref().map(parts) == other.keys.as_ref().map(parts)
    }
}

impl AwsKeys {
    /// `None`: the text holds no keys.
    fn parse(text: &[u8]) -> Result<Option<Self>, InvalidCredentialError> {
        // Any other text is no JSON object, and the parser would copy it to say so.
        if !text.trim_ascii_start().starts_with(b"{") {
            return Ok(None);
        }
        // The parser's error would quote what it found.
        let Ok(raw) = serde_json::from_slice::<RawAwsKeys>(text) else { return Ok(None) };
        Self::from_raw(raw)
    }

    /// `None`: a part is empty, or more than one line.
    fn from_raw(raw: RawAwsKeys) -> Result<Option<Self>, InvalidCredentialError> {
        let secrets = [Some(&raw.secret_access_key), raw.session_token.as_ref()];
        let parts = secrets.into_iter().flatten().map(|secret| secret.as_str()).chain([raw.access_key_id.as_str()]);
        if parts.into_iter().any(|part| part.is_empty() || !is_printable(part.as_bytes())) {
            return Ok(None);
        }
        let secret = |text: &Zeroizing<String>| SecretBytes::new(text.as_bytes()).map_err(InvalidCredentialError::Alloc);
        Ok(Some(Self {
            id: raw.access_key_id,
            secret: secret(&raw.secret_access_key)?,
            session: raw.session_token.as_ref().map(secret).transpose()?,
        }))
    }
}

/// Text that may stand in a header field, a query and a body alike.
fn is_printable(text: &[u8]) -> bool {
    std::str::from_utf8(text).is_ok_and(|text| !text.chars().any(char::is_control))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(file: &[u8]) -> String {
        CredentialValue::parse(file).err().map_or_else(|| "none".to_owned(), |error| error.to_string())
    }

    #[test]
    fn rejects_invalid_value_without_quoting() {
        for bad in ["abc\r\nX-Evil: 1", "abc\r", "a\nb", "\n\n", "abc\0", "a\tb", "a\u{7f}", "a\u{85}b"] {
            let message = parse_error(bad.as_bytes());
            assert!(message.contains("control character"), "{bad:?}: {message}");
            assert!(!message.contains("abc") && !message.contains("Evil"), "{message}");
        }
        assert!(parse_error(b"a\xff").contains("UTF-8"));
        for empty in [&b""[..], b"\n"] {
            assert!(parse_error(empty).contains("empty"));
        }
        assert!(parse_error(&[b'a'; MAX_VALUE_LEN + 1]).contains("more than 16384 bytes"));
        let keys = br#"{"access_key_id": "a", "secret_access_key": "hunter2\n", "more": 1}"#;
        assert!(CredentialValue::parse(keys).is_ok_and(|value| value.keys.is_none()), "one line of JSON may be any text");
        assert!(!parse_error(b"{\n\"access_key_id\": \"a\", \"secret_access_key\": 12345}").contains("12345"));
    }

    #[test]
    fn ignores_trailing_line_feed() {
        assert_eq!(CredentialValue::parse(b"s3cr3t\n").ok().as_ref().and_then(CredentialValue::text), Some(&b"s3cr3t"[..]));
        let keys = CredentialValue::parse(b"{\n \"access_key_id\": \"a\",\n \"secret_access_key\": \"b\"\n}\n").expect("keys");
        assert!(keys.text().is_none() && keys.keys().is_some_and(|keys| keys.id == "a" && keys.session.is_none()));
    }
}
