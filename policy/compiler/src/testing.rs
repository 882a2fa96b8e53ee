//! Unit test helpers that turn rules and workloads into a loaded policy by way of a real signed bundle.

use nova_bundle::{KeyPair, SigningKey, VerifyKeys, VerifyOptions};
use nova_daemon::report::Report;
use nova_engine::condition::MAX_PATHS;
use nova_engine::data::NodeData;
use nova_engine::engine::Policy;
use nova_engine::path::CanonicalPath;
use nova_engine::verify;
use nova_model::host::Host;

use crate::compile::{CompileOptions, SourceText, compile_texts};
use crate::publish::{PublishOptions, build_bundle};

pub(crate) const NOW: u64 = 1_800_000_000;

pub(crate) const CASE_RULES: &str = include_str!("../tests/data/decision-rules.yaml");
pub(crate) const CASE_WORKLOADS: &str = include_str!("../tests/data/decision-workloads.yaml");

/// A signing key, and a key set that trusts it as `id`.
pub(crate) struct Signer {
    pub(crate) id: &'static str,
    pub(crate) key: SigningKey,
    pub(crate) keys: VerifyKeys,
}

impl Signer {
    pub(crate) fn new(id: &'static str, pair: &KeyPair) -> Self {
        let mut keys = VerifyKeys::default();
        keys.insert(id, pair.algorithm, &pair.public_pem);
        Self { id, key: SigningKey::from_pem(pair.private_pem.as_bytes()).unwrap(), keys }
    }
}

pub(crate) fn host(text: &str) -> Host {
    Host::parse(text).expect(text)
}

pub(crate) fn path(text: &str) -> CanonicalPath {
    CanonicalPath::parse(text.as_bytes()).expect(text)
}

/// Compiles the data for one node. Every PEM file name resolves to the test CA.
pub(crate) fn data(rules: &str, workloads: &str, node: &str) -> Result<NodeData, Report> {
    // The same CA cannot have two names, so `q` is a different one.
    let first = include_str!("../tests/data/partner-ca.pem");
    let second = include_str!("review/tests/second-ca.pem");
    let load = |name: &str| Ok(if matches!(name, "q" | "q.pem") { second } else { first }.into());
    let options = CompileOptions { node: node.to_owned(), lab: false };
    let rules = SourceText { file: "rules.yaml", text: rules };
    let workloads = SourceText { file: "endpoints.yaml", text: workloads };
    compile_texts(rules, workloads, &options, &load)
}

/// Signs, verifies and loads compiled data.
pub(crate) fn load_policy(data: &NodeData) -> Policy {
    let Signer { id, key, keys } = Signer::new("k", &KeyPair::eddsa().unwrap());
    let publish = PublishOptions { key: &key, key_id: id, serial: 1, now: NOW, expires_in: 60 };
    let bundle = build_bundle(data, &publish).unwrap();
    let options =
        VerifyOptions { keys: &keys, key_id: Some(id), scope: &data.node, now: NOW, stale_grace: 0, newer_than: None };
    Policy::load(verify(&bundle, &options).unwrap()).unwrap()
}

/// Compiles and loads the policy for one node.
pub(crate) fn policy(rules: &str, workloads: &str, node: &str) -> Policy {
    load_policy(&data(rules, workloads, node).unwrap_or_else(|report| panic!("invalid rules:\n{rules}\n{report}")))
}

/// Returns a rule with the maximum number of paths, of the kind that is slowest to evaluate.
pub(crate) fn largest_rule() -> String {
    let paths: Vec<String> = (0..MAX_PATHS).map(|number| format!("'/repos/*/*/op{number}/*'")).collect();
    format!(
        "- {{id: large, tenant: t, from: {{workload: x}}, to: {{external: a.test, port: 443}}, http: {{paths: [{}]}}}}\n",
        paths.join(", ")
    )
}
