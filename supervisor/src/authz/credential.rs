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

/// The failure of an allowed call to get one of its credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("credential {name} {cause}")]
pub(crate) struct CredentialDenial {
    pub(crate) name: String,
    pub(crate) cause: CredentialDenialReason,
}

/// The reason an allowed call cannot get its credential and is therefore denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CredentialDenialReason {
    /// The credential's declaration does not list the destination host.
    #[error("is not declared for this host")]
    Host,
    /// The supervisor does not originate TLS for the call, or has no HTTP request to inject the value into.
    #[error("is sent only over TLS that the supervisor starts")]
    Plaintext,
    /// The endpoint does not list the credential.
    #[error("is not granted to this pod")]
    Pod,
    /// The node has no value for the credential.
    #[error("has no value on this node")]
    Missing,
    /// The store has not responded yet, or the cached value has expired.
    #[error("has no current value, because its store has not responded")]
    Stale,
    /// The value does not fit the credential's form.
    #[error("has a value that does not fit its form")]
    Form,
    /// The client certificate is outside its validity period.
    #[error("has a certificate that has expired or is not valid yet")]
    Expired,
    /// A ceiling of the tenant forbids the token endpoint.
    #[error("has a token endpoint that a ceiling forbids")]
    TokenCeiling,
}

impl CallCredentials {
    /// Returns whether `endpoint` may use all of these credentials.
    pub(super) fn are_listed_by(&self, endpoint: &EndpointSpec) -> bool {
        let stored = self.stored.iter().map(|granted| granted.credential.name());
        let token = self.token.as_ref().map(|token| token.name.as_str());
        let certificate = self.certificate.as_ref().map(GrantedCertificate::name);

        stored.chain(token).chain(certificate).all(|name| endpoint.credentials.contains(name))
    }

    /// Returns whether `endpoint` would get the same stored values now.
    pub(super) fn are_current(&self, credentials: &Credentials, endpoint: &EndpointSpec) -> bool {
        let certificate = match &self.certificate {
            Some(GrantedCertificate::Stored(credential)) => Some(credential),
            Some(GrantedCertificate::Svid(_)) | None => None,
        };

        self.stored.iter().map(|granted| &granted.credential).chain(certificate).all(|held| {
            credentials.get(&endpoint.workload, held.name()).is_ok_and(|current| current.version() == held.version())
        })
    }

    /// Returns whether `policy` gives the names of the token and the certificate the same meaning.
    pub(super) fn are_declared_by(&self, policy: &Policy) -> bool {
        self.token.as_ref().is_none_or(|token| token.is_declared_by(policy))
            && self.certificate.as_ref().is_none_or(|certificate| certificate.is_declared_by(policy))
    }

    fn add_stored(&mut self, credential: Arc<Credential>, form: CredentialForm) -> Result<(), CredentialDenialReason> {
        if form == CredentialForm::Certificate {
            self.certificate = Some(GrantedCertificate::from_stored(credential)?);
            return Ok(());
        }

        if !Injection::is_compatible(&credential, &form) {
            return Err(CredentialDenialReason::Form);
        }

        self.stored.push(GrantedCredential { credential, form });
        Ok(())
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

    pub(super) fn is_removed(&self, credentials: &Credentials, endpoint: &EndpointSpec) -> bool {
        let Self::Stored(credential) = self else { return false };
        credentials.is_removed(&endpoint.workload, credential)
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
) -> Result<Option<Arc<CallCredentials>>, CredentialDenial> {
    if !decision.allow || decision.credential.is_empty() {
        return Ok(None);
    }

    let mut granted = CallCredentials::default();
    for name in names(policy, input, decision) {
        let deny = |cause| CredentialDenial { name: name.to_owned(), cause };

        let declaration = check_declaration(policy, input, decision, name).map_err(deny)?;
        let endpoint = endpoint
            .filter(|endpoint| endpoint.credentials.contains(name))
            .ok_or_else(|| deny(CredentialDenialReason::Pod))?;

        match (declaration.form.clone(), &declaration.token) {
            (CredentialForm::Svid, None) => granted.certificate = Some(GrantedCertificate::Svid(name.to_owned())),
            (form, None) => {
                let credential = credentials.get(&endpoint.workload, name).map_err(|reason| deny(reason.into()))?;
                granted.add_stored(credential, form).map_err(deny)?;
            }
            (form, Some(source)) if form.accepts(source) => {
                let terms = token_terms(policy, input, source);
                granted.token = Some(GrantedToken { name: name.to_owned(), form, terms });
            }
            (_, Some(_)) => return Err(deny(CredentialDenialReason::Form)),
        }

        if granted.token.is_some() && !granted.stored.is_empty() {
            return Err(deny(CredentialDenialReason::Form));
        }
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
