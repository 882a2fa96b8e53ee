//! Parses and validates credential values from files and secret stores.

use std::io;

use nova_daemon::sys::SecretBytes;
use nova_identity::ClientCertificate;
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Deserializer};
use zeroize::Zeroizing;

/// Maximum value size in bytes. Large enough for signed tokens, and small relative to a 64 KiB request head.
pub(super) const MAX_VALUE_LEN: usize = 16 * 1024;

/// An invalid credential value. Never contains any part of the value.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCredentialError {
    /// The file is unreadable, is not a regular file, or is accessible to other users.
    #[error(transparent)]
    File(#[from] nova_identity::IdentityError),
    #[error("expected a certificate chain, leaf first, and its unencrypted key: {0}")]
    Certificate(nova_identity::IdentityError),
    #[error("the value is empty; write the secret into it")]
    Empty,
    #[error("the value has more than {MAX_VALUE_LEN} bytes")]
    TooLong,
    /// A line break, NUL or similar byte, which would allow header injection.
    #[error(
        "the value contains a line break, another control character or invalid UTF-8; write only the secret, \
         on one line (printf %s), AWS keys as JSON with access_key_id and secret_access_key, or a certificate \
         and its key as PEM"
    )]
    ControlCharacter,
    #[error(
        "the secret has no string field `value`; store it there, or store AWS keys as access_key_id and \
         secret_access_key"
    )]
    MissingField,
    #[error("failed to allocate memory for the value")]
    Alloc(#[source] io::Error),
}

/// A credential's value: one line of text, AWS keys, single-line JSON that is both, or a client certificate.
pub struct CredentialValue {
    text: Option<SecretBytes>,
    keys: Option<AwsKeys>,
    certificate: Option<ClientCertificate>,
}

pub(super) struct AwsKeys {
    /// The access key ID, which is not secret.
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

/// The supported fields of a stored secret. Other fields are ignored.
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

/// Deserializes a string that is zeroized even if a later field fails to parse.
pub(super) fn wiped<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Zeroizing<String>, D::Error> {
    String::deserialize(deserializer).map(Zeroizing::new)
}

fn wiped_if_any<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Zeroizing<String>>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.map(Zeroizing::new))
}

impl CredentialValue {
    /// Parses the contents of a credential file, ignoring one trailing line feed.
    pub fn parse(file: &[u8]) -> Result<Self, InvalidCredentialError> {
        if file.len() > MAX_VALUE_LEN {
            return Err(InvalidCredentialError::TooLong);
        }

        let line = file.strip_suffix(b"\n").unwrap_or(file);
        if line.is_empty() {
            return Err(InvalidCredentialError::Empty);
        }

        if line.contains(&b'\n') && line.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"-----BEGIN ")) {
            let certificate =
                ClientCertificate::from_pem("the value", file).map_err(InvalidCredentialError::Certificate)?;
            return Ok(Self { text: None, keys: None, certificate: Some(certificate) });
        }

        let keys = AwsKeys::parse(line)?;
        let text = if is_printable(line) {
            Some(SecretBytes::new(line).map_err(InvalidCredentialError::Alloc)?)
        } else {
            None
        };
        if text.is_none() && keys.is_none() {
            Err(InvalidCredentialError::ControlCharacter)
        } else {
            Ok(Self { text, keys, certificate: None })
        }
    }

    /// Parses a stored secret. Its `value` field has the same format as a file.
    pub(super) fn from_stored(fields: StoredSecret) -> Result<Self, InvalidCredentialError> {
        if let Some(value) = fields.value {
            return Self::parse(value.as_bytes());
        }

        let (access_key_id, secret_access_key) =
            fields.access_key_id.zip(fields.secret_access_key).ok_or(InvalidCredentialError::MissingField)?;
        Self::from_keys(RawAwsKeys { access_key_id, secret_access_key, session_token: fields.session_token })
    }

    /// Creates a value from the temporary keys that STS has issued.
    pub(super) fn from_session(id: &str, secret: &str, session: &str) -> Result<Self, InvalidCredentialError> {
        if id.len() + secret.len() + session.len() > MAX_VALUE_LEN {
            return Err(InvalidCredentialError::TooLong);
        }

        Self::from_keys(RawAwsKeys {
            access_key_id: id.to_owned(),
            secret_access_key: Zeroizing::new(secret.to_owned()),
            session_token: Some(Zeroizing::new(session.to_owned())),
        })
    }

    fn from_keys(raw: RawAwsKeys) -> Result<Self, InvalidCredentialError> {
        let keys = AwsKeys::from_raw(raw)?.ok_or(InvalidCredentialError::ControlCharacter)?;
        Ok(Self { text: None, keys: Some(keys), certificate: None })
    }

    pub(super) fn text(&self) -> Option<&[u8]> {
        self.text.as_deref()
    }

    pub(super) fn keys(&self) -> Option<&AwsKeys> {
        self.keys.as_ref()
    }

    pub(super) fn certificate(&self) -> Option<&ClientCertificate> {
        self.certificate.as_ref()
    }

    /// Returns the certificate chain, which also identifies its key.
    fn chain(&self) -> &[CertificateDer<'static>] {
        self.certificate.as_ref().map_or(&[], |certificate| &certificate.certified_key.cert)
    }

    pub(super) fn is_locked(&self) -> bool {
        if let Some(certificate) = &self.certificate {
            return certificate.is_locked;
        }

        self.secrets().all(SecretBytes::is_locked)
    }

    /// Returns the text, the secret access key and the session token, as far as the value has them.
    pub(super) fn secrets(&self) -> impl Iterator<Item = &SecretBytes> {
        let keys = self.keys.iter().flat_map(|keys| [Some(&keys.secret), keys.session.as_ref()]);
        keys.chain([self.text.as_ref()]).flatten()
    }
}

impl PartialEq for CredentialValue {
    fn eq(&self, other: &Self) -> bool {
        self.text() == other.text()
            && self.chain() == other.chain()
            && self.keys.as_ref().map(AwsKeys::parts) == other.keys.as_ref().map(AwsKeys::parts)
    }
}

impl AwsKeys {
    fn parts(&self) -> (&str, &[u8], Option<&[u8]>) {
        (&self.id, &self.secret, self.session.as_deref())
    }

    /// Parses AWS keys from JSON. Returns `None` if `text` is anything else.
    fn parse(text: &[u8]) -> Result<Option<Self>, InvalidCredentialError> {
        // Skip text that cannot be a JSON object, since serde_json would copy it into its error.
        if !text.trim_ascii_start().starts_with(b"{") {
            return Ok(None);
        }
        // Discard the error, which may quote the input.
        let Ok(raw) = serde_json::from_slice::<RawAwsKeys>(text) else { return Ok(None) };
        Self::from_raw(raw)
    }

    /// Returns `None` if a field is empty or contains control characters.
    fn from_raw(raw: RawAwsKeys) -> Result<Option<Self>, InvalidCredentialError> {
        let secrets = [Some(&raw.secret_access_key), raw.session_token.as_ref()];
        let parts = secrets.into_iter().flatten().map(|secret| secret.as_str()).chain([raw.access_key_id.as_str()]);
        if parts.into_iter().any(|part| part.is_empty() || !is_printable(part.as_bytes())) {
            return Ok(None);
        }

        let secret =
            |text: &Zeroizing<String>| SecretBytes::new(text.as_bytes()).map_err(InvalidCredentialError::Alloc);
        Ok(Some(Self {
            id: raw.access_key_id,
            secret: secret(&raw.secret_access_key)?,
            session: raw.session_token.as_ref().map(secret).transpose()?,
        }))
    }
}

/// Returns whether `text` is UTF-8 without control characters, and so safe in a header, query or body.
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
        assert!(CredentialValue::parse(keys).unwrap().keys.is_none(), "single-line JSON is also valid as plain text");
        assert!(!parse_error(b"{\n\"access_key_id\": \"a\", \"secret_access_key\": 12345}").contains("12345"));
    }

    #[test]
    fn ignores_trailing_line_feed() {
        assert_eq!(CredentialValue::parse(b"s3cr3t\n").unwrap().text(), Some(&b"s3cr3t"[..]));
        let keys =
            CredentialValue::parse(b"{\n \"access_key_id\": \"a\",\n \"secret_access_key\": \"b\"\n}\n").unwrap();
        assert!(keys.text().is_none() && keys.keys().is_some_and(|keys| keys.id == "a" && keys.session.is_none()));
    }
}
