//! Detached JWS signatures (RFC 7515, appendix F): `<header>..<signature>` over a payload that the signer and verifier
//! each obtain independently.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{BundleError, SigningKey, VerifyKeys};

/// An error creating or parsing a detached signature.
#[derive(Debug, Error)]
pub enum DetachedError {
    /// The text is not a detached JWS of the expected type.
    #[error("malformed signature: {0}")]
    Malformed(&'static str),
    /// The key ID is not among the trusted keys.
    #[error("key {0} is not in the keys file")]
    UnknownKey(String),
    /// The trusted key could not be loaded.
    #[error("key {0} in the keys file is unusable")]
    Key(String, #[source] BundleError),
    /// The key's algorithm is unsupported or differs from the signature's `alg`.
    #[error("key {0} is neither ES256 nor EdDSA, or does not match the signature's algorithm")]
    Algorithm(String),
    /// The signing operation failed.
    #[error("failed to sign with key {0}")]
    Sign(String),
}

impl DetachedError {
    /// Returns the stable, machine-readable error code.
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

/// A parsed, not yet verified signature and the trusted key that it names.
pub struct DetachedSignature<'a> {
    /// Key ID from the signature header.
    pub key_id: String,
    /// Signature algorithm of the key.
    pub algorithm: Algorithm,
    /// Public key.
    pub key: DecodingKey,
    header: &'a str,
    signature: &'a str,
}

/// Signs `payload`. `kind` becomes the `typ` header, which separates this signature from other uses of the same key.
pub fn sign(kind: &str, payload: &[u8], key: &SigningKey, key_id: &str) -> Result<String, DetachedError> {
    if !matches!(key.algorithm(), "ES256" | "EdDSA") {
        return Err(DetachedError::Algorithm(key_id.to_owned()));
    }

    let header = Header { alg: key.algorithm().to_owned(), kid: key_id.to_owned(), typ: kind.to_owned() };
    // Serializing three strings cannot fail.
    let header = URL_SAFE_NO_PAD.encode(serde_json::to_vec(&header).unwrap_or_default());
    let signature = key.sign(signing_input(&header, payload).as_bytes());
    let signature = signature.ok_or_else(|| DetachedError::Sign(key_id.to_owned()))?;
    Ok(format!("{header}..{signature}"))
}

impl<'a> DetachedSignature<'a> {
    /// Parses a signature of type `kind` and looks up its key.
    pub fn parse(kind: &str, text: &'a str, keys: &VerifyKeys) -> Result<Self, DetachedError> {
        let (header, signature) = text.split_once("..").ok_or(DetachedError::Malformed("not a detached JWS"))?;
        let decoded =
            URL_SAFE_NO_PAD.decode(header).ok().and_then(|bytes| serde_json::from_slice::<Header>(&bytes).ok());
        let decoded = decoded.filter(|header| header.typ == kind);
        let Header { alg, kid, .. } = decoded.ok_or(DetachedError::Malformed("invalid header or wrong type"))?;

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

    /// Returns `true` if this is a valid signature over `payload`.
    pub fn verifies(&self, payload: &[u8]) -> bool {
        self.verifies_with_key_of(self, payload)
    }

    /// Returns `true` if this is a valid signature over `payload` by the key of `other`.
    pub fn verifies_with_key_of(&self, other: &Self, payload: &[u8]) -> bool {
        self.verifies_with(&other.key, other.algorithm, payload)
    }

    /// Returns `true` if `key` made this signature, under whichever ID. If its public half is unknown, any signature
    /// with its algorithm counts.
    pub fn is_by(&self, key: &SigningKey, payload: &[u8]) -> bool {
        key.algorithm == self.algorithm
            && key.public.as_ref().is_none_or(|public| self.verifies_with(public, key.algorithm, payload))
    }

    /// Returns `true` if one of `keys` made this signature, under whichever ID.
    pub fn is_by_any(&self, keys: &VerifyKeys, payload: &[u8]) -> bool {
        keys.usable().any(|(algorithm, key)| self.verifies_with(&key, algorithm, payload))
    }

    fn verifies_with(&self, key: &DecodingKey, algorithm: Algorithm, payload: &[u8]) -> bool {
        let message = signing_input(self.header, payload);
        jsonwebtoken::crypto::verify(self.signature, message.as_bytes(), key, algorithm).unwrap_or(false)
    }
}

fn signing_input(header: &str, payload: &[u8]) -> String {
    format!("{header}.{}", URL_SAFE_NO_PAD.encode(payload))
}
