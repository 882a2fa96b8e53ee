//! Decides whether a call receives the credential that its rule names.
//!
//! The policy grants a credential by name. The node additionally requires that the credential's declaration lists the
//! host, the supervisor itself originates TLS to that host, the node agent lists the credential for the pod, and the
//! node has a value that fits the form. A token is fetched later, so only its endpoint is checked here.

use std::sync::Arc;
use std::time::SystemTime;

use nova_audit::{DetailCode, Direction, Phase, Reason};
use nova_engine::data::{CredentialEntry, CredentialForm, EgressTarget, TokenEndpoint, TokenSource, UpstreamTls};
use nova_engine::decision::Decision;
use nova_engine::engine::Policy;
use nova_engine::input::Input;

use crate::credentials::{Credential, Credentials, GrantedCredential, Injection, TokenTerms, UnavailableReason};
use crate::endpoint::EndpointSpec;

/// The credentials of one call.
#[derive(Default)]
pub(super) struct CallCredentials {
    /// The stored values to inject.
    pub(super) stored: Vec<GrantedCredential>,
    /// The token to inject instead.
    pub(super) token: Option<GrantedToken>,
    pub(super) certificate: Option<GrantedCertificate>,
}

/// A token that a rule grants, and that may not have been fetched yet.
pub(crate) struct GrantedToken {
    pub(crate) name: String,
    pub(crate) form: CredentialForm,
    pub(crate) terms: TokenTerms,
}

/// A client certificate that a rule grants.
pub(crate) enum GrantedCertificate {
    /// The caller's SVID, under the credential with this name.
    Svid(String),
    Stored(Arc<Credential>),
}

/// The reason an allowed call cannot get its credential and is therefore denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CredentialDenialReason {
    /// The credential's declaration does not list the destination host.
    Host,
    /// The supervisor does not originate TLS for the call, or has no HTTP request to inject the value into.
    Plaintext,
    /// The endpoint does not list the credential.
    Pod,
    /// The node has no value for the credential.
    Missing,
    /// The store has not responded yet, or the cached value has expired.
    Stale,
    /// The value does not fit the credential's form.
    Form,
    /// The client certificate is outside its validity period.
    Expired,
    /// A ceiling of the tenant forbids the token endpoint.
    TokenCeiling,
}

impl CallCredentials {
    /// Returns whether `policy` gives the names of the token and the certificate the same meaning.
    pub(super) fn are_declared_by(&self, policy: &Policy) -> bool {
        self.token.as_ref().is_none_or(|token| token.is_declared_by(policy))
            && self.certificate.as_ref().is_none_or(|certificate| certificate.is_declared_by(policy))
    }
}

impl GrantedToken {
    fn is_declared_by(&self, policy: &Policy) -> bool {
        let declaration = policy.data().credentials.get(&self.name);
        declaration.is_some_and(|declaration| declaration.token.as_ref() == Some(&self.terms.source))
    }
}

impl GrantedCertificate {
    fn from_stored(credential: Arc<Credential>) -> Result<Self, CredentialDenialReason> {
        let certificate = credential.certificate().ok_or(CredentialDenialReason::Form)?;
        if !certificate.validity.contains(&SystemTime::now()) {
            return Err(CredentialDenialReason::Expired);
        }

        Ok(Self::Stored(credential))
    }

    /// Returns the name of the credential.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Svid(name) => name,
            Self::Stored(credential) => credential.name(),
        }
    }

    fn is_declared_by(&self, policy: &Policy) -> bool {
        let form = match self {
            Self::Svid(_) => CredentialForm::Svid,
            Self::Stored(_) => CredentialForm::Certificate,
        };
        policy.data().credentials.get(self.name()).is_some_and(|declaration| declaration.form == form)
    }
}

impl CredentialDenialReason {
    /// Returns the `reason` for the audit record.
    pub fn reason(self) -> Reason {
        match self {
            Self::Pod => Reason::CredentialNotGranted,
            Self::Host
            | Self::Plaintext
            | Self::Missing
            | Self::Stale
            | Self::Form
            | Self::Expired
            | Self::TokenCeiling => Reason::CredentialUnavailable,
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
            Self::Expired => DetailCode::CredentialExpired,
            Self::TokenCeiling => DetailCode::CredentialTokenCeiling,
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
) -> Result<Option<Arc<CallCredentials>>, CredentialDenialReason> {
    if !decision.allow || decision.credential.is_empty() {
        return Ok(None);
    }

    let mut granted = CallCredentials::default();
    for name in names(policy, input, decision) {
        let declaration = check_declaration(policy, input, decision, name)?;
        let endpoint =
            endpoint.filter(|endpoint| endpoint.credentials.contains(name)).ok_or(CredentialDenialReason::Pod)?;

        match (declaration.form.clone(), &declaration.token) {
            (CredentialForm::Svid, None) => granted.certificate = Some(GrantedCertificate::Svid(name.to_owned())),
            (CredentialForm::Certificate, None) => {
                let credential = credentials.get(&endpoint.workload, name)?;
                granted.certificate = Some(GrantedCertificate::from_stored(credential)?);
            }
            (form, None) => {
                let credential = credentials.get(&endpoint.workload, name)?;
                if !Injection::is_compatible(&credential, &form) {
                    return Err(CredentialDenialReason::Form);
                }
                granted.stored.push(GrantedCredential { credential, form });
            }
            (form @ (CredentialForm::Bearer | CredentialForm::Header { .. }), Some(source)) => {
                let terms = token_terms(policy, input, source);
                granted.token = Some(GrantedToken { name: name.to_owned(), form, terms });
            }
            (_, Some(_)) => return Err(CredentialDenialReason::Form),
        }
    }

    if granted.token.is_some() && !granted.stored.is_empty() {
        return Err(CredentialDenialReason::Form);
    }

    Ok(Some(Arc::new(granted)))
}

/// Returns whether the policy allows the decision's credentials to be sent to the destination.
pub(super) fn may_send(policy: &Policy, input: &Input, decision: &Decision) -> bool {
    if decision.credential.is_empty() {
        return true;
    }

    names(policy, input, decision).all(|name| check_declaration(policy, input, decision, name).is_ok())
}

/// Returns the input that describes the connection to a token endpoint on behalf of `call`.
pub(super) fn token_endpoint_input(call: &Input, endpoint: &TokenEndpoint) -> Input {
    Input::egress_opaque(call.subject(), &endpoint.host, endpoint.port)
}

/// Returns a credential's declaration if it suits the call. The compiler guarantees most of this, but a bundle built by
/// another tool must not be able to send a secret elsewhere.
fn check_declaration<'p>(
    policy: &'p Policy,
    input: &Input,
    decision: &Decision,
    name: &str,
) -> Result<&'p CredentialEntry, CredentialDenialReason> {
    let declaration = find_declaration(policy, input, name).ok_or(CredentialDenialReason::Host)?;

    let suits_phase = match input.phase() {
        Phase::Request => true,
        Phase::Opaque => declaration.form.is_client_certificate(),
        Phase::Connect => false,
    };
    if decision.would_deny || !suits_phase || !is_sent_over_tls(policy, input, decision) {
        return Err(CredentialDenialReason::Plaintext);
    }

    if let Some(endpoint) = declaration.token.as_ref().and_then(|source| source.endpoint.as_ref())
        && policy.data().exceeded_ceiling(&token_endpoint_input(input, endpoint)).is_some()
    {
        return Err(CredentialDenialReason::TokenCeiling);
    }

    Ok(declaration)
}

fn token_terms(policy: &Policy, input: &Input, source: &Arc<TokenSource>) -> TokenTerms {
    let ca = source.endpoint.as_ref().and_then(|endpoint| endpoint.ca.as_ref());
    TokenTerms {
        source: Arc::clone(source),
        ca: ca.and_then(|name| policy.external_cas().get(name)).cloned(),
        ceilings: policy.data().ceilings_of(input.subject()).cloned(),
    }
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

/// Returns whether the call leaves over TLS that the supervisor originates and verifies.
fn is_sent_over_tls(policy: &Policy, input: &Input, decision: &Decision) -> bool {
    if input.direction() != Direction::Egress {
        return false;
    }

    let target = target(policy, input, decision);
    matches!(target, Some(EgressTarget::External { tls: UpstreamTls::Originate, udp: false, .. }))
}

fn target<'a>(policy: &'a Policy, input: &'a Input, decision: &'a Decision) -> Option<&'a EgressTarget> {
    policy.egress_target(input.subject(), &decision.rule_id, input.host()?, input.dest_port()?)
}
