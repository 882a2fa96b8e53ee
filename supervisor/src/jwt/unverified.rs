//! Parses just enough of an unverified token to select a key. Sans-io and fuzzed.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::TokenError;

/// Maximum token length in bytes, about twice the largest that identity providers issue.
pub const MAX_TOKEN_LEN: usize = 8 * 1024;

/// The fields of an unverified token that select its issuer and key.
#[derive(Debug, PartialEq, Eq)]
pub struct UnverifiedToken {
    /// The `alg` header parameter, verbatim.
    pub algorithm: String,
    /// The `kid` header parameter.
    pub key_id: Option<String>,
    /// The `iss` claim.
    pub issuer: Option<String>,
    /// The `sub` claim.
    pub subject: Option<String>,
}

/// The JOSE header. `jku`, `jwk`, `x5u` and `x5c` are ignored, because they would let the token choose its own key.
#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    crit: Option<IgnoredAny>,
    b64: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Claims {
    iss: Option<String>,
    sub: Option<String>,
}

impl UnverifiedToken {
    /// Parses a JWS in compact serialization, without verifying it.
    ///
    /// # Errors
    /// Fails if the token is oversized or malformed, or requires an extension.
    pub fn parse(token: &[u8]) -> Result<Self, TokenError> {
        if token.len() > MAX_TOKEN_LEN {
            return Err(TokenError::Oversized);
        }

        let mut parts = token.split(|byte| *byte == b'.');
        let (Some(header), Some(claims), Some(_signature), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(TokenError::Malformed);
        };

        let header: Header = decode_json(header)?;
        if header.crit.is_some() || header.b64.is_some() {
            return Err(TokenError::Critical);
        }

        let claims: Claims = decode_json(claims)?;
        Ok(Self { algorithm: header.alg, key_id: header.kid, issuer: claims.iss, subject: claims.sub })
    }
}

fn decode_json<T: for<'de> Deserialize<'de>>(part: &[u8]) -> Result<T, TokenError> {
    let bytes = URL_SAFE_NO_PAD.decode(part).map_err(|_| TokenError::Malformed)?;
    serde_json::from_slice(&bytes).map_err(|_| TokenError::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(header: &str, claims: &str) -> Vec<u8> {
        format!("{}.{}.c2ln", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims)).into_bytes()
    }

    #[test]
    fn rejects_malformed_and_critical_tokens() {
        let valid = token(r#"{"alg":"ES256"}"#, "{}");
        for bad in [
            &b""[..],
            b"a",
            b"a.b",
            b"..",
            b"a.b.c.d",
            &valid[1..],
            &[&valid[..], b"="].concat(),
            &token("[]", "{}"),
            &token(r#"{"alg":7}"#, "{}"),
            &token(r#"{"kid":"a"}"#, "{}"),
            &token(r#"{"alg":"ES256","alg":"none"}"#, "{}"),
            &token(r#"{"alg":"ES256"}"#, r#"{"iss":["a"]}"#),
            &token(r#"{"alg":"ES256"}"#, r#"{"iss":"a","iss":"b"}"#),
        ] {
            let result = UnverifiedToken::parse(bad).map(|parsed| parsed.algorithm);
            let text = String::from_utf8_lossy(bad).into_owned();
            // Padding in the signature part is rejected later, by the verifier.
            assert!(result == Err(TokenError::Malformed) || text.ends_with('='), "{text}: {result:?}");
        }

        for critical in [r#"{"alg":"ES256","crit":["b64"],"b64":false}"#, r#"{"alg":"ES256","crit":[]}"#] {
            assert_eq!(UnverifiedToken::parse(&token(critical, "{}")), Err(TokenError::Critical));
        }

        assert_eq!(UnverifiedToken::parse(&vec![b'a'; MAX_TOKEN_LEN + 1]), Err(TokenError::Oversized));
    }

    #[test]
    fn ignores_embedded_keys_and_key_urls() {
        let header =
            r#"{"alg":"ES256","kid":"../../etc/passwd","jku":"http://169.254.169.254/","x5u":7,"x5c":{},"jwk":[]}"#;
        let parsed = UnverifiedToken::parse(&token(header, r#"{"iss":"i","sub":"s"}"#)).unwrap();
        assert_eq!((parsed.algorithm.as_str(), parsed.key_id.as_deref()), ("ES256", Some("../../etc/passwd")));
        assert_eq!((parsed.issuer.as_deref(), parsed.subject.as_deref()), (Some("i"), Some("s")));
    }
}
