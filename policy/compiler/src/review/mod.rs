//! Review of a change: which part of a new bundle lets more through than the live one, or takes away what is in use.
//!
//! ```text
//!   live --flatten--> pairs, targets, leaves --+
//!                                              +--compare--> risks --> publish | held --approval--> publish
//!   next --flatten--> pairs, targets, leaves --+
//!
//!   compare   who may ask what           audit    what passes without a rule      leaves   everything that is no rule
//!   targets   where it leads             winner   what it carries there           in_use   what was asked lately
//! ```
//! Compiled results are compared, never rule texts: whatever road a change takes (a label, a port, a CA file behind its
//! name), it ends in the data that decides. The data is read as plain JSON, so a member that this build does not know is a
//! difference like any other, and a difference that has no row of its own is a risk.

mod approval;
mod audit;
mod compare;
mod cover;
mod flat;
mod grant;
mod in_use;
mod leaves;
mod matcher;
mod pattern;
mod targets;
mod winner;

use aws_lc_rs::digest;
use nova_bundle::{Manifest, VerifiedBundle};
use nova_engine::engine::{LoadError, Policy, VECTORS_FILE};
use nova_engine::risk::hash;
use serde::Serialize;
use thiserror::Error;

pub use approval::{Approval, ApprovalError, Approved, approve, check};
pub use in_use::{InUse, InUseError};
pub use nova_engine::risk::{Kind, Risk};

/// Why two bundles cannot be compared.
#[derive(Debug, Error)]
pub enum ReviewError {
    /// A bundle has no serial.
    #[error("the {0} bundle has no metadata.serial; build it with nova-policy")]
    NoSerial(&'static str),
    /// They are for two nodes.
    #[error("the live bundle is for node {live:?}, the next one for {next:?}; compare bundles of one node")]
    NodeMismatch {
        /// Node of the live bundle.
        live: String,
        /// Node of the next bundle.
        next: String,
    },
    /// The next one would never be activated.
    #[error("the next bundle has serial {next}, the live one has {live}; build it with a higher serial")]
    OlderSerial {
        /// Serial of the live bundle.
        live: u64,
        /// Serial of the next bundle.
        next: u64,
    },
    /// A node would refuse it.
    #[error("no node would activate the next bundle")]
    Load(#[from] LoadError),
}

impl ReviewError {
    /// The code for programs.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::NoSerial(_) => "no_serial",
            Self::NodeMismatch { .. } => "scope_mismatch",
            Self::OlderSerial { .. } => "older_serial",
            Self::Load(error) => error.reason(),
        }
    }
}

/// One of the two bundles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BundleSummary {
    /// Revision.
    pub revision: String,
    /// Serial.
    pub serial: u64,
    /// Hash of the file, hex.
    pub sha256: String,
}

/// What the review found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Comparison {
    /// Node of both bundles.
    pub node: String,
    /// What decides now.
    pub live: BundleSummary,
    /// What is to be published.
    pub next: BundleSummary,
    /// Every risk, sorted; none: publish.
    pub risks: Vec<Risk>,
}

impl Comparison {
    /// Whether somebody must approve it first.
    #[must_use]
    pub fn needs_approval(&self) -> bool {
        !self.risks.is_empty()
    }

    /// Hash over the risks, hex: an approval is for exactly these.
    #[must_use]
    pub fn risks_sha256(&self) -> String {
        // A list of plain texts always has a JSON form.
        let text = serde_json::to_vec(&self.risks).unwrap_or_default();
        hex::encode(digest::digest(&digest::SHA256, &text))
    }
}

/// Compares what two bundles grant. Without `in_use` every rule counts as used.
///
/// # Errors
/// When the bundles are not two of one node in this order, or when no node would activate the next one.
pub fn compare(
    live: &VerifiedBundle,
    next: &VerifiedBundle,
    in_use: Option<&InUse>,
) -> Result<Comparison, ReviewError> {
    let summaries = (summarize(live, "live")?, summarize(next, "next")?);
    if summaries.1.serial <= summaries.0.serial {
        return Err(ReviewError::OlderSerial { live: summaries.0.serial, next: summaries.1.serial });
    }
    let (before, after) = (flat::flatten(&live.data), flat::flatten(&next.data));
    if before.node != after.node {
        return Err(ReviewError::NodeMismatch { live: before.node, next: after.node });
    }
    let policy = Policy::load(next.clone())?;
    policy.self_test()?;
    let mut risks = nova_engine::risk::RiskSet::default();
    compare_data(&before, &after, in_use, &mut risks);
    compare_files(live, next, &mut risks);
    if let Some(in_use) = in_use {
        in_use.report_revoked(live, &policy, &after.names, &mut risks);
    }
    Ok(Comparison { node: after.node, live: summaries.0, next: summaries.1, risks: risks.into_risks() })
}

/// Everything that the compiled data of two bundles differs in.
fn compare_data(live: &flat::FlatData, next: &flat::FlatData, in_use: Option<&InUse>, risks: &mut nova_engine::risk::RiskSet) {
    compare::compare_pairs(live, next, in_use, risks);
    audit::compare(live, next, risks);
    targets::compare(live, next, risks);
    winner::compare(live, next, risks);
    leaves::compare(live, next, risks);
}

fn summarize(bundle: &VerifiedBundle, label: &'static str) -> Result<BundleSummary, ReviewError> {
    let manifest = bundle.manifest();
    let serial = manifest.serial().ok_or(ReviewError::NoSerial(label))?;
    Ok(BundleSummary { revision: manifest.revision.clone(), serial, sha256: bundle.sha256().to_owned() })
}

/// The Rego and every other file, but for the self-test's vectors, which grant nothing.
fn compare_files(live: &VerifiedBundle, next: &VerifiedBundle, risks: &mut nova_engine::risk::RiskSet) {
    let file_hashes = |bundle: &VerifiedBundle| {
        let modules = bundle.modules.iter().map(|(name, text)| (name.clone(), hash(text.as_bytes())));
        let files = bundle.files.iter().filter(|(name, _)| *name != VECTORS_FILE);
        let files = files.map(|(name, content)| (name.clone(), hash(content)));
        modules.chain(files).collect::<std::collections::BTreeMap<_, _>>()
    };
    let (before, after) = (file_hashes(live), file_hashes(next));
    let names: std::collections::BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for name in names {
        risks.add_if_changed(Kind::PolicyCode, name, "", before.get(name).cloned(), after.get(name).cloned());
    }
    let (before, after) = (manifest_settings(live.manifest()), manifest_settings(next.manifest()));
    risks.add_if_changed(Kind::PolicyCode, ".manifest", "", Some(before), Some(after));
}

/// The manifest without what every publish changes.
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
