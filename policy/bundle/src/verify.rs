//! Bundle verification. No part of a bundle is used until every check has passed.

use std::collections::BTreeMap;

use aws_lc_rs::digest;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Validation, decode, decode_header};
use serde::Deserialize;
use serde_json::Number;

use super::canonical::Json;
use super::layout::{MANIFEST, SignedFile, check_names, is_structured, take_token};
use super::{BundleError, Manifest, VerifyKeys, archive, tree};

/// Tolerated clock skew between the signer and the node, in seconds.
const MAX_CLOCK_SKEW: u64 = 60;

/// Validates Rego modules, given as `(file name, source)`. Supplied by the caller so that this crate needs no Rego parser.
pub type CheckModules = fn(&[(String, String)], &Manifest) -> Result<(), BundleError>;

/// The requirements that a bundle must meet.
#[derive(Debug, Clone)]
pub struct VerifyOptions<'a> {
    /// The trusted verification keys.
    pub keys: &'a VerifyKeys,
    /// The key that must have signed the bundle. If `None`, the token selects one of `keys`.
    pub key_id: Option<&'a str>,
    /// The node ID, which the token's `scope` claim must equal.
    pub scope: &'a str,
    /// The current time, in Unix seconds.
    pub now: u64,
    /// Seconds for which an expired bundle is still accepted. Zero unless a running node is keeping its current bundle.
    pub stale_grace: u64,
    /// The serial of the active bundle. If set, only a greater serial is accepted.
    pub newer_than: Option<u64>,
}

/// A bundle that has passed verification.
#[derive(Debug, Clone)]
pub struct VerifiedBundle {
    pub(super) manifest: Manifest,
    pub(super) data: Json,
    pub(super) modules: Vec<(String, String)>,
    pub(super) files: BTreeMap<String, Vec<u8>>,
    pub(super) key_id: String,
    pub(super) issued_at: Option<u64>,
    pub(super) expires: Option<u64>,
    pub(super) sha256: String,
}

impl VerifiedBundle {
    /// Returns the bundle's manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the merged data documents.
    pub fn data(&self) -> &Json {
        &self.data
    }

    /// Takes the merged data documents and leaves an empty object, so that they can be freed early.
    pub fn take_data(&mut self) -> Json {
        std::mem::replace(&mut self.data, Json::Object(BTreeMap::new()))
    }

    /// Returns the Rego modules as `(file name, source)`.
    pub fn modules(&self) -> &[(String, String)] {
        &self.modules
    }

    /// Returns the files that are neither data nor Rego, by name.
    pub fn files(&self) -> &BTreeMap<String, Vec<u8>> {
        &self.files
    }

    /// Returns the ID of the key that signed the bundle.
    pub fn key_id(&self) -> &str {
        &self.key_id
    }

    /// Returns the signer's time in Unix seconds, if the token has a valid `iat`. Verification does not depend on it.
    pub fn issued_at(&self) -> Option<u64> {
        self.issued_at
    }

    /// Returns the expiry time in Unix seconds: the earlier of the token's `exp` and the manifest's `metadata.expires`.
    pub fn expires(&self) -> Option<u64> {
        self.expires
    }

    /// Returns the hex-encoded SHA-256 of the compressed bundle.
    pub fn sha256(&self) -> &str {
        &self.sha256
    }

    /// Returns the merged data documents as canonical JSON.
    pub fn data_json(&self) -> String {
        self.data.to_canonical()
    }
}

/// Verifies a bundle's signature, file digests, contents, validity period and serial.
///
/// # Errors
/// Returns the first failed check. No part of a rejected bundle may be used.
pub fn verify_with(
    bundle: &[u8],
    options: &VerifyOptions<'_>,
    check_modules: CheckModules,
) -> Result<VerifiedBundle, BundleError> {
    let mut files = archive::unpack(bundle)?;
    check_names(&files)?;
    let token = take_token(&mut files)?;
    let (key_id, claims) = check_token(&token, options)?;
    let structured = check_files(&files, &claims.files)?;
    let contents = read_contents(files, structured, check_modules)?;
    let expires = [claims.exp()?, contents.manifest.expires()].into_iter().flatten().min();
    check_times(expires, claims.nbf()?, options)?;

    if let Some(active) = options.newer_than {
        let actual = contents.manifest.serial();
        if actual.is_none_or(|serial| serial <= active) {
            return Err(BundleError::OlderSerial { actual, active });
        }
    }

    let sha256 = hex::encode(digest::digest(&digest::SHA256, bundle));
    let Contents { manifest, data, modules, files } = contents;
    let issued_at = claims.iat.as_u64();
    Ok(VerifiedBundle { manifest, data: Json::Object(data), modules, files, key_id, issued_at, expires, sha256 })
}

#[derive(Deserialize)]
pub(super) struct Claims {
    files: Vec<SignedFile>,
    #[serde(default)]
    pub(super) scope: String,
    #[serde(default)]
    keyid: String,
    #[serde(default)]
    iat: serde_json::Value,
    exp: Option<Number>,
    nbf: Option<Number>,
}

impl Claims {
    pub(super) fn exp(&self) -> Result<Option<u64>, BundleError> {
        parse_timestamp("exp", self.exp.as_ref())
    }

    fn nbf(&self) -> Result<Option<u64>, BundleError> {
        parse_timestamp("nbf", self.nbf.as_ref())
    }
}

/// Parses a JWT `NumericDate`, truncating any fraction.
fn parse_timestamp(claim: &str, number: Option<&Number>) -> Result<Option<u64>, BundleError> {
    let Some(number) = number else { return Ok(None) };
    let text = number.to_string();
    let integer_part = text.split('.').next().unwrap_or_default();
    integer_part.parse().map(Some).map_err(|_| BundleError::Token(format!("{claim} is not a valid timestamp")))
}

fn check_token(token: &str, options: &VerifyOptions<'_>) -> Result<(String, Claims), BundleError> {
    let token_error = |error: jsonwebtoken::errors::Error| BundleError::Token(error.to_string());
    let header = decode_header(token).map_err(token_error)?;
    if header.crit.is_some() {
        return Err(BundleError::Token("critical headers are not supported".to_owned()));
    }

    let key_id = match options.key_id {
        Some(id) => id.to_owned(),
        None => match header.kid {
            Some(id) => id,
            // This unverified claim is used only to select the key that then verifies the token.
            None => jsonwebtoken::dangerous::insecure_decode::<Claims>(token).map_err(token_error)?.claims.keyid,
        },
    };

    let (algorithm, key) = options.keys.get(&key_id)?;
    let mut validation = Validation::new(algorithm);
    validation.required_spec_claims.clear();
    validation.validate_exp = false;
    validation.validate_nbf = false;
    validation.validate_aud = false;

    let claims = decode::<Claims>(token, &key, &validation).map_err(|error| match error.kind() {
        ErrorKind::InvalidAlgorithm => BundleError::AlgorithmMismatch,
        ErrorKind::InvalidSignature => BundleError::Signature(key_id.clone()),
        _ => token_error(error),
    })?;

    let claims = claims.claims;
    if claims.scope != options.scope {
        return Err(BundleError::Scope { expected: options.scope.to_owned(), actual: claims.scope });
    }

    Ok((key_id, claims))
}

/// Checks every file against the signed list and returns the parsed structured files.
fn check_files(
    files: &BTreeMap<String, Vec<u8>>,
    listed: &[SignedFile],
) -> Result<BTreeMap<String, Json>, BundleError> {
    let mut unmatched: BTreeMap<&str, &SignedFile> = BTreeMap::new();
    for file in listed {
        if unmatched.insert(&file.name, file).is_some() {
            return Err(BundleError::Token(format!("{:?} is listed twice", file.name)));
        }
    }

    let mut structured = BTreeMap::new();
    for (name, content) in files {
        let signed = unmatched.remove(name.as_str()).ok_or_else(|| BundleError::Unlisted(name.clone()))?;
        let algorithm = match signed.algorithm.as_str() {
            "SHA-256" => &digest::SHA256,
            "SHA-384" => &digest::SHA384,
            "SHA-512" => &digest::SHA512,
            other => return Err(BundleError::HashAlgorithm(name.clone(), other.to_owned())),
        };

        let actual = if is_structured(name) {
            let json = parse_json(name, content)?;
            let actual = digest::digest(algorithm, json.to_canonical().as_bytes());
            structured.insert(name.clone(), json);
            actual
        } else {
            digest::digest(algorithm, content)
        };

        if !hex::decode(&signed.hash).is_ok_and(|expected| expected == actual.as_ref()) {
            return Err(BundleError::Digest(name.clone()));
        }
    }

    match unmatched.keys().next() {
        Some(name) => Err(BundleError::Missing((*name).to_owned())),
        None => Ok(structured),
    }
}

pub(super) struct Contents {
    pub(super) manifest: Manifest,
    pub(super) data: BTreeMap<String, Json>,
    pub(super) modules: Vec<(String, String)>,
    pub(super) files: BTreeMap<String, Vec<u8>>,
}

pub(super) fn read_contents(
    files: BTreeMap<String, Vec<u8>>,
    mut structured: BTreeMap<String, Json>,
    check_modules: CheckModules,
) -> Result<Contents, BundleError> {
    let manifest = structured.remove(MANIFEST).ok_or_else(|| BundleError::Manifest("missing".to_owned()))?;
    let manifest = Manifest::parse(&manifest.to_canonical())?;

    let mut data = BTreeMap::new();
    for (name, document) in structured {
        let mut path: Vec<&str> = name.split('/').collect();
        path.pop();
        tree::insert_document(&mut data, &path, document)?;
    }

    tree::check_roots(&mut data, "", &manifest)?;
    let mut sources = Vec::new();
    let mut other_files = BTreeMap::new();
    for (name, content) in files {
        if name.ends_with(".rego") {
            let text = String::from_utf8(content)
                .map_err(|_| BundleError::Module(name.clone(), "it is not UTF-8".to_owned()))?;
            sources.push((name, text));
        } else if !is_structured(&name) {
            other_files.insert(name, content);
        }
    }

    check_modules(&sources, &manifest)?;
    Ok(Contents { manifest, data, modules: sources, files: other_files })
}

fn check_times(expires: Option<u64>, not_before: Option<u64>, options: &VerifyOptions<'_>) -> Result<(), BundleError> {
    if let Some(start) = not_before.filter(|start| *start > options.now.saturating_add(MAX_CLOCK_SKEW)) {
        return Err(BundleError::NotYetValid(start));
    }
    match expires.filter(|end| options.now >= end.saturating_add(options.stale_grace)) {
        Some(end) => Err(BundleError::Expired(end)),
        None => Ok(()),
    }
}

pub(super) fn parse_json(name: &str, content: &[u8]) -> Result<Json, BundleError> {
    Json::parse(content).map_err(|error| BundleError::Json(name.to_owned(), error.to_string()))
}
