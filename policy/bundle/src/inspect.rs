//! Reads bundles without verifying their signatures.

use std::collections::BTreeMap;

use aws_lc_rs::digest;
use jsonwebtoken::decode_header;
use serde::Serialize;

use super::canonical::Json;
use super::layout::{MANIFEST, SIGNATURES, check_names, is_structured, take_token};
use super::verify::{Claims, Contents, parse_json, read_contents};
use super::{BundleError, Manifest, VerifiedBundle, archive};

/// Loads a bundle without checking its signature. For manual inspection only; never use the result for enforcement.
///
/// # Errors
/// Fails if the archive or its contents are malformed.
pub fn dangerous_unverified_with(
    bundle: &[u8],
    check_modules: super::CheckModules,
) -> Result<VerifiedBundle, BundleError> {
    let mut files = archive::unpack(bundle)?;
    check_names(&files)?;
    files.remove(SIGNATURES);

    let mut structured = BTreeMap::new();
    for (name, content) in files.iter().filter(|(name, _)| is_structured(name)) {
        structured.insert(name.clone(), parse_json(name, content)?);
    }

    let Contents { manifest, data, modules, files } = read_contents(files, structured, check_modules)?;
    let expires = manifest.expires();
    let sha256 = hex::encode(digest::digest(&digest::SHA256, bundle));
    Ok(VerifiedBundle {
        manifest,
        data: Json::Object(data),
        modules,
        files,
        key_id: String::new(),
        issued_at: None,
        expires,
        sha256,
    })
}

/// Unverified bundle metadata, for display only.
#[derive(Debug, Clone, Serialize)]
pub struct Inspection {
    /// The parsed `.manifest`.
    pub manifest: Manifest,
    /// File sizes in bytes, by name.
    pub files: BTreeMap<String, usize>,
    /// The `kid` header of the signature token.
    pub key_id: Option<String>,
    /// The `alg` header of the signature token.
    pub algorithm: Option<String>,
    /// The `scope` claim of the signature token.
    pub scope: Option<String>,
    /// The `exp` claim of the signature token, in Unix seconds.
    pub expires: Option<u64>,
    /// Hex-encoded SHA-256 of the compressed bundle.
    pub sha256: String,
}

/// Reads a bundle's metadata without verifying it.
///
/// # Errors
/// Fails if the archive or its manifest is missing or malformed.
pub fn inspect(bundle: &[u8]) -> Result<Inspection, BundleError> {
    let mut files = archive::unpack(bundle)?;
    let sizes = files.iter().map(|(name, content)| (name.clone(), content.len())).collect();
    let manifest = files.get(MANIFEST).ok_or_else(|| BundleError::Manifest("missing".to_owned()))?;
    let manifest = Manifest::parse(&parse_json(MANIFEST, manifest)?.to_canonical())?;
    let token = take_token(&mut files).ok();
    let header = token.as_ref().and_then(|token| decode_header(token).ok());

    let claims = token.and_then(|token| jsonwebtoken::dangerous::insecure_decode::<Claims>(&token).ok());
    let claims = claims.map(|token| token.claims);
    Ok(Inspection {
        manifest,
        files: sizes,
        key_id: header.as_ref().and_then(|header| header.kid.clone()),
        algorithm: header.map(|header| format!("{:?}", header.alg)),
        scope: claims.as_ref().map(|claims| claims.scope.clone()),
        expires: claims.and_then(|claims| claims.exp().ok().flatten()),
        sha256: hex::encode(digest::digest(&digest::SHA256, bundle)),
    })
}
