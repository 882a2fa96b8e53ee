//! From rules and workloads to a signed bundle, in one call.

use std::collections::BTreeMap;

use nova_bundle::{Claims, SignError, SigningKey};
use nova_daemon::report::Report;
use nova_engine::data::NodeData;
use nova_engine::engine::{VECTORS_FILE, WASM_ENTRY_POINT, WASM_FILE};
use nova_engine::{REGO, WASM};
use thiserror::Error;

use crate::compile::{self, CompileOptions, SourceText, test_vectors};
use crate::rules::PemLoader;

/// Its name in a bundle.
const REGO_FILE: &str = "nova/authz.rego";

/// What the nodes decide with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EngineKind {
    /// The Rego itself, in regorus. All threads share the data.
    #[default]
    Rego,
    /// What OPA compiled it to. Faster and steadier; every thread holds its own copy of the data.
    Wasm,
}

/// Whether a file of this name has a meaning in a bundle.
#[must_use]
pub fn is_bundle_file(name: &str) -> bool {
    let base = name.rsplit('/').next().unwrap_or(name);
    let reserved = [".manifest", ".signatures.json", VECTORS_FILE, WASM_FILE];
    reserved.contains(&name) || base == "data.json" || base.ends_with(".rego")
}

/// How to sign a bundle.
pub struct PublishOptions<'a> {
    /// The key.
    pub key: &'a SigningKey,
    /// Its id at the verifiers.
    pub key_id: &'a str,
    /// Greater than that of every bundle published before.
    pub serial: u64,
    /// Now, in Unix seconds.
    pub now: u64,
    /// How long the bundle is good, in seconds.
    pub expires_in: u64,
}

/// Why nothing was published.
#[derive(Debug, Error)]
pub enum PublishError {
    /// The files have mistakes.
    #[error("{0}")]
    Diagnostics(Report),
    /// Building or signing failed.
    #[error(transparent)]
    Sign(#[from] SignError),
    /// The data could not be written as JSON.
    #[error("the data could not be written as JSON")]
    Json(#[from] serde_json::Error),
}

/// Compiles, bundles and signs.
///
/// # Errors
/// The mistakes of the files, or a failure to sign.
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

/// Bundles and signs compiled data. The scope of the bundle is the data's node.
///
/// # Errors
/// When signing fails.
pub fn build_bundle(data: &NodeData, options: &PublishOptions<'_>) -> Result<Vec<u8>, PublishError> {
    build_bundle_with_engine(data, EngineKind::default(), options)
}

/// Bundles and signs compiled data for a chosen way to evaluate it.
///
/// # Errors
/// When signing fails.
pub fn build_bundle_with_engine(data: &NodeData, engine: EngineKind, options: &PublishOptions<'_>) -> Result<Vec<u8>, PublishError> {
    let expires = options.now.saturating_add(options.expires_in);
    let mut manifest = serde_json::json!({
        "revision": format!("{}@{}", data.node, options.serial),
        "roots": ["nova"],
        "rego_version": 1,
        "metadata": { "serial": options.serial, "expires": expires, "node": data.node },
    });
    if let Some(workload) = &data.only {
        manifest["metadata"]["only"] = workload.as_str().into();
    }
    let mut files = BTreeMap::from([
        ("data.json".to_owned(), serde_json::to_vec(&serde_json::json!({ "nova": data }))?),
        (REGO_FILE.to_owned(), REGO.as_bytes().to_vec()),
        (VECTORS_FILE.to_owned(), serde_json::to_vec(&test_vectors(data))?),
    ]);
    if engine == EngineKind::Wasm {
        // Named exactly as the entry of the archive: OPA compares the two as texts.
        manifest["wasm"] = serde_json::json!([{ "entrypoint": WASM_ENTRY_POINT, "module": WASM_FILE }]);
        files.insert(WASM_FILE.to_owned(), WASM.to_vec());
    }
    files.insert(".manifest".to_owned(), serde_json::to_vec(&manifest)?);
    let claims = Claims { key_id: options.key_id, scope: &data.node, issued_at: options.now, expires: Some(expires) };
    Ok(nova_bundle::build(&files, options.key, &claims)?)
}
