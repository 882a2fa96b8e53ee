//! Bundle approvals: a detached JWS, made with a key from the approvers file, over one specific change.
//!
//! The payload is rebuilt from the bundles being compared and never taken from the approval file. The file's other
//! fields only serve to explain a mismatch.

use nova_bundle::detached::DetachedSignature;
use nova_bundle::{BundleError, DetachedError, SigningKey, VerifyKeys, detached, extract_token};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::Comparison;

/// JWS type, for domain separation from anything else that the key signs.
const JWS_TYPE: &str = "nova-approval+jws";

/// A signed approval, as written by `approve`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Approval {
    /// ID of the approver's key.
    pub key_id: String,
    /// ID of the node that both bundles are for.
    pub node: String,
    /// Serial of the live bundle at the time of approval.
    pub live_serial: u64,
    /// Hex SHA-256 digest of the approved bundle.
    pub next_sha256: String,
    /// Hex SHA-256 digest of the reviewed risks.
    pub risks_sha256: String,
    /// Detached JWS: `<header>..<signature>`.
    pub jws: String,
}

/// An error creating or verifying an approval.
#[derive(Debug, Error)]
pub enum ApprovalError {
    /// The change has no risks, so it needs no approval.
    #[error("the change needs no approval: publish it")]
    NotNeeded,
    /// The author of a bundle cannot approve it.
    #[error("key {0} signed the bundle itself: a different person must approve it")]
    SelfApproval(String),
    /// The key uses an unsupported algorithm.
    #[error("key {0} is neither ES256 nor EdDSA")]
    Algorithm(String),
    /// The key ID is not in the approvers file.
    #[error("key {0} is not in the approvers file")]
    UnknownApprover(String),
    /// The key in the approvers file is invalid.
    #[error("key {0} in the approvers file is unusable")]
    Key(String, #[source] BundleError),
    /// Signing or signature verification failed.
    #[error("signature by key {0} does not match this change")]
    Signature(String),
    /// The live bundle has changed since the approval.
    #[error(
        "stale approval: serial {approved} was live at the time, now {live} is; review the changes and \
         approve them again"
    )]
    Stale {
        /// The live serial at the time of approval.
        approved: u64,
        /// The current live serial.
        live: u64,
    },
    /// The approval is for a different bundle.
    #[error("approved for another bundle ({0})")]
    BundleMismatch(String),
    /// The approval is for a different node.
    #[error("approved for node {0}")]
    NodeMismatch(String),
    /// The risks differ from those that were approved.
    #[error("the risks differ from those approved; review and approve them again")]
    RisksMismatch,
    /// The JWS is malformed or of the wrong type.
    #[error("not an approval: {0}")]
    Malformed(&'static str),
    /// The next bundle's own signature is unreadable.
    #[error("failed to read the signature of the next bundle")]
    Bundle(#[source] BundleError),
}

impl ApprovalError {
    /// Returns the machine-readable error code.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::NotNeeded => "nothing_held",
            Self::SelfApproval(_) => "author",
            Self::Algorithm(_) => "key_algorithm",
            Self::UnknownApprover(_) => "unknown_approver",
            Self::Key(..) => "bad_key",
            Self::Signature(_) => "bad_signature",
            Self::Stale { .. } => "stale",
            Self::BundleMismatch(_) => "other_bundle",
            Self::NodeMismatch(_) => "other_node",
            Self::RisksMismatch => "other_risks",
            Self::Malformed(_) => "bad_form",
            Self::Bundle(_) => "bad_bundle",
        }
    }
}

impl From<DetachedError> for ApprovalError {
    fn from(error: DetachedError) -> Self {
        match error {
            DetachedError::Malformed(detail) => Self::Malformed(detail),
            DetachedError::UnknownKey(id) => Self::UnknownApprover(id),
            DetachedError::Key(id, error) => Self::Key(id, error),
            DetachedError::Algorithm(id) => Self::Algorithm(id),
            DetachedError::Sign(id) => Self::Signature(id),
        }
    }
}

/// The signed payload. Field order is part of the format.
#[derive(Serialize)]
struct SignedPayload<'a> {
    node: &'a str,
    live_serial: u64,
    next_sha256: &'a str,
    risks_sha256: &'a str,
}

impl<'a> SignedPayload<'a> {
    fn new(comparison: &'a Comparison, risks_sha256: &'a str) -> Self {
        let Comparison { node, live, next, .. } = comparison;
        Self { node, live_serial: live.serial, next_sha256: &next.sha256, risks_sha256 }
    }

    fn encode(&self) -> Vec<u8> {
        // Serializing strings and numbers cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// Signs an approval of the change in `comparison`. `next` is the next bundle's file contents.
///
/// # Errors
/// Fails if the change needs no approval, if the key is neither ES256 nor EdDSA, or if it signed the bundle itself.
pub fn approve(
    comparison: &Comparison,
    next: &[u8],
    key: &SigningKey,
    key_id: &str,
) -> Result<Approval, ApprovalError> {
    if !comparison.needs_approval() {
        return Err(ApprovalError::NotNeeded);
    }
    if !matches!(key.algorithm(), "ES256" | "EdDSA") {
        return Err(ApprovalError::Algorithm(key_id.to_owned()));
    }
    let token = extract_token(next).map_err(ApprovalError::Bundle)?;
    if token.key_id() == Some(key_id) || key.has_signed(&token) {
        return Err(ApprovalError::SelfApproval(key_id.to_owned()));
    }
    let risks_sha256 = comparison.risks_sha256();
    let payload = SignedPayload::new(comparison, &risks_sha256);
    let jws = detached::sign(JWS_TYPE, &payload.encode(), key, key_id)?;
    Ok(Approval {
        key_id: key_id.to_owned(),
        node: comparison.node.clone(),
        live_serial: comparison.live.serial,
        next_sha256: comparison.next.sha256.clone(),
        jws,
        risks_sha256,
    })
}

/// Verifies an approval of the change in `comparison` and returns the approver's key ID. `next` is the next bundle's
/// file contents.
///
/// # Errors
/// Fails unless an approver other than the bundle's author signed exactly this change.
pub fn check(
    approval: &Approval,
    comparison: &Comparison,
    next: &[u8],
    approvers: &VerifyKeys,
) -> Result<String, ApprovalError> {
    let signature = DetachedSignature::parse(JWS_TYPE, &approval.jws, approvers)?;
    let id = signature.key_id.clone();
    let token = extract_token(next).map_err(ApprovalError::Bundle)?;
    if token.key_id() == Some(id.as_str()) || token.is_signed_by(&signature.key, signature.algorithm) {
        return Err(ApprovalError::SelfApproval(id));
    }
    let risks_sha256 = comparison.risks_sha256();
    let expected = SignedPayload::new(comparison, &risks_sha256);
    if signature.verifies(&expected.encode()) {
        return Ok(id);
    }
    let claimed = SignedPayload {
        node: &approval.node,
        live_serial: approval.live_serial,
        next_sha256: &approval.next_sha256,
        risks_sha256: &approval.risks_sha256,
    };
    let is_authentic = signature.verifies(&claimed.encode());
    Err(if is_authentic { mismatch_error(approval, comparison) } else { ApprovalError::Signature(id) })
}

/// Explains how a validly signed approval differs from the current change.
fn mismatch_error(approval: &Approval, comparison: &Comparison) -> ApprovalError {
    if approval.node != comparison.node {
        ApprovalError::NodeMismatch(approval.node.clone())
    } else if approval.next_sha256 != comparison.next.sha256 {
        ApprovalError::BundleMismatch(approval.next_sha256.clone())
    } else if approval.live_serial != comparison.live.serial {
        ApprovalError::Stale { approved: approval.live_serial, live: comparison.live.serial }
    } else {
        ApprovalError::RisksMismatch
    }
}
