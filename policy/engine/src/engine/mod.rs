//! Policy evaluation. A [`Policy`] is shared by all threads, and each thread has its own [`Evaluator`]. Any result
//! other than an object with `allow == true` is a denial.
//!
//! ```text
//! VerifiedBundle --Policy::load--> Policy (data + Engine) --instantiate--> EngineInstance per thread
//!
//!   with policy.wasm:  WasmEngine  compiled by OPA, run by wasmtime (feature `wasm`)
//!   otherwise:         RegoEngine  compiled and run by regorus
//! ```
//! The bundle selects the engine, and includes test vectors with which each node checks that engine's decisions. A
//! build without the selected engine rejects the bundle.

mod evaluator;
mod rego;
#[cfg(feature = "wasm")]
mod wasm;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
pub use evaluator::Evaluator;
use nova_bundle::VerifiedBundle;
use nova_model::host::Host;
use nova_model::{DEV_TRUST_DOMAIN, WorkloadRef};
pub use rego::RegoEngine;
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use crate::WASM_FILE;
use crate::data::{EgressTarget, NodeData, SCHEMA};
use crate::decision::{Decision, DecisionReason};
use crate::fold::{LiteralIndex, PathKeyEncoder};
use crate::input::Input;
use crate::modules::foreign::{self, ForeignRegoError};
use crate::modules::{self, RefusedFunctionError};
use crate::site::{SiteModuleError, SitePolicy};
use crate::{REGO, reference};

/// Time limit for one decision, after which it is denied.
///
/// Loops hit the engines' instruction limits much earlier, so this only catches slow individual instructions. It is
/// generous enough that a descheduled thread does not cause a denial.
const EVALUATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of idle engine instances in the pool.
const MAX_IDLE_INSTANCES: usize = 256;
/// The decision rule, in OPA's entrypoint syntax.
pub const WASM_ENTRY_POINT: &str = "nova/authz/decision";
/// Bundle file with the test vectors.
pub const VECTORS_FILE: &str = "nova/vectors.json";

/// The DER certificates of one external CA.
pub type CaCertificates = Arc<[Vec<u8>]>;

/// A loaded policy. It is immutable, cheap to clone and shared by all threads.
#[derive(Clone)]
pub struct Policy {
    loaded: Arc<LoadedBundle>,
    pool: Arc<InstancePool>,
    /// `None` unless the engine is known to run only the built-in policy.
    literals: Option<Arc<LiteralIndex>>,
}

/// A policy evaluation backend.
pub trait Engine: Send + Sync {
    /// Returns the engine name used in audit records.
    fn name(&self) -> &'static str;

    /// Creates an instance for use by one thread.
    fn instantiate(&self) -> Result<Box<dyn EngineInstance>, LoadError>;
}

/// Per-thread evaluation state. Methods return `None` on failure, after which the instance is discarded.
pub trait EngineInstance: Send {
    /// Evaluates `input` and parses the result as a decision.
    fn decide(&mut self, input: &Input) -> Option<Decision>;

    /// Evaluates arbitrary JSON and returns the unparsed result.
    fn evaluate_raw(&mut self, input: &serde_json::Value) -> Option<serde_json::Value>;
}

/// An engine and its idle instances. Instances are pooled because those that copy the data are slow to create.
struct InstancePool {
    engine: Box<dyn Engine>,
    idle: Mutex<Vec<Box<dyn EngineInstance>>>,
}

struct LoadedBundle {
    revision: String,
    serial: u64,
    expires: u64,
    issued_at: Option<u64>,
    sha256: String,
    data: NodeData,
    external_cas: BTreeMap<String, CaCertificates>,
    vectors: Vec<TestVector>,
    site: SitePolicy,
    has_custom_rego: bool,
    /// See [`modules::has_only_built_in`].
    is_built_in: bool,
    /// See [`Policy::difference_from_opa`].
    difference_from_opa: Option<ForeignRegoError>,
}

/// An error loading or self-testing a verified bundle.
#[derive(Debug, Error)]
pub enum LoadError {
    /// The manifest lacks a required metadata field.
    #[error("the manifest has no metadata.{0}; add it, or build the bundle with nova-policy")]
    Metadata(&'static str),
    /// `data.nova` is missing or malformed.
    #[error("invalid data.nova: {0}; compile it with the nova-policy of this release")]
    Data(String),
    /// The data has an unsupported schema version.
    #[error("data.nova has schema {0}, but this build supports {SCHEMA}; use the nova-policy of this release")]
    Schema(u32),
    /// The bundle was compiled for a different trust domain.
    #[error(
        "bundle is for trust domain {bundle}, but this node uses {node}; set trust_domain: {node} in the \
         endpoints file, or omit it"
    )]
    TrustDomain {
        /// Trust domain from the endpoints file that the bundle was compiled from.
        bundle: String,
        /// Trust domain of this node.
        node: String,
    },
    /// The Rego or Wasm policy failed to compile.
    #[error("the policy does not compile: {0}")]
    Compile(String),
    /// The policy calls a function that a node does not run.
    #[error(transparent)]
    Function(#[from] RefusedFunctionError),
    /// regorus could allow a call that OPA denies under the bundle's Rego.
    #[error(transparent)]
    DiffersFromOpa(ForeignRegoError),
    /// A site module is invalid.
    #[error(transparent)]
    SiteModule(#[from] SiteModuleError),
    /// The bundle has fewer site modules than this number, which its data declares.
    #[error("the data was compiled with {0} site module(s), but the bundle has fewer; add their .rego files")]
    MissingSiteModules(usize),
    /// The bundle selects the Wasm engine, which this build does not include.
    #[error(
        "the bundle needs the opa-wasm engine, which this program lacks; install the package or run \
         `cargo xtask install --wasm`, or rebuild the bundle with `--engine rego`"
    )]
    WasmUnsupported,
    /// The test vectors are malformed or too numerous.
    #[error("invalid {VECTORS_FILE}: {0}; build the bundle with the nova-policy of this release")]
    Vectors(String),
    /// The engine's decision differs from a test vector.
    #[error(
        "self-test failed: {input} evaluated to {actual}, expected {expected}; use the nova-policy of this release, \
         or update {VECTORS_FILE} for your own Rego"
    )]
    SelfTest {
        /// The input as JSON.
        input: String,
        /// The expected decision as JSON.
        expected: String,
        /// The actual decision as JSON.
        actual: String,
    },
    /// The engine failed or exceeded its budget on a test vector.
    #[error(
        "self-test failed: engine error or timeout while evaluating {input}; if one pair has thousands of \
         rules or of paths with `*`, use exact paths and /prefix/** in fewer rules"
    )]
    SelfTestEngineError {
        /// The input as JSON.
        input: String,
    },
}

impl LoadError {
    /// Returns the code used in logs and metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Metadata("serial") => "no_serial",
            Self::Metadata(_) => "no_metadata",
            Self::Data(_) => "bad_data",
            Self::Schema(_) => "other_schema",
            Self::TrustDomain { .. } => "other_trust_domain",
            Self::Compile(_) | Self::Function(_) => "does_not_compile",
            Self::DiffersFromOpa(_) => "differs_from_opa",
            Self::SiteModule(_) | Self::MissingSiteModules(_) => "bad_site_module",
            Self::WasmUnsupported => "wasm_unsupported",
            Self::Vectors(_) => "bad_vectors",
            Self::SelfTest { .. } | Self::SelfTestEngineError { .. } => "self_test_failed",
        }
    }
}

impl Policy {
    /// Loads and compiles a verified bundle. Run [`Policy::self_test`] before using it.
    ///
    /// # Errors
    /// Fails if the bundle lacks valid nova metadata or data, or if its policy does not compile.
    pub fn load(bundle: VerifiedBundle) -> Result<Self, LoadError> {
        Self::load_for_trust_domain(bundle, DEV_TRUST_DOMAIN)
    }

    /// Loads a verified bundle for a node in `trust_domain`, and runs its self-test. A node accepts a new bundle
    /// only after this, so publishers and `bundle verify` do the same.
    ///
    /// # Errors
    /// Returns the errors of [`Policy::load_for_trust_domain`] and [`Policy::self_test`], or
    /// [`LoadError::DiffersFromOpa`].
    pub fn load_tested(bundle: VerifiedBundle, trust_domain: &str) -> Result<Self, LoadError> {
        let loaded = Self::load_for_trust_domain(bundle, trust_domain)?;
        if let Some(difference) = loaded.difference_from_opa() {
            return Err(LoadError::DiffersFromOpa(difference.clone()));
        }

        loaded.self_test()?;
        Ok(loaded)
    }

    /// Loads a bundle like [`Policy::load`], for a node in `trust_domain`.
    ///
    /// A bundle compiled without an explicit trust domain adopts the node's.
    ///
    /// # Errors
    /// Also returns [`LoadError::TrustDomain`] if the bundle was compiled for a different trust domain.
    pub fn load_for_trust_domain(mut bundle: VerifiedBundle, trust_domain: &str) -> Result<Self, LoadError> {
        let serial = bundle.manifest().serial().ok_or(LoadError::Metadata("serial"))?;
        let expires = bundle.expires().ok_or(LoadError::Metadata("expires"))?;

        let text = substitute_trust_domain(bundle.take_data().to_canonical(), trust_domain);
        let mut data = read_data(&text)?;
        if trust_domain != DEV_TRUST_DOMAIN && data.trust_domain != trust_domain {
            return Err(LoadError::TrustDomain { bundle: data.trust_domain, node: trust_domain.to_owned() });
        }

        let external_cas = decode_cas(&data)?;
        let vectors = read_vectors(&bundle, trust_domain)?;

        let mut modules = bundle.modules().to_vec();
        let has_custom_rego = !modules::is_built_in(&modules);
        let is_built_in = modules::has_only_built_in(&bundle);
        data.site_modules = modules::take_site_modules(&mut modules);
        let site = load_site_modules(&data)?;

        let is_from_release = modules::is_from_release(&modules, bundle.manifest());
        let is_foreign = !is_from_release && !bundle.files().contains_key(WASM_FILE);
        let engine: Box<dyn Engine> = match bundle.files().get(WASM_FILE) {
            #[cfg(feature = "wasm")]
            Some(wasm) => Box::new(wasm::WasmEngine::new(wasm, bundle.manifest(), text)?),
            #[cfg(not(feature = "wasm"))]
            Some(_) => return Err(LoadError::WasmUnsupported),
            None if is_foreign => Box::new(RegoEngine::foreign(&modules, &text)?),
            None => Box::new(RegoEngine::new(&modules, &text)?),
        };

        let difference_from_opa =
            if is_foreign { foreign::check(rego::parse(&modules)?.get_modules()).err() } else { None };

        let literals = is_built_in.then(|| Arc::new(LiteralIndex::new(&data)));
        let sha256 = bundle.sha256().to_owned();
        let revision = bundle.manifest().revision.clone();
        let loaded = LoadedBundle {
            revision,
            serial,
            expires,
            issued_at: bundle.issued_at(),
            sha256,
            data,
            external_cas,
            vectors,
            site,
            has_custom_rego,
            is_built_in,
            difference_from_opa,
        };
        let policy = Self { loaded: Arc::new(loaded), pool: Arc::new(InstancePool::new(engine)), literals };

        // Detect an engine that cannot start now, rather than on the first request.
        policy.warm(1)?;
        Ok(policy)
    }

    /// Loads compiled data with the built-in Rego, to test or explain rules that are in no bundle. Never use the result
    /// to authorize traffic.
    pub fn dangerous_unsigned(data: NodeData, vectors: Vec<TestVector>) -> Result<Self, LoadError> {
        let document =
            serde_json::to_value(Root { nova: &data }).map_err(|error| LoadError::Data(error.to_string()))?;
        let engine = RegoEngine::with_data(&[("authz.rego".to_owned(), REGO.to_owned())], document.into())?;

        let loaded = LoadedBundle {
            revision: String::new(),
            serial: 0,
            expires: 0,
            issued_at: None,
            sha256: String::new(),
            external_cas: decode_cas(&data)?,
            site: load_site_modules(&data)?,
            has_custom_rego: !data.site_modules.is_empty(),
            is_built_in: data.site_modules.is_empty(),
            difference_from_opa: None,
            data,
            vectors,
        };
        Ok(Self { loaded: Arc::new(loaded), pool: Arc::new(InstancePool::new(Box::new(engine))), literals: None })
    }

    /// Returns the same policy backed by `engine`, without validating it. Intended for conformance tests.
    pub fn with_engine(&self, engine: impl Engine + 'static) -> Self {
        Self { loaded: Arc::clone(&self.loaded), pool: Arc::new(InstancePool::new(Box::new(engine))), literals: None }
    }

    /// Returns the engine name for audit records: `regorus` or `opa-wasm`.
    pub fn engine_name(&self) -> &'static str {
        self.pool.engine.name()
    }

    /// Fills the pool with up to `threads` idle instances, so that a thread's first decision does not have to create
    /// one.
    ///
    /// Each Wasm instance holds a copy of the data, and takes about 100 ms to create for 6 MB.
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

    /// Runs the bundle's test vectors on this node's engine and returns their count.
    ///
    /// # Errors
    /// Returns [`LoadError::SelfTest`] or [`LoadError::SelfTestEngineError`] for the first vector that fails.
    pub fn self_test(&self) -> Result<usize, LoadError> {
        let mut evaluator = Evaluator::new();
        for vector in &self.loaded.vectors {
            let actual = evaluator.decide_by_engine(self, &vector.input);
            if actual != vector.want {
                let input = serde_json::to_string(&vector.input).unwrap_or_default();
                if actual.reason == DecisionReason::EngineError {
                    return Err(LoadError::SelfTestEngineError { input });
                }
                let [expected, actual] =
                    [&vector.want, &actual].map(|decision| serde_json::to_string(decision).unwrap_or_default());
                return Err(LoadError::SelfTest { input, expected, actual });
            }
        }

        evaluator.release_instance();
        Ok(self.loaded.vectors.len())
    }

    /// Returns the first form in the bundle's Rego with which this policy could allow a call that OPA denies.
    pub fn difference_from_opa(&self) -> Option<&ForeignRegoError> {
        self.loaded.difference_from_opa.as_ref()
    }

    /// Returns the node's decision for `input`, for an explanation.
    pub(crate) fn preview(&self, input: &Input) -> Decision {
        let mut evaluator = Evaluator::new();
        let decision = evaluator.decide(self, input);
        evaluator.release_instance();
        decision
    }

    /// Returns whether the bundle has other Rego than [`REGO`], so that its rules alone do not predict a decision.
    pub(crate) fn has_custom_rego(&self) -> bool {
        self.loaded.has_custom_rego
    }

    /// Returns whether the request `input`, which `decision` allows, keeps its target as the client sent it.
    pub fn forwards_verbatim(&self, input: &Input, decision: &Decision) -> bool {
        let rule = reference::deciding_rule(self.data(), input, decision);
        self.loaded.is_built_in && rule.is_some_and(|rule| rule.forwards_verbatim(input))
    }

    /// Returns the encoder for all inputs that [differ from `request` only in their path](Input::except_path). Those
    /// with equal keys get the same decision and dial target.
    pub fn path_key_encoder(&self, request: &Input) -> PathKeyEncoder {
        let encoder = self.literals.as_ref().and_then(|literals| literals.encoder(self.data(), request));
        encoder.unwrap_or_default()
    }

    /// Returns the bundle revision, for logs and audit records.
    pub fn revision(&self) -> &str {
        &self.loaded.revision
    }

    /// Returns the serial number, which increases with every publish.
    pub fn serial(&self) -> u64 {
        self.loaded.serial
    }

    /// Returns the bundle's expiry time in Unix seconds.
    pub fn expires_at(&self) -> u64 {
        self.loaded.expires
    }

    /// Returns the signer's time in Unix seconds, if the bundle states it.
    pub fn issued_at(&self) -> Option<u64> {
        self.loaded.issued_at
    }

    /// Returns the hex SHA-256 digest of the bundle file.
    pub fn sha256(&self) -> &str {
        &self.loaded.sha256
    }

    /// Returns the compiled rules.
    pub fn data(&self) -> &NodeData {
        &self.loaded.data
    }

    /// Returns whether the bundle was compiled with this workload, given as `tenant/name`, on the node.
    pub fn has_workload(&self, workload: &str) -> bool {
        self.loaded.data.find(workload).is_some()
    }

    /// Returns the DER certificates of the external CAs, by name.
    pub fn external_cas(&self) -> &BTreeMap<String, CaCertificates> {
        &self.loaded.external_cas
    }

    /// Returns the dial target of the rule that allowed an egress call.
    pub fn egress_target(&self, source: &str, rule_id: &str, host: &Host, port: u16) -> Option<&EgressTarget> {
        self.loaded.data.target(source, rule_id, host, port)
    }

    /// Returns the rule's limit for ICMP type `kind`, in messages per second.
    pub fn icmp_rate(&self, source: &str, rule_id: &str, kind: &str) -> Option<u32> {
        let ranges = self.loaded.data.egress_tables(source).flat_map(|table| &table.icmp);
        let rule = ranges.flat_map(|range| &range.rules).find(|rule| rule.id == rule_id)?;
        rule.icmp.as_ref().filter(|icmp| icmp.types.contains_key(kind)).map(|icmp| icmp.rate_per_s)
    }

    /// Returns all rules of `source` with a TCP target for `host` and `port`. Used in the connect phase, before a rule
    /// has been selected.
    pub fn egress_targets<'p>(
        &'p self,
        source: &'p str,
        host: &'p Host,
        port: u16,
    ) -> impl Iterator<Item = (&'p str, &'p EgressTarget)> {
        let targets = self.loaded.data.targets_for(source, host);
        targets.filter(move |(_, target)| !target.is_udp() && target.covers(host, port))
    }

    /// Returns a handle whose strong count is positive while any clone of this policy is in memory.
    pub fn downgrade(&self) -> Weak<dyn Send + Sync> {
        Arc::<LoadedBundle>::downgrade(&self.loaded)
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

/// Returns the workload that `bundle` is restricted to, unless a supervisor that is `dedicated` like this may load it.
pub fn restricted_to_other<'b>(bundle: &'b VerifiedBundle, dedicated: Option<&WorkloadRef>) -> Option<&'b str> {
    let only = bundle.manifest().only()?;
    let is_for_this_supervisor = dedicated.zip(only.parse().ok()).is_some_and(|(own, only)| own.overlaps(&only));
    (!is_for_this_supervisor).then_some(only)
}

#[derive(Serialize, Deserialize)]
struct Root<T> {
    nova: T,
}

#[derive(Deserialize)]
struct SchemaOnly {
    schema: u32,
}

fn read_data(text: &str) -> Result<NodeData, LoadError> {
    let to_error = |error: serde_json::Error| LoadError::Data(error.to_string());
    let parsed = serde_json::from_str::<Root<NodeData>>(text);

    // Report the version first, since a newer schema fails with a confusing unknown field error.
    let schema = match &parsed {
        Ok(root) => root.nova.schema,
        Err(_) => serde_json::from_str::<Root<SchemaOnly>>(text).map_err(to_error)?.nova.schema,
    };
    if schema != SCHEMA {
        return Err(LoadError::Schema(schema));
    }

    // Cloning drops spare capacity: most rule lists have one entry, but are deserialized with room for four.
    parsed.map(|root| root.nova.clone()).map_err(to_error)
}

fn load_site_modules(data: &NodeData) -> Result<SitePolicy, LoadError> {
    let declared = data.site_module_count.map_or(0, usize::from);
    if data.site_modules.len() < declared {
        return Err(LoadError::MissingSiteModules(declared));
    }

    Ok(SitePolicy::new(&data.site_modules)?)
}

fn decode_cas(data: &NodeData) -> Result<BTreeMap<String, CaCertificates>, LoadError> {
    let decode =
        |text: &String| STANDARD.decode(text).map_err(|_| LoadError::Data("a CA certificate is not base64".to_owned()));
    let cas = data.external_cas.iter();
    cas.map(|(name, certificates)| Ok((name.clone(), certificates.iter().map(decode).collect::<Result<_, _>>()?)))
        .collect()
}

/// Replaces the placeholder trust domain in `json` with the node's.
fn substitute_trust_domain(json: String, trust_domain: &str) -> String {
    if trust_domain == DEV_TRUST_DOMAIN || !json.contains(DEV_TRUST_DOMAIN) {
        return json;
    }
    let id = |domain: &str| format!("\"spiffe://{domain}/");
    let field = |domain: &str| format!("\"trust_domain\":\"{domain}\"");
    json.replace(&id(DEV_TRUST_DOMAIN), &id(trust_domain)).replace(&field(DEV_TRUST_DOMAIN), &field(trust_domain))
}

fn read_vectors(bundle: &VerifiedBundle, trust_domain: &str) -> Result<Vec<TestVector>, LoadError> {
    let Some(content) = bundle.files().get(VECTORS_FILE) else { return Ok(Vec::new()) };
    let text = String::from_utf8(content.to_vec()).map_err(|error| LoadError::Vectors(error.to_string()))?;
    let vectors: Vec<TestVector> = serde_json::from_str(&substitute_trust_domain(text, trust_domain))
        .map_err(|error| LoadError::Vectors(error.to_string()))?;
    if vectors.len() > MAX_VECTORS {
        return Err(LoadError::Vectors(format!("more than {MAX_VECTORS} vectors")));
    }

    Ok(vectors)
}

/// Maximum number of test vectors in a bundle.
pub const MAX_VECTORS: usize = 2_000;

/// A test vector: a policy input with its expected decision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestVector {
    /// Input passed to the engine.
    pub input: Input,
    /// Decision computed by the reference evaluator.
    pub want: Decision,
}
