//! Builds and signs bundles.

use std::collections::BTreeMap;

use aws_lc_rs::digest;
use jsonwebtoken::Header;
use serde::Serialize;
use thiserror::Error;

use super::canonical::{Json, JsonError};
use super::layout::{SIGNATURES, SignedFile, is_structured};
use super::{MAX_COMPRESSED, MAX_ENTRIES, MAX_UNPACKED, SigningKey, archive};

/// The tar block size, in bytes.
const TAR_BLOCK_SIZE: usize = 512;

/// The claims of a bundle's signature token, other than the file list.
#[derive(Debug, Clone, Default)]
pub struct Claims<'a> {
    /// The signing key's ID, written to the `kid` header.
    pub key_id: &'a str,
    /// The node that the bundle is for, or empty for an unscoped bundle.
    pub scope: &'a str,
    /// The signing time, in Unix seconds.
    pub issued_at: u64,
    /// The expiry time, in Unix seconds.
    pub expires: Option<u64>,
}

/// An error building a bundle.
#[derive(Debug, Error)]
pub enum SignError {
    /// A structured file is not strict JSON.
    #[error("{0} is not strict JSON: {1}")]
    Json(String, #[source] JsonError),
    /// The bundle exceeds a limit that every verifier enforces.
    #[error(
        "the bundle is larger than {0}, which no node accepts: narrow selectors, or place fewer workloads on the node"
    )]
    TooLarge(&'static str),
    /// The signing operation failed.
    #[error("failed to sign the bundle")]
    Sign(#[source] jsonwebtoken::errors::Error),
    /// Writing the archive failed.
    #[error("failed to pack the bundle")]
    Pack(#[source] std::io::Error),
}

#[derive(Serialize)]
struct Payload<'a> {
    files: Vec<SignedFile>,
    iat: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    exp: Option<u64>,
    #[serde(skip_serializing_if = "str::is_empty")]
    scope: &'a str,
    /// Older verifiers read the key ID from here instead of the header.
    keyid: &'a str,
}

/// Signs `files` and packs them, with the signature file, into a bundle.
///
/// # Errors
/// Fails if a structured file is not strict JSON, the bundle would exceed a size limit, or signing fails.
pub fn build(files: &BTreeMap<String, Vec<u8>>, key: &SigningKey, claims: &Claims<'_>) -> Result<Vec<u8>, SignError> {
    let mut listed = Vec::new();
    for (name, content) in files {
        let bytes = hashed_bytes(name, content).map_err(|error| SignError::Json(name.clone(), error))?;
        let hash = hex::encode(digest::digest(&digest::SHA256, &bytes));
        listed.push(SignedFile { name: name.clone(), hash, algorithm: "SHA-256".to_owned() });
    }

    let Claims { key_id, scope, issued_at, expires } = *claims;
    let payload = Payload { files: listed, iat: issued_at, exp: expires, scope, keyid: key_id };
    let mut header = Header::new(key.algorithm);
    header.kid = Some(key_id.to_owned());
    let token = jsonwebtoken::encode(&header, &payload, &key.key).map_err(SignError::Sign)?;
    let mut entries = files.clone();
    entries.insert(SIGNATURES.to_owned(), serde_json::json!({ "signatures": [token] }).to_string().into_bytes());
    check_size(&entries)?;

    let bundle = archive::pack(&entries).map_err(SignError::Pack)?;
    if bundle.len() > MAX_COMPRESSED {
        return Err(SignError::TooLarge("16 MiB compressed"));
    }

    Ok(bundle)
}

/// Checks the unpacked size and entry count against the limits that verifiers enforce.
fn check_size(files: &BTreeMap<String, Vec<u8>>) -> Result<(), SignError> {
    let padded = |content: &Vec<u8>| content.len().next_multiple_of(TAR_BLOCK_SIZE) + TAR_BLOCK_SIZE;
    if files.values().map(padded).sum::<usize>() + 2 * TAR_BLOCK_SIZE > MAX_UNPACKED {
        return Err(SignError::TooLarge("64 MiB unpacked"));
    }
    if files.len() > MAX_ENTRIES {
        return Err(SignError::TooLarge("4096 entries"));
    }

    Ok(())
}

/// Returns the bytes to hash: the canonical form of a structured file, or the raw contents of any other.
fn hashed_bytes(name: &str, content: &[u8]) -> Result<Vec<u8>, JsonError> {
    if is_structured(name) {
        Json::parse(content).map(|json| json.to_canonical().into_bytes())
    } else {
        Ok(content.to_vec())
    }
}
