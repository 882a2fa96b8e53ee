//! Held changes and their approvals: a detached JWS, made with an approver's key, over one change to one object.
//!
//! The payload is rebuilt from the held change and never taken from the approval, whose other fields only serve to find
//! it and to explain a mismatch.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use nova_bundle::detached::{self, DetachedSignature};
use nova_bundle::{DetachedError, SigningKey, VerifyKeys};
use nova_engine::data::CredentialEntry;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::risk::{Risk, sha256};

/// JWS type, for domain separation from anything else that the key signs.
const JWS_TYPE: &str = "nova-rule-approval+jws";

/// A change to one object that is not in force.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// An [`ObjectId`](crate::rules::ObjectId), `revoked_profiles`, `port/TENANT/WORKLOAD/PORT`,
    /// `tenant/NAME` or `site/FILE`.
    pub object: String,
    /// A value that stays the same while the object is held and never recurs, so that an approval works only once.
    pub nonce: String,
    /// The form in force, if any.
    pub before: Option<String>,
    /// The proposed form.
    pub after: String,
    /// The definitions of the credentials that the proposed rule sends, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub credentials: BTreeMap<String, CredentialEntry>,
    /// The reasons why the change needs approval. Empty if it only waits for another object.
    pub risks: Vec<Risk>,
    /// The credential or CA that must be in force first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
    /// The reason why an approval for this object was refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
}

/// A signed approval of one [`Held`] change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Approval {
    /// The object that changes.
    pub object: String,
    /// Hex SHA-256 digest of the change.
    pub sha256: String,
    /// Detached JWS over that digest: `<header>..<signature>`.
    pub jws: String,
}

/// The approvals that a review may use.
#[derive(Clone, Copy)]
pub enum Approvals<'a> {
    /// Every valid object takes effect. An invalid one still keeps its last form.
    NotRequired,
    /// A risky change takes effect only with one of `approvals`.
    Signed {
        /// Approvals from any source. Those that match no held change are ignored.
        approvals: &'a [Approval],
        /// The keys that may approve.
        approvers: &'a VerifyKeys,
        /// The key that signs bundles, which may not approve.
        signer: BundleSigner<'a>,
    },
}

/// The key that signs bundles.
#[derive(Clone, Copy)]
pub enum BundleSigner<'a> {
    /// The private key.
    Key(&'a SigningKey),
    /// Any of the keys that nodes trust.
    Keys(&'a VerifyKeys),
}

/// The reason why an approval is refused.
#[derive(Debug, Error)]
pub enum ApprovalError {
    /// The approver's key also signs bundles.
    #[error("key {0} signs bundles: approve the change with a different key")]
    SelfApproval(String),
    /// The signature does not verify.
    #[error("the signature by key {0} is invalid: approve the change again")]
    Signature(String),
    /// The digest is not that of the held change.
    #[error("the approval is for a different or an earlier change: approve this one")]
    Stale,
    /// The signature is malformed, or its key is not an approver's.
    #[error("{0}: approve the change with a key from the approvers file")]
    Key(#[from] DetachedError),
}

/// The objects whose changes take effect whatever their risks.
pub(super) enum Accepted {
    All,
    Only(BTreeSet<String>),
}

impl Held {
    pub(super) fn new(
        object: &dyn Display,
        before: Option<String>,
        after: String,
        risks: impl IntoIterator<Item = Risk>,
    ) -> Self {
        let object = object.to_string();
        let nonce = String::new();
        let risks = risks.into_iter().collect();
        Self { object, nonce, before, after, credentials: BTreeMap::new(), risks, waits_for: None, refused: None }
    }

    /// Signs an approval of exactly this change.
    ///
    /// # Errors
    /// Fails if the key is neither ES256 nor EdDSA.
    pub fn approve(&self, key: &SigningKey, key_id: &str) -> Result<Approval, DetachedError> {
        let sha256 = self.sha256();
        let jws = detached::sign(JWS_TYPE, sha256.as_bytes(), key, key_id)?;
        Ok(Approval { object: self.object.clone(), sha256, jws })
    }

    /// Returns the approver's key ID if `approval` is valid for exactly this change.
    pub fn check(
        &self,
        approval: &Approval,
        approvers: &VerifyKeys,
        signer: BundleSigner<'_>,
    ) -> Result<String, ApprovalError> {
        let digest = self.sha256();
        if approval.sha256 != digest {
            return Err(ApprovalError::Stale);
        }
        verify(&approval.jws, digest.as_bytes(), approvers, signer)
    }

    /// Returns the key ID of the first valid approval, or records why there is none.
    pub(super) fn find_approver(
        &mut self,
        approvals: &[&Approval],
        approvers: &VerifyKeys,
        signer: BundleSigner<'_>,
    ) -> Option<String> {
        let digest = self.sha256();
        let mut error = ApprovalError::Stale;
        for approval in approvals.iter().filter(|approval| approval.sha256 == digest) {
            match verify(&approval.jws, digest.as_bytes(), approvers, signer) {
                Ok(key_id) => return Some(key_id),
                Err(refusal) => error = refusal,
            }
        }

        self.refused = Some(error.to_string());
        None
    }

    fn sha256(&self) -> String {
        let Self { object, nonce, before, after, credentials, risks, waits_for: _, refused: _ } = self;
        // Serializing strings cannot fail.
        sha256(&serde_json::to_vec(&(object, nonce, before, after, credentials, risks)).unwrap_or_default())
    }
}

fn verify(
    jws: &str,
    payload: &[u8],
    approvers: &VerifyKeys,
    signer: BundleSigner<'_>,
) -> Result<String, ApprovalError> {
    let signature = DetachedSignature::parse(JWS_TYPE, jws, approvers)?;
    if !signature.verifies(payload) {
        return Err(ApprovalError::Signature(signature.key_id));
    }

    let is_by_signer = match signer {
        BundleSigner::Key(key) => signature.is_by(key, payload),
        BundleSigner::Keys(keys) => signature.is_by_any(keys, payload),
    };
    if is_by_signer { Err(ApprovalError::SelfApproval(signature.key_id)) } else { Ok(signature.key_id) }
}

impl Accepted {
    pub(super) const NONE: Self = Self::Only(BTreeSet::new());

    pub(super) fn contains(&self, object: &dyn Display) -> bool {
        match self {
            Self::All => true,
            Self::Only(objects) => !objects.is_empty() && objects.contains(&object.to_string()),
        }
    }
}
