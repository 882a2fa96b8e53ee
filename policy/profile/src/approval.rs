//! Profile approvals: detached signatures over a profile's hash and the approver's role.

use nova_bundle::detached::DetachedSignature;
use nova_bundle::{SigningKey, VerifyKeys, detached};
use serde::{Deserialize, Serialize};

use super::Profile;
use super::change::Role;
use super::error::ProfileError;

/// JWS type, for domain separation from anything else that the key signs.
const JWS_TYPE: &str = "nova-profile-approval+jws";
/// Name of this document type in error messages.
const DOCUMENT_NAME: &str = "approval";

/// A signed approval, as written by `approve`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Approval {
    /// Role in which the signer approves.
    pub role: Role,
    /// Detached JWS: `<header>..<signature>`.
    pub jws: String,
}

/// The signed payload. Field order is part of the format.
#[derive(Serialize)]
struct SignedPayload<'a> {
    profile: &'a str,
    role: Role,
}

/// Signs an approval of `profile` in the given role.
///
/// # Errors
/// Returns [`ProfileError::Signature`] if the key cannot sign approvals.
pub fn approve(profile: &Profile, role: Role, key: &SigningKey, key_id: &str) -> Result<Approval, ProfileError> {
    let jws = detached::sign(JWS_TYPE, &payload(profile, role), key, key_id);
    Ok(Approval { role, jws: jws.map_err(|error| ProfileError::Signature(DOCUMENT_NAME, error))? })
}

impl Approval {
    /// Verifies the approval with the keys that may approve in its role.
    pub(super) fn verify(&self, profile: &Profile, approvers: &VerifyKeys) -> Result<Approver<'_>, ProfileError> {
        let signature = DetachedSignature::parse(JWS_TYPE, &self.jws, approvers);
        let signature = signature.map_err(|error| ProfileError::Signature(DOCUMENT_NAME, error))?;
        let payload = payload(profile, self.role);
        if !signature.verifies(&payload) {
            return Err(ProfileError::SignatureMismatch(DOCUMENT_NAME, signature.key_id));
        }
        Ok(Approver { role: self.role, signature, payload })
    }
}

/// The signer of a verified approval.
pub(super) struct Approver<'a> {
    pub(super) role: Role,
    signature: DetachedSignature<'a>,
    payload: Vec<u8>,
}

impl Approver<'_> {
    pub(super) fn key_id(&self) -> &str {
        &self.signature.key_id
    }

    /// Returns whether both approvers have the same key ID or the same key.
    ///
    /// A public key has several encodings, so this tries the other's key on the signature instead of comparing bytes.
    pub(super) fn is_same_signer(&self, other: &Self) -> bool {
        self.key_id() == other.key_id() || self.signature.verifies_with_key_of(&other.signature, &self.payload)
    }
}

fn payload(profile: &Profile, role: Role) -> Vec<u8> {
    // Serializing two strings cannot fail.
    serde_json::to_vec(&SignedPayload { profile: &profile.sha256(), role }).unwrap_or_default()
}
