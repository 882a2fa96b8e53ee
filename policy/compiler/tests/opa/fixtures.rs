//! Compiles rules and workloads into signed bundles and loads them on each engine.

use std::collections::BTreeMap;
use std::io::Read;

use nova_bundle::{Claims, KeyPair, SigningKey, VerifyKeys, VerifyOptions};
use nova_engine::data::NodeData;
use nova_engine::engine::Policy;
use nova_engine::input::Input;
use nova_engine::verify;
use nova_model::host::Host;
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};
use nova_policy::publish::{EngineKind, PublishOptions, build_bundle_with_engine};

pub(crate) const NOW: u64 = 1_800_000_000;
pub(crate) const REGO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../rego/authz.rego");

/// Compiles the data for `node`. Every PEM file reference resolves to the test CA.
pub(crate) fn compile_node_data(rules: &str, workloads: &str, node: &str) -> NodeData {
    // The same CA cannot have two names, so `q` is a different one.
    let first = include_str!("../data/partner-ca.pem");
    let second = include_str!("../../src/review/tests/second-ca.pem");
    let load = |name: &str| Ok(if matches!(name, "q" | "q.pem") { second } else { first }.into());
    let options = CompileOptions { node: node.to_owned(), lab: false };
    let source = |file, text| SourceText { file, text };
    compile_texts(source("rules.yaml", rules), source("endpoints.yaml", workloads), &options, &load)
        .unwrap_or_else(|report| panic!("{rules}\n{report}"))
}

/// Compiles the shared decision rules for node-1.
pub(crate) fn node_data() -> NodeData {
    let rules = include_str!("../data/decision-rules.yaml");
    compile_node_data(rules, include_str!("../data/decision-workloads.yaml"), "node-1")
}

/// Returns the input for a connection from `source` to port 443 of `host`.
pub(crate) fn connect(source: &str, host: &str) -> Input {
    Input::egress_connect(source, &Host::parse(host).unwrap(), 443)
}

pub(crate) fn unpack(bundle: &[u8]) -> BTreeMap<String, Vec<u8>> {
    let mut archive = tar::Archive::new(flate2::bufread::GzDecoder::new(bundle));
    let mut files = BTreeMap::new();
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let name = String::from_utf8(entry.path_bytes().into_owned()).unwrap();
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();
        files.insert(name.trim_start_matches('/').to_owned(), content);
    }

    files
}

/// One rule set loaded on both engines.
pub(crate) struct TestPolicies {
    pub(crate) data: NodeData,
    pub(crate) rego: Policy,
    pub(crate) wasm: Policy,
}

impl TestPolicies {
    pub(crate) fn new(data: NodeData) -> Self {
        let signer = Signer::new();
        let rego = signer.policy(&data, EngineKind::Rego);
        let wasm = signer.policy(&data, EngineKind::Wasm);
        Self { data, rego, wasm }
    }
}

/// A signing key and the matching verification keys.
pub(crate) struct Signer {
    pub(crate) key: SigningKey,
    pub(crate) keys: VerifyKeys,
}

impl Signer {
    pub(crate) fn new() -> Self {
        Self::from_key_pair(&KeyPair::eddsa().unwrap(), "k")
    }

    pub(crate) fn from_key_pair(pair: &KeyPair, id: &str) -> Self {
        let mut keys = VerifyKeys::default();
        keys.insert(id, pair.algorithm, &pair.public_pem);
        Self { key: SigningKey::from_pem(pair.private_pem.as_bytes()).unwrap(), keys }
    }

    pub(crate) fn bundle(&self, data: &NodeData, engine_kind: EngineKind) -> Vec<u8> {
        let publish_options = PublishOptions { key: &self.key, key_id: "k", serial: 1, now: NOW, expires_in: 60 };
        build_bundle_with_engine(data, engine_kind, &publish_options).unwrap()
    }

    pub(crate) fn policy(&self, data: &NodeData, engine_kind: EngineKind) -> Policy {
        self.load(&self.bundle(data, engine_kind), &data.node).unwrap()
    }

    pub(crate) fn load(&self, bundle: &[u8], scope: &str) -> Result<Policy, nova_engine::engine::LoadError> {
        Policy::load(verify(bundle, &verify_options(&self.keys, scope)).unwrap())
    }

    /// Signs a bundle of arbitrary files.
    pub(crate) fn sign(&self, files: &BTreeMap<String, Vec<u8>>, scope: &str) -> Vec<u8> {
        let claims = Claims { key_id: "k", scope, issued_at: NOW, expires: Some(NOW + 60) };
        nova_bundle::build(files, &self.key, &claims).unwrap()
    }
}

pub(crate) fn verify_options<'a>(keys: &'a VerifyKeys, scope: &'a str) -> VerifyOptions<'a> {
    VerifyOptions { keys, key_id: None, scope, now: NOW, stale_grace: 0, newer_than: None }
}
