//! Parses an issuer's public keys from a JSON Web Key Set (RFC 7517). Sans-io and fuzzed.

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyAlgorithm, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::Deserialize;
use thiserror::Error;

/// Maximum keys per set. Issuers typically have one or two at a time.
const MAX_KEYS: usize = 64;
/// Minimum RSA modulus length in base64url characters (2048 bits).
const MIN_RSA_MODULUS_LEN: usize = 342;

/// An error loading a key set.
#[derive(Debug, Error)]
pub enum JwksError {
    #[error(transparent)]
    Read(#[from] nova_daemon::file_watch::ReadError),
    #[error("{origin} is not a JSON Web Key Set: {reason}; expected {{\"keys\": [...]}} with public keys")]
    Invalid {
        /// The file path or URL of the key set.
        origin: String,
        reason: String,
    },
    #[error(
        "{origin} has no key that verifies RS*, PS*, ES* or EdDSA signatures; add the issuer's public signing keys"
    )]
    Empty {
        /// The file path or URL of the key set.
        origin: String,
    },
}

/// Selects keys by their `use` parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyUse {
    /// `use` is absent or `sig`.
    Signatures,
    /// `use` is `jwt-svid`, in a SPIFFE bundle.
    Svids,
}

/// The usable verification keys of a JWKS.
#[derive(Default)]
pub struct KeySet(Vec<VerificationKey>);

struct VerificationKey {
    id: Option<String>,
    algorithms: &'static [Algorithm],
    key: DecodingKey,
}

#[derive(Deserialize)]
struct JwksDocument {
    keys: Vec<serde_json::Value>,
}

impl KeySet {
    /// Parses a JWKS, skipping keys of unsupported types or for other uses. Fails if no usable key remains.
    pub fn parse(origin: &str, bytes: &[u8]) -> Result<Self, JwksError> {
        Self::parse_for(origin, bytes, KeyUse::Signatures)
    }

    pub(super) fn parse_for(origin: &str, bytes: &[u8], key_use: KeyUse) -> Result<Self, JwksError> {
        let invalid = |reason: String| JwksError::Invalid { origin: origin.to_owned(), reason };
        let document: JwksDocument = serde_json::from_slice(bytes).map_err(|error| invalid(error.to_string()))?;
        if document.keys.len() > MAX_KEYS {
            return Err(invalid(format!("more than {MAX_KEYS} keys")));
        }

        let keys: Vec<VerificationKey> =
            document.keys.into_iter().filter_map(|value| parse_key(value, key_use)).collect();
        if keys.is_empty() { Err(JwksError::Empty { origin: origin.to_owned() }) } else { Ok(Self(keys)) }
    }

    /// Returns the key with the given ID that supports `algorithm`. Without an ID, exactly one key must support it.
    pub(super) fn find(&self, id: Option<&str>, algorithm: Algorithm) -> Option<&DecodingKey> {
        let mut candidates = self.0.iter().filter(|key| key.algorithms.contains(&algorithm));
        match id {
            Some(id) => candidates.find(|key| key.id.as_deref() == Some(id)).map(|key| &key.key),
            None => {
                let first = candidates.next()?;
                let second = candidates.next();
                second.is_none().then_some(&first.key)
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn parse_key(value: serde_json::Value, key_use: KeyUse) -> Option<VerificationKey> {
    let jwk: Jwk = serde_json::from_value(value).ok()?;
    let use_matches = match (&jwk.common.public_key_use, key_use) {
        (None | Some(PublicKeyUse::Signature), KeyUse::Signatures) => true,
        (Some(PublicKeyUse::Other(usage)), KeyUse::Svids) => usage == "jwt-svid",
        _ => false,
    };
    if !use_matches {
        return None;
    }

    let algorithms = supported_algorithms(&jwk)?;
    let key = DecodingKey::from_jwk(&jwk).ok()?;
    Some(VerificationKey { id: jwk.common.key_id, algorithms, key })
}

/// Returns the algorithms that a key can verify: its `alg`, or else its whole family. Symmetric keys are not supported.
fn supported_algorithms(jwk: &Jwk) -> Option<&'static [Algorithm]> {
    let family: &[Algorithm] = match &jwk.algorithm {
        AlgorithmParameters::RSA(key) if key.n.len() >= MIN_RSA_MODULUS_LEN => &[
            Algorithm::RS256,
            Algorithm::RS384,
            Algorithm::RS512,
            Algorithm::PS256,
            Algorithm::PS384,
            Algorithm::PS512,
        ],
        AlgorithmParameters::EllipticCurve(key) => match key.curve {
            EllipticCurve::P256 => &[Algorithm::ES256],
            EllipticCurve::P384 => &[Algorithm::ES384],
            _ => return None,
        },
        AlgorithmParameters::OctetKeyPair(key) if key.curve == EllipticCurve::Ed25519 => &[Algorithm::EdDSA],
        _ => return None,
    };

    let Some(declared) = &jwk.common.key_algorithm else { return Some(family) };
    let index = family.iter().position(|algorithm| is_same_algorithm(*algorithm, *declared))?;
    family.get(index..=index)
}

fn is_same_algorithm(algorithm: Algorithm, declared: KeyAlgorithm) -> bool {
    format!("{algorithm:?}") == format!("{declared:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const X: &str = "WKn-ZIGevcwGIyyrzFoZNBdaq9_TsqzGl96oc0CWuis";
    const Y: &str = "y77t-RvAHRKTsSGdIYUfweuOvwrvDD-Q3Hv5J0fSKbE";

    fn ec_key(extra_fields: &str) -> String {
        format!(r#"{{"kty":"EC","crv":"P-256","x":"{X}","y":"{Y}"{extra_fields}}}"#)
    }

    fn parse_set(keys: &[String]) -> Result<KeySet, JwksError> {
        KeySet::parse("keys.json", format!(r#"{{"keys":[{}]}}"#, keys.join(",")).as_bytes())
    }

    #[test]
    fn skips_unusable_keys() {
        let unusable = [
            r#"{"kty":"oct","k":"c2VjcmV0","kid":"a"}"#.to_owned(),
            r#"{"kty":"RSA","n":"AQAB","e":"AQAB","kid":"a"}"#.to_owned(),
            r#"{"kty":"EC","crv":"secp256k1","x":"AA","y":"AA","kid":"a"}"#.to_owned(),
            r#"{"kty":"future","kid":"a"}"#.to_owned(),
            "7".to_owned(),
            ec_key(r#","use":"enc","kid":"a""#),
            ec_key(r#","use":"jwt-svid","kid":"a""#),
            ec_key(r#","alg":"ES384","kid":"a""#),
            ec_key(r#","alg":"HS256","kid":"a""#),
        ];

        for key in &unusable {
            assert!(matches!(parse_set(std::slice::from_ref(key)), Err(JwksError::Empty { .. })), "{key}");
        }

        let mut all = unusable.to_vec();
        all.push(ec_key(r#","kid":"b""#));
        let key_set = parse_set(&all).unwrap();
        assert!(key_set.find(Some("b"), Algorithm::ES256).is_some());
        assert!(key_set.find(Some("a"), Algorithm::ES256).is_none());
    }

    #[test]
    fn rejects_invalid_jwks() {
        for bad in ["", "[]", "{}", r#"{"keys":{}}"#, r#"{"keys":[]}"#, "\u{0}"] {
            let error = KeySet::parse("keys.json", bad.as_bytes()).err().unwrap().to_string();
            assert!(error.contains("keys.json"), "{error}");
        }
        let many = vec![ec_key(""); MAX_KEYS + 1];
        assert!(matches!(parse_set(&many), Err(JwksError::Invalid { .. })));
    }

    #[test]
    fn finds_key_by_id_and_algorithm() {
        let key_set = parse_set(&[ec_key(r#","kid":"a""#), ec_key(r#","kid":"b""#)]).unwrap();
        assert!(key_set.find(Some("a"), Algorithm::ES256).is_some());

        for (id, algorithm) in [
            (Some("c"), Algorithm::ES256),
            (Some("../a"), Algorithm::ES256),
            (Some("a"), Algorithm::RS256),
            (Some("a"), Algorithm::HS256),
            (None, Algorithm::ES256),
        ] {
            assert!(key_set.find(id, algorithm).is_none(), "{id:?} {algorithm:?}");
        }

        assert!(parse_set(&[ec_key("")]).unwrap().find(None, Algorithm::ES256).is_some());
    }
}
