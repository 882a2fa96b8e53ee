//! Extracts a bundle's signature token to identify its signer. This does not verify the bundle.

use jsonwebtoken::{Algorithm, DecodingKey, decode_header};

use super::{BundleError, archive, layout};

/// The unverified signature token (a JWT) of a bundle.
pub struct BundleToken {
    text: String,
    key_id: Option<String>,
}

impl BundleToken {
    /// Returns the token's `kid` header.
    pub fn key_id(&self) -> Option<&str> {
        self.key_id.as_deref()
    }

    /// Returns `true` if the token's signature verifies with `key`.
    pub fn is_signed_by(&self, key: &DecodingKey, algorithm: Algorithm) -> bool {
        let Some((message, signature)) = self.text.rsplit_once('.') else { return false };
        jsonwebtoken::crypto::verify(signature, message.as_bytes(), key, algorithm).unwrap_or(false)
    }
}

/// Extracts the token from a bundle, failing unless there is exactly one.
pub fn extract_token(bundle: &[u8]) -> Result<BundleToken, BundleError> {
    let mut files = archive::unpack(bundle)?;
    layout::check_names(&files)?;
    let text = layout::take_token(&mut files)?;
    let header = decode_header(&text).map_err(|error| BundleError::Token(error.to_string()))?;
    Ok(BundleToken { text, key_id: header.kid })
}
