//! Decides. A [`Policy`] is shared by all threads; every thread has its own [`Evaluator`]. Whatever is not an object with
//! `allow == true` is a deny.
//!
//! ```text
//!   VerifiedBundle --Policy::load--> Policy = data + Engine       Engine --machine()--> Machine, one per thread
//!      with policy.wasm:    Wasm    OPA's own compiler made it, wasmtime runs it; only in builds with the feature `wasm`
//!      without:             Rego    regorus compiles and runs the Rego
//! ```
//! The bundle chooses, and brings vectors by which each node finds out whether its engine says the same.

mod evaluator;
mod rego;
#[cfg(feature = "wasm")]
mod wasm;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
pub use evaluator::Evaluator;
use nova_bundle::{Manifest, VerifiedBundle};
use nova_model::DEV_TRUST_DOMAIN;
use nova_model::host::Host;
pub use rego::RegoEngine;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::data::{EgressTarget, NodeData, SCHEMA};
use crate::decision::{Decision, DecisionReason};
use crate::input::Input;

/// Time one decision may take; longer means denied. A loop ends long before, by the instructions that engines count. This is for
/// instructions that take long themselves, and so much that a thread that the system keeps waiting denies nothing.
const EVALUATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Most machines that wait for a thread.
const MAX_IDLE_INSTANCES: usize = 256;
/// The compiled policy of a bundle; its presence chooses the engine.
pub const WASM_FILE: &str = "policy.wasm";
/// The rule that is asked, as OPA's tools write it.
pub const WASM_ENTRY_POINT: &str = "nova/authz/decision";
/// Vectors of the bundle.
pub const VECTORS_FILE: &str = "nova/vectors.json";

/// A loaded policy: immutable, cheap to clone, the same for all threads.
#[derive(Clone)]
pub struct Policy {
    loaded: Arc<LoadedBundle>,
    pool: Arc<InstancePool>,
}

/// One way to evaluate policy.
pub trait Engine: Send + Sync {
    /// Its name in audit lines.
    fn name(&self) -> &'static str;

    /// A machine for one thread.
    ///
    /// # Errors
    /// When the policy does not start.
    fn instantiate(&self) -> Result<Box<dyn EngineInstance>, LoadError>;
}

/// What one thread evaluates with. After a failure, which is `None`, it is dropped and another one made.
pub trait EngineInstance: Send {
    /// The decision on an input.
    fn decide(&mut self, input: &Input) -> Option<Decision>;

    /// The raw answer to any JSON.
    fn evaluate_raw(&mut self, input: &serde_json::Value) -> Option<serde_json::Value>;
}

/// An engine with machines that wait for threads: one that holds its own copy of the data takes long to make.
struct InstancePool {
    engine: Box<dyn Engine>,
    idle: Mutex<Vec<Box<dyn EngineInstance>>>,
}

struct LoadedBundle {
    manifest: Manifest,
    serial: u64,
    expires: u64,
    sha256: String,
    data: NodeData,
    external_cas: BTreeMap<String, Vec<Vec<u8>>>,
    vectors: Vec<TestVector>,
}

/// Why a verified bundle cannot be served.
#[derive(Debug, Error)]
pub enum LoadError {
    /// The manifest lacks a member a node needs.
    #[error("the manifest has no metadata.{0}")]
    Metadata(&'static str),
    /// `data.nova` is missing or not in the layout this build reads.
    #[error("data.nova cannot be read: {0}")]
    Data(String),
    /// Another layout version.
    #[error("data.nova has schema {0}, this build reads {SCHEMA}")]
    Schema(u32),
    /// Its identities are not those of the node.
    #[error(
        "the bundle is for the trust domain {bundle} and this node's is {node}; write trust_domain: {node} into the file of \
         endpoints, or leave it out"
    )]
    TrustDomain {
        /// What the file of endpoints says.
        bundle: String,
        /// The node's own.
        node: String,
    },
    /// The Rego does not compile.
    #[error("the policy does not compile: {0}")]
    Compile(String),
    /// The vectors cannot be read.
    #[error("{VECTORS_FILE} cannot be read: {0}")]
    Vectors(String),
    /// The engine does not answer as the compiler said it must.
    #[error("self-test: {input} gave {got}, the compiler says {want}")]
    SelfTest {
        /// The input as JSON.
        input: String,
        /// What must come out.
        want: String,
        /// What came out.
        got: String,
    },
    /// The engine gives no answer.
    #[error(
        "self-test: the engine fails or takes too long to decide {input}; where one pair has thousands of rules, or of paths with \
         `*`, write exact paths and /prefix/** into fewer rules"
    )]
    SelfTestEngineError {
        /// The input as JSON.
        input: String,
    },
}

impl LoadError {
    /// The code for logs and metrics.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Metadata(_) => "no_metadata",
            Self::Data(_) => "bad_data",
            Self::Schema(_) => "other_schema",
            Self::TrustDomain { .. } => "other_trust_domain",
            Self::Compile(_) => "does_not_compile",
            Self::Vectors(_) => "bad_vectors",
            Self::SelfTest { .. } | Self::SelfTestEngineError { .. } => "self_test_failed",
        }
    }
}

impl Policy {
    /// Compiles a verified bundle. Run [`Policy::self_test`] before serving it.
    ///
    /// # Errors
    /// When the bundle is no nova bundle or its policy does not compile.
    pub fn load(bundle: VerifiedBundle) -> Result<Self, LoadError> {
        Self::load_for_trust_domain(bundle, DEV_TRUST_DOMAIN)
    }

    /// As [`Policy::load`], for a node of this trust domain. Bundles of endpoints that name none are written for whichever the
    /// node has.
    ///
    /// # Errors
    /// Also when the bundle was made for another trust domain.
    pub fn load_for_trust_domain(bundle: VerifiedBundle, trust_domain: &str) -> Result<Self, LoadError> {
        let serial = bundle.manifest.serial().ok_or(LoadError::Metadata("serial"))?;
        let expires = bundle.expires().ok_or(LoadError::Metadata("expires"))?;
        let text = substitute_trust_domain(bundle.data_json(), trust_domain);
        let data = read_data(&text)?;
        if trust_domain != DEV_TRUST_DOMAIN && data.trust_domain != trust_domain {
            return Err(LoadError::TrustDomain { bundle: data.trust_domain, node: trust_domain.to_owned() });
        }
        let external_cas = decode_cas(&data)?;
        let vectors = read_vectors(&bundle, trust_domain)?;
        let engine: Box<dyn Engine> = match bundle.files.get(WASM_FILE) {
            #[cfg(feature = "wasm")]
            Some(wasm) => Box::new(wasm::WasmEngine::new(wasm, &bundle.manifest, text)?),
            #[cfg(not(feature = "wasm"))]
            Some(_) if bundle.modules.is_empty() => {
                let why = "it has no Rego, and this build no engine for policy.wasm; build it with --features wasm";
                return Err(LoadError::Compile(why.into()));
            }
            _ => Box::new(rego::RegoEngine::new(&bundle.modules, &text)?),
        };
        let sha256 = bundle.sha256().to_owned();
        let manifest = bundle.manifest;
        let loaded = LoadedBundle { manifest, serial, expires, sha256, data, external_cas, vectors };
        let policy = Self { loaded: Arc::new(loaded), pool: Arc::new(InstancePool::new(engine)) };
        // A bundle whose engine cannot even start is refused here and not at the first request.
        policy.warm(1)?;
        Ok(policy)
    }

    /// The same policy on another engine, which is believed: for conformance tests.
    #[must_use]
    pub fn with_engine(&self, engine: impl Engine + 'static) -> Self {
        Self { loaded: Arc::clone(&self.loaded), pool: Arc::new(InstancePool::new(Box::new(engine))) }
    }

    /// Name of the engine that decides, for audit records: `regorus` or `opa-wasm`.
    #[must_use]
    pub fn engine_name(&self) -> &'static str {
        self.pool.engine.name()
    }

    /// Makes machines until `threads` of them wait, so that the first decision of a thread need not make its own. With
    /// `policy.wasm` each holds a copy of the data, and making one takes a tenth of a second for 6 MB.
    ///
    /// # Errors
    /// When the engine makes none.
    pub fn warm(&self, threads: usize) -> Result<(), LoadError> {
        let missing = threads.min(MAX_IDLE_INSTANCES).saturating_sub(self.pool.idle().len());
        for _ in 0..missing {
            self.release_instance(self.pool.engine.instantiate()?);
        }
        Ok(())
    }

    fn release_instance(&self, instance: Box<dyn EngineInstance>) {
        let mut idle = self.pool.idle();
        if idle.len() < MAX_IDLE_INSTANCES {
            idle.push(instance);
        }
    }

    fn acquire_instance(&self) -> Option<Box<dyn EngineInstance>> {
        let pooled = self.pool.idle().pop();
        pooled.or_else(|| self.pool.engine.instantiate().ok())
    }

    /// Runs the vectors that the compiler put into the bundle on this node's engine.
    ///
    /// # Errors
    /// The first vector that comes out differently.
    pub fn self_test(&self) -> Result<usize, LoadError> {
        let mut evaluator = Evaluator::new();
        for vector in &self.loaded.vectors {
            let got = evaluator.decide(self, &vector.input);
            if got != vector.want {
                let input = serde_json::to_string(&vector.input).unwrap_or_default();
                if got.reason == DecisionReason::EngineError {
                    return Err(LoadError::SelfTestEngineError { input });
                }
                let want = serde_json::to_string(&vector.want).unwrap_or_default();
                return Err(LoadError::SelfTest { input, want, got: serde_json::to_string(&got).unwrap_or_default() });
            }
        }
        evaluator.release_instance();
        Ok(self.loaded.vectors.len())
    }

    /// Revision, for logs and audit records.
    #[must_use]
    pub fn revision(&self) -> &str {
        &self.loaded.manifest.revision
    }

    /// Serial; grows with every publish.
    #[must_use]
    pub fn serial(&self) -> u64 {
        self.loaded.serial
    }

    /// When the bundle expires, in Unix seconds.
    #[must_use]
    pub fn expires_at(&self) -> u64 {
        self.loaded.expires
    }

    /// Hash of the bundle file, hex.
    #[must_use]
    pub fn sha256(&self) -> &str {
        &self.loaded.sha256
    }

    /// The compiled rules.
    #[must_use]
    pub fn data(&self) -> &NodeData {
        &self.loaded.data
    }

    /// Whether the bundle was compiled with this workload on the node.
    #[must_use]
    pub fn has_workload(&self, workload: &str) -> bool {
        self.loaded.data.workloads.contains_key(workload)
    }

    /// External CAs: name to certificates in DER.
    #[must_use]
    pub fn external_cas(&self) -> &BTreeMap<String, Vec<Vec<u8>>> {
        &self.loaded.external_cas
    }

    /// What the rule that granted an egress call leads to.
    #[must_use]
    pub fn egress_target(&self, source: &str, rule_id: &str, host: &Host, port: u16) -> Option<&EgressTarget> {
        let targets = self.loaded.data.targets.get(source)?.get(rule_id)?;
        targets.iter().find(|target| target.covers(host, port))
    }

    /// How many ICMP messages of type `kind` a second the rule that granted one allows.
    #[must_use]
    pub fn icmp_rate(&self, source: &str, rule_id: &str, kind: &str) -> Option<u32> {
        let ranges = &self.loaded.data.egress.get(source)?.icmp;
        let rule = ranges.iter().flat_map(|range| &range.rules).find(|rule| rule.id == rule_id)?;
        rule.icmp.as_ref().filter(|icmp| icmp.types.contains_key(kind)).map(|icmp| icmp.rate_per_s)
    }

    /// Every rule of `source` that leads to `host`:`port`, for the phase in which no rule is known yet.
    pub fn egress_targets<'p>(
        &'p self,
        source: &str,
        host: &'p Host,
        port: u16,
    ) -> impl Iterator<Item = (&'p str, &'p EgressTarget)> {
        let rules = self.loaded.data.targets.get(source).into_iter().flatten();
        rules.flat_map(move |(rule, targets)| {
            targets.iter().filter(move |target| target.covers(host, port)).map(move |target| (rule.as_str(), target))
        })
    }

    /// What a node recorded, as this bundle says it. Bundles of endpoints that name no trust domain have their own identities in
    /// one that stands for whichever the node has, and apart from a node nobody replaces it.
    #[must_use]
    pub fn to_bundle_domain(&self, input: &Input) -> Input {
        let input = input.clone();
        if self.loaded.data.trust_domain == DEV_TRUST_DOMAIN { input.with_trust_domain(DEV_TRUST_DOMAIN) } else { input }
    }

    fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.loaded, &other.loaded) && Arc::ptr_eq(&self.pool, &other.pool)
    }
}

impl InstancePool {
    fn new(engine: Box<dyn Engine>) -> Self {
        Self { engine, idle: Mutex::default() }
    }

    fn idle(&self) -> std::sync::MutexGuard<'_, Vec<Box<dyn EngineInstance>>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for Policy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Policy").field("revision", &self.revision()).field("serial", &self.serial()).finish()
    }
}

#[derive(serde::Deserialize)]
struct Root {
    nova: NodeData,
}

#[derive(serde::Deserialize)]
struct SchemaRoot {
    nova: SchemaOnly,
}

#[derive(serde::Deserialize)]
struct SchemaOnly {
    schema: u32,
}

fn read_data(text: &str) -> Result<NodeData, LoadError> {
    let to_error = |error: serde_json::Error| LoadError::Data(error.to_string());
    // The version first: a newer layout would fail with a message about some unknown member.
    let schema = serde_json::from_str::<SchemaRoot>(text).map_err(to_error)?.nova.schema;
    if schema != SCHEMA {
        return Err(LoadError::Schema(schema));
    }
    serde_json::from_str::<Root>(text).map(|root| root.nova).map_err(to_error)
}

fn decode_cas(data: &NodeData) -> Result<BTreeMap<String, Vec<Vec<u8>>>, LoadError> {
    let decode =
        |text: &String| STANDARD.decode(text).map_err(|_| LoadError::Data("a CA certificate is not base64".to_owned()));
    let cas = data.external_cas.iter();
    cas.map(|(name, certificates)| Ok((name.clone(), certificates.iter().map(decode).collect::<Result<_, _>>()?))).collect()
}

/// The JSON with the node's own trust domain in the place of the one that stands for it.
fn substitute_trust_domain(json: String, trust_domain: &str) -> String {
    if trust_domain == DEV_TRUST_DOMAIN {
        return json;
    }
    let id = |domain: &str| format!("\"spiffe://{domain}/");
    let field = |domain: &str| format!("\"trust_domain\":\"{domain}\"");
    json.replace(&id(DEV_TRUST_DOMAIN), &id(trust_domain)).replace(&field(DEV_TRUST_DOMAIN), &field(trust_domain))
}

fn read_vectors(bundle: &VerifiedBundle, trust_domain: &str) -> Result<Vec<TestVector>, LoadError> {
    let Some(content) = bundle.files.get(VECTORS_FILE) else { return Ok(Vec::new()) };
    let to_error = |error: String| LoadError::Vectors(error);
    let text = String::from_utf8(content.to_vec()).map_err(|error| to_error(error.to_string()))?;
    let vectors: Vec<TestVector> =
        serde_json::from_str(&substitute_trust_domain(text, trust_domain)).map_err(|error| to_error(error.to_string()))?;
    if vectors.len() > MAX_VECTORS {
        return Err(LoadError::Vectors(format!("more than {MAX_VECTORS} vectors")));
    }
    Ok(vectors)
}

/// Most vectors of a bundle.
pub const MAX_VECTORS: usize = 2_000;

/// One expectation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestVector {
    /// What is asked.
    pub input: Input,
    /// What the policy must say.
    pub want: Decision,
}
