//! Whether a call gets the credential that its rule names. Policy grants it by name; the node checks the rest: the
//! credential's owner lists the host, the supervisor itself starts the TLS to that host, novalet lists the credential
//! for the pod, and the node has a value that suits the form.

use std::sync::Arc;

use nova_engine::data::{CredentialEntry, EgressTarget, UpstreamTls};
use nova_engine::decision::Decision;
use nova_engine::engine::Policy;
use nova_engine::input::{Direction, Input, Phase};

use crate::credentials::{Absent, Credential, Credentials, Fault, Injection};
use crate::endpoint::EndpointSpec;
use crate::reason::Reason;

/// Why a granted call does not get its credential, and so is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoCredential {
    /// The credential's declaration does not list the host of the call.
    Host,
    /// The call is not a request that leaves over TLS.
    Plaintext,
    /// The endpoint does not list the credential.
    Pod,
    /// The node has no value for it.
    Missing,
    /// The store of its value has not answered, or not for too long.
    Stale,
    /// The value is not what the form needs.
    Form,
}

impl NoCredential {
    /// The reason in the record.
    #[must_use]
    pub fn reason(self) -> Reason {
        match self {
            Self::Pod => Reason::CredentialNotGranted,
            Self::Host | Self::Plaintext | Self::Missing | Self::Stale | Self::Form => Reason::CredentialUnavailable,
        }
    }

    /// The detail in the record.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Host => "credential_host",
            Self::Plaintext => "credential_plaintext",
            Self::Pod => "credential_pod",
            Self::Missing => "credential_missing",
            Self::Stale => "credential_stale",
            Self::Form => Fault::Form.as_str(),
        }
    }
}

impl From<Absent> for NoCredential {
    fn from(absent: Absent) -> Self {
        match absent {
            Absent::Missing => Self::Missing,
            Absent::Stale => Self::Stale,
        }
    }
}

/// The credential of a grant to `endpoint`, if its rule names one. What the endpoint does not list it may not use at all.
///
/// # Errors
/// Why the call must not pass.
pub(super) fn of_grant(
    policy: &Policy,
    input: &Input,
    decision: &Decision,
    credentials: &Credentials,
    endpoint: Option<&EndpointSpec>,
) -> Result<Option<Arc<Credential>>, NoCredential> {
    if !decision.allow || decision.credential.is_empty() {
        return Ok(None);
    }
    let name = &*decision.credential;
    let declared = declared(policy, input, decision).ok_or(NoCredential::Host)?;
    if decision.would_deny || !goes_over_tls(policy, input, decision) {
        return Err(NoCredential::Plaintext);
    }
    let endpoint = endpoint.filter(|endpoint| endpoint.credentials.contains(name)).ok_or(NoCredential::Pod)?;
    let held = credentials.get(&endpoint.workload, name)?;
    if Injection::fits(&held, &declared.form) { Ok(Some(held)) } else { Err(NoCredential::Form) }
}

/// Whether the policy lets the call's destination see the credential of this decision. The compiler makes sure of it;
/// the check is for a bundle that somebody else made, which must not be able to send a secret elsewhere.
pub(super) fn may_go(policy: &Policy, input: &Input, decision: &Decision) -> bool {
    decision.credential.is_empty()
        || (declared(policy, input, decision).is_some() && goes_over_tls(policy, input, decision))
}

/// The credential's declaration, if it lists the host of the call.
fn declared<'p>(policy: &'p Policy, input: &Input, decision: &Decision) -> Option<&'p CredentialEntry> {
    let declared = policy.data().credentials.get(&*decision.credential)?;
    let host = input.dest_host()?;
    declared.hosts.iter().any(|listed| listed == host).then_some(declared)
}

/// Whether the call is a request, and leaves in TLS that the supervisor starts and verifies by the
/// call's host name.
fn goes_over_tls(policy: &Policy, input: &Input, decision: &Decision) -> bool {
    let is_request = (input.direction(), input.phase()) == (Direction::Egress, Phase::Request);
    let Some((host, port)) = input.host().zip(input.dest_port()).filter(|_| is_request) else { return false };
    let target = policy.egress_target(input.workload(), &decision.rule_id, host, port);
    matches!(target, Some(EgressTarget::External { tls: UpstreamTls::Originate, .. }))
}
