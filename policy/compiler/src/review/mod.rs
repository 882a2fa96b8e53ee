//! Change review: finds where a new bundle allows more than the live one, or revokes access that is in use.
//!
//! ```text
//!   live --flatten--> pairs, targets, leaves --+             +-- no risks -------------> publish
//!                                              +--compare--> |
//!   next --flatten--> pairs, targets, leaves --+             +-- held --> approval ----> publish
//! ```
//! The comparison covers the grants of each pair, traffic allowed by audit mode, dial targets, the settings of the
//! winning rule, all data other than rules, and recently used access.
//!
//! It works on compiled data rather than rule text, so indirect changes (a label, a port, the contents of a CA file)
//! are caught too. The data is read as untyped JSON, so fields unknown to this build are also compared, and any
//! unclassified difference is a risk.

mod approval;
mod audit;
mod compare;
mod flat;
mod grant;
mod in_use;
mod leaves;
mod matcher;
mod pattern;
mod precedence;
mod targets;

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest;
use nova_bundle::{Manifest, VerifiedBundle};
use nova_engine::engine::{LoadError, Policy, VECTORS_FILE};
use nova_engine::risk::{RiskSet, hash};
use serde::Serialize;
use thiserror::Error;

pub use approval::{Approval, ApprovalError, approve, check};
pub use in_use::{InUse, InUseError};
pub use nova_engine::risk::{Risk, RiskKind};

/// An error comparing two bundles.
#[derive(Debug, Error)]
pub enum ReviewError {
    /// The named bundle (`live` or `next`) has no serial.
    #[error("the {0} bundle has no metadata.serial; build it with nova-policy")]
    NoSerial(&'static str),
    /// The bundles are for different nodes.
    #[error("the live bundle is for node {live:?}, the next one for {next:?}; compare bundles of the same node")]
    NodeMismatch {
        /// Node of the live bundle.
        live: String,
        /// Node of the next bundle.
        next: String,
    },
    /// The next bundle's serial is not higher, so nodes would never activate it.
    #[error("the next bundle has serial {next}, the live one has {live}; build it with a higher serial")]
    OlderSerial {
        /// Serial of the live bundle.
        live: u64,
        /// Serial of the next bundle.
        next: u64,
    },
    /// The next bundle fails to load or to pass its self-test.
    #[error("no node would activate the next bundle")]
    Load(#[from] LoadError),
}

impl ReviewError {
    /// Returns the machine-readable error code.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::NoSerial(_) => "no_serial",
            Self::NodeMismatch { .. } => "scope_mismatch",
            Self::OlderSerial { .. } => "older_serial",
            Self::Load(error) => error.reason(),
        }
    }
}

/// The identity of a compared bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BundleSummary {
    /// Revision from the manifest.
    pub revision: String,
    /// Serial number from the manifest.
    pub serial: u64,
    /// Hex SHA-256 digest of the bundle file.
    pub sha256: String,
}

/// The result of a review.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Comparison {
    /// Node of both bundles.
    pub node: String,
    /// The currently active bundle.
    pub live: BundleSummary,
    /// The bundle to be published.
    pub next: BundleSummary,
    /// All risks, sorted. If empty, the bundle can be published without approval.
    pub risks: Vec<Risk>,
}

impl Comparison {
    /// Returns whether the change needs approval before it is published.
    pub fn needs_approval(&self) -> bool {
        !self.risks.is_empty()
    }

    /// Returns the hex SHA-256 digest of the risks. An approval is bound to exactly this list.
    pub fn risks_sha256(&self) -> String {
        // Serializing strings cannot fail.
        let text = serde_json::to_vec(&self.risks).unwrap_or_default();
        hex::encode(digest::digest(&digest::SHA256, &text))
    }
}

/// Compares the grants of two bundles. Without `in_use`, every rule counts as used.
///
/// # Errors
/// Fails unless both bundles are for the same node, `next` has the higher serial, and `next` loads and passes its
/// self-test.
pub fn compare(
    live: &VerifiedBundle,
    next: &VerifiedBundle,
    in_use: Option<&InUse>,
) -> Result<Comparison, ReviewError> {
    let summaries = (summarize(live, "live")?, summarize(next, "next")?);
    if summaries.1.serial <= summaries.0.serial {
        return Err(ReviewError::OlderSerial { live: summaries.0.serial, next: summaries.1.serial });
    }
    let (before, after) = (flat::flatten(live.data()), flat::flatten(next.data()));
    if before.node != after.node {
        return Err(ReviewError::NodeMismatch { live: before.node, next: after.node });
    }
    let policy = Policy::load(next.clone())?;
    policy.self_test()?;
    let mut risks = RiskSet::default();
    compare_data(&before, &after, in_use, &mut risks);
    compare_files(live, next, &mut risks);
    if let Some(in_use) = in_use {
        in_use.report_revoked(live, &policy, &after.names, &mut risks);
    }
    Ok(Comparison { node: after.node, live: summaries.0, next: summaries.1, risks: risks.into_risks() })
}

/// Reports all differences in the compiled data.
fn compare_data(live: &flat::FlatData, next: &flat::FlatData, in_use: Option<&InUse>, risks: &mut RiskSet) {
    compare::compare_pairs(live, next, in_use, risks);
    audit::compare(live, next, risks);
    targets::compare(live, next, risks);
    precedence::compare(live, next, risks);
    leaves::compare(live, next, risks);
}

fn summarize(bundle: &VerifiedBundle, label: &'static str) -> Result<BundleSummary, ReviewError> {
    let manifest = bundle.manifest();
    let serial = manifest.serial().ok_or(ReviewError::NoSerial(label))?;
    Ok(BundleSummary { revision: manifest.revision.clone(), serial, sha256: bundle.sha256().to_owned() })
}

/// Reports changes to the Rego, the manifest and all other files except the test vectors, which grant nothing.
fn compare_files(live: &VerifiedBundle, next: &VerifiedBundle, risks: &mut RiskSet) {
    let file_hashes = |bundle: &VerifiedBundle| {
        let modules = bundle.modules().iter().map(|(name, text)| (name.clone(), hash(text.as_bytes())));
        let files = bundle.files().iter().filter(|(name, _)| *name != VECTORS_FILE);
        let files = files.map(|(name, content)| (name.clone(), hash(content)));
        modules.chain(files).collect::<BTreeMap<_, _>>()
    };
    let (before, after) = (file_hashes(live), file_hashes(next));
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for name in names {
        risks.add_if_changed(RiskKind::PolicyCode, name, before.get(name).cloned(), after.get(name).cloned());
    }
    let (before, after) = (manifest_settings(live.manifest()), manifest_settings(next.manifest()));
    risks.add_if_changed(RiskKind::PolicyCode, ".manifest", Some(before), Some(after));
}

/// Serializes the manifest without the fields that change on every publish.
fn manifest_settings(manifest: &Manifest) -> String {
    let mut manifest = manifest.clone();
    manifest.revision = String::new();
    if let Some(metadata) = manifest.metadata.as_object_mut() {
        metadata.remove("serial");
        metadata.remove("expires");
    }
    let versions = format!("{:?}", manifest.file_rego_versions);
    let text = serde_json::to_string(&manifest).unwrap_or_default();
    if manifest.file_rego_versions.is_empty() { text } else { format!("{text} {versions}") }
}

#[cfg(test)]
mod tests;
