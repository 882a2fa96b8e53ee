//! Builds a signed bundle from rules and workloads.

use std::collections::BTreeMap;

use nova_bundle::{BundleError, Claims, SignError, SigningKey};
use nova_daemon::report::Report;
use nova_engine::data::NodeData;
use nova_engine::engine::{LoadError, Policy, TestVector, VECTORS_FILE, WASM_ENTRY_POINT, WASM_FILE};
use nova_engine::site::SITE_DIR;
use nova_engine::{REGO, WASM, rego_digest};
use nova_model::DEV_TRUST_DOMAIN;
use thiserror::Error;

use crate::compile::{self, CompileOptions, SourceText, sample_vectors, test_vectors};
use crate::rules::PemLoader;

/// The largest integer that is exact in JSON parsers that use doubles. Far above any timestamp in milliseconds.
pub const MAX_SERIAL: u64 = (1 << 53) - 1;
/// Path of [`REGO`] within a bundle.
const REGO_FILE: &str = "nova/authz.rego";

/// The engine that nodes use for a bundle. The documentation of the variants is also the help text of `--engine`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum EngineKind {
    /// Interpret the Rego with regorus; all threads share the data
    Rego,
    /// Run OPA-compiled Wasm; each thread copies the data
    Wasm,
}

/// Returns whether a file with this name is significant in a bundle.
pub fn is_bundle_file(name: &str) -> bool {
    let base = name.rsplit('/').next().unwrap_or(name);
    let reserved = [".manifest", ".signatures.json", VECTORS_FILE, WASM_FILE];
    reserved.contains(&name) || base == "data.json" || base.ends_with(".rego")
}

/// Signing key and metadata for a bundle.
pub struct PublishOptions<'a> {
    /// Private key that signs the bundle.
    pub key: &'a SigningKey,
    /// ID under which verifiers know the key.
    pub key_id: &'a str,
    /// Serial number. Must exceed that of every earlier bundle.
    pub serial: u64,
    /// Current time in Unix seconds.
    pub now: u64,
    /// Validity period in seconds.
    pub expires_in: u64,
}

/// An error publishing a bundle.
#[derive(Debug, Error)]
pub enum PublishError {
    /// The rules or workloads are invalid.
    #[error("{0}")]
    Diagnostics(Report),
    /// Building or signing failed.
    #[error(transparent)]
    Sign(#[from] SignError),
    /// JSON serialization failed.
    #[error("failed to serialize policy data as JSON")]
    Json(#[from] serde_json::Error),
    /// The archive fails a check of every node.
    #[error("no node would accept the bundle")]
    Rejected(#[from] BundleError),
    /// The policy does not load, or fails its self-test.
    #[error("bundle failed its self-test and was not written")]
    SelfTest(#[from] LoadError),
}

/// Compiles rules and workloads into a signed bundle.
pub fn publish(
    rules: SourceText<'_>,
    workloads: SourceText<'_>,
    options: &CompileOptions,
    load: PemLoader<'_>,
    publish_options: &PublishOptions<'_>,
) -> Result<Vec<u8>, PublishError> {
    let data = compile::compile_texts(rules, workloads, options, load).map_err(PublishError::Diagnostics)?;
    build_bundle(&data, publish_options)
}

/// Builds a signed bundle from compiled data, scoped to the data's node.
pub fn build_bundle(data: &NodeData, options: &PublishOptions<'_>) -> Result<Vec<u8>, PublishError> {
    build_bundle_with_engine(data, EngineKind::Rego, options)
}

/// Builds a signed bundle with [a sample](sample_vectors) of the test vectors, and loads and tests it as a node would.
pub fn build_tested_bundle(
    data: &NodeData,
    engine: EngineKind,
    options: &PublishOptions<'_>,
) -> Result<Vec<u8>, PublishError> {
    let bundle = build_bundle_with_vectors(data, &sample_vectors(data), engine, options)?;
    self_test(&bundle)?;
    Ok(bundle)
}

/// Loads and tests a bundle as a node in its trust domain would.
pub(crate) fn self_test(bundle: &[u8]) -> Result<(), PublishError> {
    Policy::load_tested(nova_engine::dangerous_unverified(bundle)?, DEV_TRUST_DOMAIN)?;
    Ok(())
}

/// Builds a signed bundle from compiled data for the given engine, with all its [test vectors](test_vectors).
pub fn build_bundle_with_engine(
    data: &NodeData,
    engine: EngineKind,
    options: &PublishOptions<'_>,
) -> Result<Vec<u8>, PublishError> {
    build_bundle_with_vectors(data, &test_vectors(data), engine, options)
}

/// Builds a signed bundle whose self-test consists of `vectors`, for a publisher that knows which rules are new.
pub fn build_bundle_with_vectors(
    data: &NodeData,
    vectors: &[TestVector],
    engine: EngineKind,
    options: &PublishOptions<'_>,
) -> Result<Vec<u8>, PublishError> {
    pack(data, data_file(data)?, vectors, engine, options)
}

/// Returns the contents of a bundle's `data.json`.
pub(crate) fn data_file(data: &NodeData) -> Result<Vec<u8>, PublishError> {
    Ok(serde_json::to_vec(&BTreeMap::from([("nova", data)]))?)
}

/// Builds a signed bundle. `json` is the result of [`data_file`] for `data`.
pub(crate) fn pack(
    data: &NodeData,
    json: Vec<u8>,
    vectors: &[TestVector],
    engine: EngineKind,
    options: &PublishOptions<'_>,
) -> Result<Vec<u8>, PublishError> {
    let expires = options.now.saturating_add(options.expires_in);
    let mut manifest = serde_json::json!({
        "revision": format!("{}@{}", data.node, options.serial),
        "roots": ["nova"],
        "rego_version": 1,
        "metadata": {
            "serial": options.serial,
            "expires": expires,
            "node": data.node,
            "nova_rego": rego_digest(REGO),
        },
    });

    if let Some(workload) = &data.only {
        manifest["metadata"]["only"] = workload.as_str().into();
    }

    let mut files = BTreeMap::from([
        ("data.json".to_owned(), json),
        (REGO_FILE.to_owned(), REGO.as_bytes().to_vec()),
        (VECTORS_FILE.to_owned(), serde_json::to_vec(vectors)?),
    ]);

    for (name, text) in &data.site_modules {
        files.insert(format!("{SITE_DIR}{name}"), text.as_bytes().to_vec());
    }

    if engine == EngineKind::Wasm {
        // Must equal the archive entry's name exactly, because OPA compares them as strings.
        manifest["wasm"] = serde_json::json!([{ "entrypoint": WASM_ENTRY_POINT, "module": WASM_FILE }]);
        files.insert(WASM_FILE.to_owned(), WASM.to_vec());
    }

    files.insert(".manifest".to_owned(), serde_json::to_vec(&manifest)?);
    let claims = Claims { key_id: options.key_id, scope: &data.node, issued_at: options.now, expires: Some(expires) };
    Ok(nova_bundle::build(&files, options.key, &claims)?)
}
