//! Compiles and signs the bundle of each supervisor.
//!
//! A bundle is the union of one part for each workload that the supervisor serves. Parts are compiled separately, so a
//! change recompiles and retests only the workload and its peers, and an error in one part cannot affect another.

mod serials;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_bundle::{KeyError, SigningKey};
use nova_daemon::file_watch::{Fingerprint, fingerprint};
use nova_engine::Policy;
use nova_engine::data::{NodeData, SCHEMA};
use nova_engine::engine::TestVector;
use nova_local::home::{Home, StateError, write_private};
use nova_local::pod::{self, KEY_ID, NODE_ID, TRUST_DOMAIN};
use nova_local::rules::part::{self, CallGraph, Part};
use nova_local::rules::{self, RuleError};
use nova_local_api::{TENANT, Workload};
use nova_model::spec::Validator;
use nova_policy::compile::{sample_vectors, test_vectors};
use nova_policy::publish::{EngineKind, PublishError, PublishOptions, build_bundle_with_vectors};
use nova_policy::renewal::Renewal;
use nova_policy::spec::RulesSpec;

use self::serials::Serials;

const LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Maximum test vectors in a bundle, enough for about ten changed workloads. [`check`] tests each workload.
const MAX_VECTORS: usize = 200;
/// Maximum changed parts that contribute vectors. A new member of a network changes the parts of all others.
const MAX_TESTED_PARTS: usize = 10;

/// The writer of one supervisor's bundle.
pub(crate) struct BundleWriter {
    home: Home,
    /// The workload of a dedicated supervisor.
    dedicated: Option<String>,
    path: PathBuf,
    serials: Serials,
    /// By workload name.
    parts: BTreeMap<String, Part>,
    /// The workloads whose parts were added, changed or removed since the last successful write.
    changed: BTreeSet<String>,
    last: Option<SignedFile>,
}

/// The current bundle after [`BundleWriter::write`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Written {
    pub(crate) serial: u64,
    /// Whether this call wrote it.
    pub(crate) is_new: bool,
}

struct SignedFile {
    serial: u64,
    fingerprint: Option<Fingerprint>,
    renewal: Renewal,
}

/// A failure to sign or write a bundle.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BundleError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Publish(#[from] PublishError),
    #[error(transparent)]
    State(#[from] StateError),
}

/// Checks that the pod and the rules of a new or changed workload, and the grants of others to it, compile and pass
/// their self-test. `all` is in order of creation, and may lack `workload` or have its previous version.
pub(crate) fn check(workload: &Workload, all: &[&Workload]) -> Result<(), RuleError> {
    Validator::new(TRUST_DOMAIN).validate(pod::spec(workload))?;
    rules::check_record(workload)?;
    rules::mcp::check_networks(workload)?;

    let mut all = all.to_vec();
    match all.iter_mut().find(|other| other.name == workload.name) {
        Some(previous) => *previous = workload,
        None => all.push(workload),
    }
    if !workload.forwards.is_empty() {
        check_forwards(&all)?;
    }

    let Part { data, problems, .. } = CallGraph::new(&all, &all).source(workload).compile();
    if !problems.is_empty() {
        return Err(RuleError::Rejected { problems });
    }

    // The many rules of a network differ only in their names.
    let vectors = if workload.networks.is_empty() { test_vectors(&data) } else { sample_vectors(&data) };
    Policy::dangerous_unsigned(data, vectors)?.self_test()?;
    Ok(())
}

/// Checks the CAs of all forwards against each other. If two had one key, a supervisor would trust none.
fn check_forwards(all: &[&Workload]) -> Result<(), RuleError> {
    let external_cas = all.iter().flat_map(|workload| &workload.forwards).map(rules::external_ca).collect();
    match nova_policy::rules::validate("", &RulesSpec { external_cas, ..RulesSpec::default() }) {
        Ok(_) => Ok(()),
        Err(report) => Err(RuleError::Rejected { problems: part::describe(&report) }),
    }
}

impl BundleWriter {
    /// Creates the writer for the shared supervisor, or for that of the workload `dedicated`.
    pub(crate) fn new(home: &Home, dedicated: Option<&str>, path: PathBuf) -> Self {
        Self {
            home: home.clone(),
            dedicated: dedicated.map(str::to_owned),
            path,
            serials: Serials::default(),
            parts: BTreeMap::new(),
            changed: BTreeSet::new(),
            last: None,
        }
    }

    /// Writes a bundle if its data has changed, it is due for renewal, or the file has been modified.
    ///
    /// `active` lists the workloads of all supervisors that run or are about to. The others in `all` are only
    /// destinations. A rule that does not compile is logged and grants nothing.
    pub(crate) fn write(&mut self, active: &[&Workload], all: &[&Workload]) -> Result<Written, BundleError> {
        self.update_parts(active, all);
        self.sign_if_due(SystemTime::now())
    }

    fn update_parts(&mut self, active: &[&Workload], all: &[&Workload]) {
        let graph = CallGraph::new(active, all);
        let mut previous = std::mem::take(&mut self.parts);
        for workload in active {
            if !self.serves(workload) {
                continue;
            }

            let source = graph.source(workload);
            let part = match previous.remove(&workload.name) {
                Some(old) if old.source == source => old,
                old => {
                    let new = source.compile();
                    for problem in &new.problems {
                        tracing::error!(workload = workload.name, "omitting invalid rules: {problem}");
                    }
                    if old.is_none_or(|old| old.data != new.data) {
                        self.changed.insert(workload.name.clone());
                    }
                    new
                }
            };
            self.parts.insert(workload.name.clone(), part);
        }

        self.changed.extend(previous.into_keys());
    }

    fn serves(&self, workload: &Workload) -> bool {
        match &self.dedicated {
            Some(name) => workload.is_dedicated && workload.name == *name,
            None => !workload.is_dedicated,
        }
    }

    fn sign_if_due(&mut self, now: SystemTime) -> Result<Written, BundleError> {
        let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        if let Some(last) = &self.last
            && self.changed.is_empty()
            && !last.renewal.is_due(since_epoch.as_secs())
            && last.fingerprint == fingerprint(&self.path)
        {
            return Ok(Written { serial: last.serial, is_new: false });
        }

        let serial = self.serials.next(&self.home, &self.path, since_epoch.as_millis() as u64)?;
        let key = &SigningKey::from_file(&self.home.join("node/key.pem"))?;
        let options =
            PublishOptions { key, key_id: KEY_ID, serial, now: since_epoch.as_secs(), expires_in: LIFETIME.as_secs() };

        let bundle = build_bundle_with_vectors(&self.data(), &self.vectors(), EngineKind::Rego, &options)?;
        write_private(&self.path, &bundle)?;

        // One node has too few bundles to need jitter.
        let renewal = Renewal::new(options.now, options.expires_in, 0);
        self.changed.clear();
        self.last = Some(SignedFile { serial, fingerprint: fingerprint(&self.path), renewal });
        Ok(Written { serial, is_new: true })
    }

    fn data(&self) -> NodeData {
        let mut data = NodeData {
            schema: SCHEMA,
            node: NODE_ID.to_owned(),
            trust_domain: TRUST_DOMAIN.to_owned(),
            only: self.dedicated.as_ref().map(|name| format!("{TENANT}/{name}")),
            ..NodeData::default()
        };
        for part in self.parts.values() {
            data.merge(part.data.clone());
        }

        data
    }

    /// Returns the vectors of the changed parts. Without any, another part's still test the supervisor's engine.
    fn vectors(&self) -> Vec<TestVector> {
        let changed = self.changed.iter().filter_map(|name| self.parts.get(name)).take(MAX_TESTED_PARTS);
        let mut vectors: Vec<_> = changed.flat_map(|part| sample_vectors(&part.data)).collect();
        if vectors.is_empty() {
            let mut others = self.parts.values().map(|part| test_vectors(&part.data));
            vectors = others.find(|vectors| !vectors.is_empty()).unwrap_or_default();
        }

        let step = vectors.len().div_ceil(MAX_VECTORS).max(1);
        vectors.into_iter().step_by(step).collect()
    }
}

#[cfg(test)]
mod tests;
