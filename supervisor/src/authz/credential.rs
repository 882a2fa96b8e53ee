//! Whether a call gets the credential that its rule names. Policy grants it by name; the node checks the rest: the
//! credential's owner lists the host, the supervisor itself starts the TLS to that host, novalet lists the credential
//! for the pod, and the node has a value that suits the form.

use std::sync::Arc;

use nova_engine::data::{CredentialEntry, EgressTarget, UpstreamTls};
use nova_engine::decision::Decision;
use nova_engine::engine::Policy;
use nova_engine::input::{Direction, Input, Phase};

use crate::credentials::{UnavailableReason, Credential, Credentials, InjectionError, Injection};
use crate::endpoint::EndpointSpec;
use crate::reason::Reason;

/// Why a granted call does not get its credential, and so is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CredentialDenialReason {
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

impl CredentialDenialReason {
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
            Self::Form => InjectionError::Form.as_str(),
        }
    }
}

impl From<UnavailableReason> for CredentialDenialReason {
    fn from(reason: UnavailableReason) -> Self {
        match reason {
            UnavailableReason::Missing => Self::Missing,
            UnavailableReason::Stale => Self::Stale,
        }
    }
}

/// The credential of a grant to `endpoint`, if its rule names one. What the endpoint does not list it may not use at all.
///
/// # Errors
/// Why the call must not pass.
pub(super) fn for_decision(
    policy: &Policy,
    input: &Input,
    decision: &Decision,
    credentials: &Credentials,
    endpoint: Option<&EndpointSpec>,
) -> Result<Option<Arc<Credential>>, CredentialDenialReason> {
    if !decision.allow || decision.credential.is_empty() {
        return Ok(None);
    }
    let name = &*decision.credential;
    let declaration = find_declaration(policy, input, decision).ok_or(CredentialDenialReason::Host)?;
    if decision.would_deny || !is_sent_over_tls(policy, input, decision) {
        return Err(CredentialDenialReason::Plaintext);
    }
    let endpoint = endpoint.filter(|endpoint| endpoint.credentials.contains(name)).ok_or(CredentialDenialReason::Pod)?;
    let credential = credentials.get(&endpoint.workload, name)?;
    if Injection::is_compatible(&credential, &declaration.form) { Ok(Some(credential)) } else { Err(CredentialDenialReason::Form) }
}

/// Whether the policy lets the call's destination see the credential of this decision. The compiler makes sure of it;
/// the check is for a bundle that somebody else made, which must not be able to send a secret elsewhere.
pub(super) fn may_send(policy: &Policy, input: &Input, decision: &Decision) -> bool {
    decision.credential.is_empty()
        || (find_declaration(policy, input, decision).is_some() && is_sent_over_tls(policy, input, decision))
}

/// The credential's declaration, if it lists the host of the call.
fn find_declaration<'p>(policy: &'p Policy, input: &Input, decision: &Decision) -> Option<&'p CredentialEntry> {
    let declaration = policy.data().credentials.get(&*decision.credential)?;
    let host = input.dest_host()?;
    declaration.hosts.iter().any(|listed| listed == host).then_some(declaration)
}

/// Whether the call is a request, and leaves in TLS that the supervisor starts and verifies by the
/// call's host name.
fn is_sent_over_tls(policy: &Policy, input: &Input, decision: &Decision) -> bool {
    let is_request = (input.direction(), input.phase()) == (Direction::Egress, Phase::Request);
    let Some((host, port)) = input.host().zip(input.dest_port()).filter(|_| is_request) else { return false };
    let target = policy.egress_target(input.workload(), &decision.rule_id, host, port);
    matches!(target, Some(EgressTarget::External { tls: UpstreamTls::Originate, .. }))
}
