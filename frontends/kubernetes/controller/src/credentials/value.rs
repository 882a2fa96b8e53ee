//! The contents of a Secret or of a Vault secret, and the selection of a credential's value from them.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;
use zeroize::Zeroizing;

/// The supervisor's limit.
const MAX_VALUE_LEN: usize = 16 * 1024;
const AWS_FIELDS: [&str; 3] = ["access_key_id", "secret_access_key", "session_token"];
/// PEM labels of unencrypted PKCS #8, SEC 1 and PKCS #1 keys.
const KEY_LABELS: [&str; 3] = ["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY"];

/// One version of a secret.
#[derive(PartialEq)]
pub(crate) struct StoredSecret {
    /// Differs whenever the fields do, and reveals nothing about them.
    pub(super) version: String,
    fields: BTreeMap<String, Zeroizing<Vec<u8>>>,
}

/// An unusable value. Never contains any part of it.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum ValueError {
    #[error("has no key {0:?}; add it, or set `key` in spec.source")]
    Missing(String),
    #[error("must hold 1 to {MAX_VALUE_LEN} bytes")]
    Size,
    #[error("must hold one line of UTF-8 without control characters")]
    ControlCharacter,
    #[error("must hold a PEM certificate chain and unencrypted key, in `value` or in `tls.crt` and `tls.key`")]
    Certificate,
}

impl StoredSecret {
    /// Keeps only the data and the version, because annotations may hold another copy of the data.
    pub(crate) fn from_secret(secret: Secret) -> Option<Self> {
        let fields = secret.data.into_iter().flatten().map(|(key, value)| (key, value.0.into())).collect();
        Some(Self { version: secret.metadata.resource_version?, fields })
    }

    /// Converts the `data` member of a KV version 2 response. Version numbers restart if a secret is created again.
    pub(super) fn from_vault(mut data: Value) -> Self {
        let version = &data["metadata"]["version"];
        let created = data["metadata"]["created_time"].as_str();
        let version = format!("{version}@{}", created.unwrap_or_default());

        let mut fields = BTreeMap::new();
        if let Some(Value::Object(members)) = data.get_mut("data") {
            for (key, value) in std::mem::take(members) {
                if let Value::String(text) = value {
                    fields.insert(key, Zeroizing::new(text.into_bytes()));
                }
            }
        }

        Self { version, fields }
    }

    /// Returns the contents of the credential file. AWS keys and certificates may span lines, or be stored as separate
    /// fields.
    pub(super) fn value(&self, key: Option<&str>, form: &str) -> Result<Zeroizing<Vec<u8>>, ValueError> {
        let name = key.unwrap_or("value");
        let value = match self.fields.get(name) {
            Some(value) => Some(value.clone()),
            None if form == "sigv4" && key.is_none() => self.aws_keys(),
            None if form == "certificate" && key.is_none() => Some(self.chain_and_key()?),
            None => None,
        };
        let value = value.ok_or_else(|| ValueError::Missing(name.to_owned()))?;

        let line = value.strip_suffix(b"\n").unwrap_or(&value);
        if line.is_empty() || value.len() > MAX_VALUE_LEN {
            return Err(ValueError::Size);
        }

        match (form, std::str::from_utf8(line)) {
            ("certificate", Ok(text)) if has_chain_and_key(text) => Ok(value),
            ("certificate", _) => Err(ValueError::Certificate),
            (_, Ok(text)) if form == "sigv4" || !text.contains(char::is_control) => Ok(value),
            _ => Err(ValueError::ControlCharacter),
        }
    }

    fn chain_and_key(&self) -> Result<Zeroizing<Vec<u8>>, ValueError> {
        let chain = self.fields.get("tls.crt").ok_or(ValueError::Certificate)?;
        let key = self.fields.get("tls.key").ok_or(ValueError::Certificate)?;
        Ok(Zeroizing::new([chain.trim_ascii_end(), key.as_slice()].join(&b'\n')))
    }

    fn aws_keys(&self) -> Option<Zeroizing<Vec<u8>>> {
        let mut keys = BTreeMap::new();
        for name in AWS_FIELDS {
            if let Some(bytes) = self.fields.get(name)
                && let Ok(text) = std::str::from_utf8(bytes)
            {
                keys.insert(name, text.trim_end());
            }
        }

        let is_complete = AWS_FIELDS[..2].iter().all(|name| keys.contains_key(name));
        if !is_complete {
            return None;
        }

        nova_alloc::with_wipe_on_free(|| serde_json::to_vec(&keys)).ok().map(Zeroizing::new)
    }
}

/// Looks only at the labels, so that the key is not copied. Supervisors parse the contents.
fn has_chain_and_key(pem: &str) -> bool {
    let has_section = |label| pem.contains(&format!("-----BEGIN {label}-----"));
    has_section("CERTIFICATE") && KEY_LABELS.into_iter().any(has_section)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn value(fields: Value, key: Option<&str>, form: &str) -> Result<String, ValueError> {
        let value = StoredSecret::from_vault(json!({"data": fields})).value(key, form)?;
        Ok(String::from_utf8(value.to_vec()).unwrap())
    }

    #[test]
    fn selects_and_validates_value() {
        assert_eq!(value(json!({"value": "a\n", "other": "b"}), None, "bearer").unwrap(), "a\n");
        assert_eq!(value(json!({"value": "a", "other": "b"}), Some("other"), "bearer").unwrap(), "b");
        assert_eq!(value(json!({"value": 1}), None, "bearer"), Err(ValueError::Missing("value".into())));
        assert_eq!(value(json!({"value": "\n"}), None, "bearer"), Err(ValueError::Size));
        assert_eq!(value(json!({"value": "a".repeat(MAX_VALUE_LEN + 1)}), None, "bearer"), Err(ValueError::Size));
        assert_eq!(value(json!({"value": "a\r\nX: 1"}), None, "bearer"), Err(ValueError::ControlCharacter));
    }

    #[test]
    fn combines_chain_and_key() {
        let section = |label: &str| format!("-----BEGIN {label}-----\nAA==\n-----END {label}-----");
        let chain = section("CERTIFICATE");
        let key = section("EC PRIVATE KEY");
        let both = format!("{chain}\n{key}");

        for fields in [json!({"value": both}), json!({"tls.crt": chain, "tls.key": key})] {
            assert_eq!(value(fields.clone(), None, "certificate").unwrap(), both);
            assert!(value(fields, None, "bearer").is_err());
        }

        let encrypted = json!({"tls.crt": chain, "tls.key": section("ENCRYPTED PRIVATE KEY")});
        for fields in [json!({"value": chain}), json!({"value": key}), json!({"tls.crt": chain}), encrypted] {
            assert_eq!(value(fields, None, "certificate"), Err(ValueError::Certificate));
        }
    }

    #[test]
    fn combines_aws_fields() {
        let fields = json!({"access_key_id": "id", "secret_access_key": "key\n", "note": "private"});
        assert_eq!(
            value(fields.clone(), None, "sigv4").unwrap(),
            r#"{"access_key_id":"id","secret_access_key":"key"}"#
        );
        assert!(
            value(fields, None, "bearer").is_err() && value(json!({"access_key_id": "id"}), None, "sigv4").is_err()
        );
    }
}
