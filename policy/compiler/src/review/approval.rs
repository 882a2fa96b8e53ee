//! An approval: a detached JWS by a key of the approvers file over what exactly may be published instead of what.
//!
//! The signed text is rebuilt from the bundles at hand, never read from the file. What the file says beside the signature
//! only helps to say why a signature does not fit.

use nova_bundle::detached::DetachedSignature;
use nova_bundle::{BundleError, DetachedError, SigningKey, VerifyKeys, detached, extract_token};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::Comparison;

/// Set apart from every other thing that such a key may sign.
const JWS_TYPE: &str = "nova-approval+jws";

/// The file that `approve` writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Approval {
    /// Whose key.
    pub key_id: String,
    /// Node.
    pub node: String,
    /// Serial of the bundle that was live.
    pub live_serial: u64,
    /// Hash of the bundle that may replace it.
    pub next_sha256: String,
    /// Hash over the risks that were looked at.
    pub risks_sha256: String,
    /// Detached JWS: `<header>..<signature>`.
    pub jws: String,
}

/// Who approved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Approved {
    /// Id of the key in the approvers file.
    pub by: String,
}

/// Why an approval does not count, or cannot be given.
#[derive(Debug, Error)]
pub enum ApprovalError {
    /// Nothing is held.
    #[error("nothing is held: publish it")]
    NotNeeded,
    /// The author of a bundle cannot approve it.
    #[error("key {0} signed the bundle itself: somebody else must approve it")]
    SelfApproval(String),
    /// The key is of another kind.
    #[error("key {0} is neither ES256 nor EdDSA")]
    Algorithm(String),
    /// Not in the approvers file.
    #[error("key {0} is not in the approvers file")]
    UnknownApprover(String),
    /// The key in the approvers file cannot be used.
    #[error("key {0} of the approvers file cannot be used")]
    Key(String, #[source] BundleError),
    /// The signature is not that key's.
    #[error("the signature is not one of key {0} over this change")]
    Signature(String),
    /// The live bundle is another one by now.
    #[error(
        "stale: approved while serial {approved} was live, now it is {live}; look at the difference again and approve that"
    )]
    Stale {
        /// What was live.
        approved: u64,
        /// What is live.
        live: u64,
    },
    /// It is about another bundle.
    #[error("approved for another bundle ({0})")]
    BundleMismatch(String),
    /// It is about another node.
    #[error("approved for node {0}")]
    NodeMismatch(String),
    /// The risks are not those that were looked at.
    #[error("the risks are not those that were approved; look at them again and approve them")]
    RisksMismatch,
    /// Not a detached JWS of ours.
    #[error("not an approval: {0}")]
    Malformed(&'static str),
    /// The bundle's own signature cannot be read.
    #[error("the signature of the next bundle cannot be read")]
    Bundle(#[source] BundleError),
}

impl ApprovalError {
    /// The code for programs.
    #[must_use]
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

/// What is signed; the order of members is part of the format.
#[derive(Serialize)]
struct SignedPayload<'a> {
    node: &'a str,
    live_serial: u64,
    next_sha256: &'a str,
    risks_sha256: &'a str,
}

impl<'a> SignedPayload<'a> {
    fn new(comparison: &'a Comparison, risks_sha256: &'a str) -> Self {
        Self {
            node: &comparison.node,
            live_serial: comparison.live.serial,
            next_sha256: &comparison.next.sha256,
            risks_sha256,
        }
    }
}

/// Signs what `comparison` holds. `next` are the bytes of the next bundle.
///
/// # Errors
/// When nothing is held, or when the key is the author's.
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
    let jws = detached::sign(JWS_TYPE, &encode(&payload), key, key_id)?;
    Ok(Approval {
        key_id: key_id.to_owned(),
        node: comparison.node.clone(),
        live_serial: comparison.live.serial,
        next_sha256: comparison.next.sha256.clone(),
        jws,
        risks_sha256,
    })
}

/// Checks an approval of `comparison`. `next` are the bytes of the next bundle.
///
/// # Errors
/// Why it does not count.
pub fn check(
    approval: &Approval,
    comparison: &Comparison,
    next: &[u8],
    approvers: &VerifyKeys,
) -> Result<Approved, ApprovalError> {
    let signature = DetachedSignature::parse(JWS_TYPE, &approval.jws, approvers)?;
    let id = signature.key_id.clone();
    let token = extract_token(next).map_err(ApprovalError::Bundle)?;
    if token.key_id() == Some(id.as_str()) || token.is_signed_by(&signature.key, signature.algorithm) {
        return Err(ApprovalError::SelfApproval(id));
    }
    let risks_sha256 = comparison.risks_sha256();
    let expected = SignedPayload::new(comparison, &risks_sha256);
    let verifies = |payload: &SignedPayload<'_>| signature.verifies(&encode(payload));
    if verifies(&expected) {
        return Ok(Approved { by: id });
    }
    let claimed = SignedPayload {
        node: &approval.node,
        live_serial: approval.live_serial,
        next_sha256: &approval.next_sha256,
        risks_sha256: &approval.risks_sha256,
    };
    Err(if verifies(&claimed) { mismatch_error(approval, comparison) } else { ApprovalError::Signature(id) })
}

/// A good signature over something else.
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

fn encode(payload: &SignedPayload<'_>) -> Vec<u8> {
    // Plain texts and numbers always have a JSON form.
    serde_json::to_vec(payload).unwrap_or_default()
}
