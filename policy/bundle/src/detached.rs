//! Detached JWS: `<header>..<signature>` over a text that both sides have and neither reads from the other.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{BundleError, SigningKey, VerifyKeys};

/// Why a detached signature cannot be made or looked at.
#[derive(Debug, Error)]
pub enum DetachedError {
    /// Not of the form.
    #[error("not a signature of this kind: {0}")]
    Malformed(&'static str),
    /// Nobody trusts the key.
    #[error("key {0} is not in the file of keys")]
    UnknownKey(String),
    /// The key in the file cannot be used.
    #[error("key {0} of the file of keys cannot be used")]
    Key(String, #[source] BundleError),
    /// The key is of another kind than it must be.
    #[error("key {0} is neither ES256 nor EdDSA, or not of the kind that its signature names")]
    Algorithm(String),
    /// The signature could not be made.
    #[error("nothing could be signed with key {0}")]
    Sign(String),
}

impl DetachedError {
    /// The code for programs.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Malformed(_) => "bad_form",
            Self::UnknownKey(_) => "unknown_key",
            Self::Key(..) => "bad_key",
            Self::Algorithm(_) => "key_algorithm",
            Self::Sign(_) => "bad_signature",
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    alg: String,
    kid: String,
    typ: String,
}

/// A signature, and the key that it says it is of.
pub struct DetachedSignature<'a> {
    pub key_id: String,
    pub algorithm: Algorithm,
    pub key: DecodingKey,
    header: &'a str,
    signature: &'a str,
}

/// Signs `payload`. `kind` sets it apart from every other thing that the same key may sign.
pub fn sign(kind: &str, payload: &[u8], key: &SigningKey, key_id: &str) -> Result<String, DetachedError> {
    if !matches!(key.algorithm(), "ES256" | "EdDSA") {
        return Err(DetachedError::Algorithm(key_id.to_owned()));
    }
    let header = Header { alg: key.algorithm().to_owned(), kid: key_id.to_owned(), typ: kind.to_owned() };
    // Three texts always have a JSON form.
    let header = URL_SAFE_NO_PAD.encode(serde_json::to_vec(&header).unwrap_or_default());
    let signature = key.sign(signing_input(&header, payload).as_bytes());
    let signature = signature.ok_or_else(|| DetachedError::Sign(key_id.to_owned()))?;
    Ok(format!("{header}..{signature}"))
}

impl<'a> DetachedSignature<'a> {
    /// Reads a signature of this kind, and finds its key.
    pub fn parse(kind: &str, text: &'a str, keys: &VerifyKeys) -> Result<Self, DetachedError> {
        let (header, signature) = text.split_once("..").ok_or(DetachedError::Malformed("no detached JWS"))?;
        let decoded = URL_SAFE_NO_PAD.decode(header).ok().and_then(|bytes| serde_json::from_slice::<Header>(&bytes).ok());
        let decoded = decoded.filter(|header| header.typ == kind);
        let Header { alg, kid, .. } = decoded.ok_or(DetachedError::Malformed("the header is not one of ours"))?;
        if !keys.contains(&kid) {
            return Err(DetachedError::UnknownKey(kid));
        }
        let (algorithm, key) = keys.get(&kid).map_err(|error| DetachedError::Key(kid.clone(), error))?;
        let is_supported = matches!(algorithm, Algorithm::ES256 | Algorithm::EdDSA);
        if !is_supported || alg != format!("{algorithm:?}") {
            return Err(DetachedError::Algorithm(kid));
        }
        Ok(Self { key_id: kid, algorithm, key, header, signature })
    }

    /// Whether the key signed this payload.
    pub fn verifies(&self, payload: &[u8]) -> bool {
        self.verifies_with_key_of(self, payload)
    }

    /// Returns whether the key of `other` made this signature over `payload`.
    pub fn verifies_with_key_of(&self, other: &Self, payload: &[u8]) -> bool {
        let message = signing_input(self.header, payload);
        jsonwebtoken::crypto::verify(self.signature, message.as_bytes(), &other.key, other.algorithm).unwrap_or(false)
    }
}

fn signing_input(header: &str, payload: &[u8]) -> String {
    format!("{header}.{}", URL_SAFE_NO_PAD.encode(payload))
}
