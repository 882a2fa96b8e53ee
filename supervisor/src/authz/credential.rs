//! Decides whether a call receives the credential that its rule names.
//!
//! The policy grants a credential by name. The node additionally requires that the credential's declaration lists the
//! host, the supervisor itself originates TLS to that host, the node agent lists the credential for the pod, and the
//! node has a value that fits the form.

use nova_audit::{DetailCode, Direction, Phase, Reason};
use nova_engine::data::{CredentialEntry, EgressTarget, UpstreamTls};
use nova_engine::decision::Decision;
use nova_engine::engine::Policy;
use nova_engine::input::Input;

use crate::credentials::{Credentials, GrantedCredential, Injection, UnavailableReason};
use crate::endpoint::EndpointSpec;

/// The reason an allowed call cannot get its credential and is therefore denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CredentialDenialReason {
    /// The credential's declaration does not list the destination host.
    Host,
    /// The call is not an HTTP request sent over TLS that the supervisor originates.
    Plaintext,
    /// The endpoint does not list the credential.
    Pod,
    /// The node has no value for the credential.
    Missing,
    /// The store has not responded yet, or the cached value has expired.
    Stale,
    /// The value does not fit the credential's form.
    Form,
}

impl CredentialDenialReason {
    /// Returns the `reason` for the audit record.
    pub fn reason(self) -> Reason {
        match self {
            Self::Pod => Reason::CredentialNotGranted,
            Self::Host | Self::Plaintext | Self::Missing | Self::Stale | Self::Form => Reason::CredentialUnavailable,
        }
    }

    /// Returns the detail for the audit record.
    pub fn detail(self) -> DetailCode {
        match self {
            Self::Host => DetailCode::CredentialHost,
            Self::Plaintext => DetailCode::CredentialPlaintext,
            Self::Pod => DetailCode::CredentialPod,
            Self::Missing => DetailCode::CredentialMissing,
            Self::Stale => DetailCode::CredentialStale,
            Self::Form => DetailCode::CredentialForm,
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

/// Returns the credentials of the rule that an allow decision names. An endpoint may use only those that it lists.
pub(super) fn for_decision(
    policy: &Policy,
    input: &Input,
    decision: &Decision,
    credentials: &Credentials,
    endpoint: Option<&EndpointSpec>,
) -> Result<Vec<GrantedCredential>, CredentialDenialReason> {
    let mut granted = Vec::new();
    if !decision.allow || decision.credential.is_empty() {
        return Ok(granted);
    }

    for name in names(policy, input, decision) {
        let declaration = find_declaration(policy, input, name).ok_or(CredentialDenialReason::Host)?;
        if decision.would_deny || !is_sent_over_tls(policy, input, decision) {
            return Err(CredentialDenialReason::Plaintext);
        }

        let endpoint =
            endpoint.filter(|endpoint| endpoint.credentials.contains(name)).ok_or(CredentialDenialReason::Pod)?;
        let credential = credentials.get(&endpoint.workload, name)?;
        if !Injection::is_compatible(&credential, &declaration.form) {
            return Err(CredentialDenialReason::Form);
        }

        granted.push(GrantedCredential { credential, form: declaration.form.clone() });
    }

    Ok(granted)
}

/// Returns whether the policy allows the decision's credentials to be sent to the destination. The compiler guarantees
/// this, but a bundle built by another tool must not be able to send a secret elsewhere.
pub(super) fn may_send(policy: &Policy, input: &Input, decision: &Decision) -> bool {
    if decision.credential.is_empty() {
        return true;
    }

    let are_declared = names(policy, input, decision).all(|name| find_declaration(policy, input, name).is_some());
    are_declared && is_sent_over_tls(policy, input, decision)
}

/// Returns the `credential` of the granting rule, followed by its `additional_credentials`.
fn names<'a>(policy: &'a Policy, input: &'a Input, decision: &'a Decision) -> impl Iterator<Item = &'a str> {
    let additional = target(policy, input, decision).into_iter().flat_map(EgressTarget::additional_credentials);
    [&*decision.credential].into_iter().chain(additional.map(String::as_str))
}

/// Returns the credential's declaration if it belongs to the caller's tenant and lists the destination host.
fn find_declaration<'p>(policy: &'p Policy, input: &Input, name: &str) -> Option<&'p CredentialEntry> {
    let declaration = policy.data().credentials.get(name)?;
    let host = input.dest_host()?;
    let (_, workload) = policy.data().find(input.subject())?;
    let is_own = declaration.tenant == workload.tenant;
    (is_own && declaration.hosts.iter().any(|listed| listed == host)).then_some(declaration)
}

/// Returns whether the call is an egress request sent over TLS that the supervisor originates and verifies against the
/// destination host name.
fn is_sent_over_tls(policy: &Policy, input: &Input, decision: &Decision) -> bool {
    if input.direction() != Direction::Egress || input.phase() != Phase::Request {
        return false;
    }

    let target = target(policy, input, decision);
    matches!(target, Some(EgressTarget::External { tls: UpstreamTls::Originate, .. }))
}

fn target<'a>(policy: &'a Policy, input: &'a Input, decision: &'a Decision) -> Option<&'a EgressTarget> {
    policy.egress_target(input.subject(), &decision.rule_id, input.host()?, input.dest_port()?)
}
