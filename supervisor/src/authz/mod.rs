//! The single authorization point. Ingress, proxy requests, tunnels, SOCKS5 and dependencies all go through
//! [`Decider`], and `dial` opens a connection only for the resulting [`Permit`].

mod cache;
mod credential;
mod outcome;
mod route;
mod tenant;
mod zone;

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

use nova_audit::{DetailCode, Direction, Phase, Reason, TOKEN_RULE, Verdict};
use nova_engine::data::{AppCredentials, CredentialForm, EgressTarget};
use nova_engine::decision::{Decision, DecisionReason};
use nova_engine::engine::{CaCertificates, Evaluator, Policy};
use nova_engine::input::{FilteredContent, Input, McpMessage};
use nova_engine::transport::PlaintextHandling;

use self::cache::DecisionCache;
use self::credential::CallCredentials;
pub use self::credential::CredentialDenialReason;
pub(crate) use self::credential::{CredentialDenial, GrantedCertificate, GrantedToken};
use self::outcome::{Evaluation, Outcome};
pub(crate) use self::route::Router;
pub(crate) use self::zone::{Answer, Zone};
use crate::audit::{AuditSink, Entry, Record};
use crate::conn::{CloseWatcher, ConnectionEvent};
use crate::credentials::{Credentials, GrantedCredential};
use crate::endpoint::addresses::Route;
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::limits::memory::uncharged;
use crate::net::stream::PlaintextProof;
use crate::policy::active::PolicyCell;

/// Authorization for exactly the call described by `input`.
#[must_use = "a permit has no effect unless it is used to dial"]
#[derive(Clone)]
pub struct Permit {
    input: Arc<Input>,
    outcome: Arc<Outcome>,
    /// The pod whose rules apply.
    endpoint: Arc<EndpointSpec>,
    /// A thin pointer, since every open connection holds a permit.
    credentials: Option<Arc<CallCredentials>>,
    route: Option<Arc<Route>>,
    /// The request's target can be sent only over HTTP/1.1.
    only_http1: bool,
    /// The request is a gRPC call over HTTP/2.
    is_grpc_call: bool,
    /// The call must leave over TLS, whatever its rule says: the app used `https://`, its call to port 80 went to port
    /// 443, or another rule adds TLS there.
    needs_tls: bool,
    /// The app has started its own TLS in the tunnel since the decision.
    has_app_tls: bool,
}

impl Permit {
    fn new(evaluation: Evaluation, endpoint: &Arc<EndpointSpec>, credentials: Option<Arc<CallCredentials>>) -> Self {
        let Evaluation { input, outcome } = evaluation;
        let endpoint = Arc::clone(endpoint);
        Self {
            input,
            outcome,
            endpoint,
            credentials,
            route: None,
            only_http1: false,
            is_grpc_call: false,
            needs_tls: false,
            has_app_tls: false,
        }
    }

    /// Narrows the permit to the addresses of a Service. A route to any other host or port than the authorized one is
    /// ignored.
    pub(crate) fn with_route(self, route: Option<Arc<Route>>) -> Self {
        let destination = self.input.host().zip(self.input.dest_port());
        let route = route.filter(|route| destination == Some((&route.host, route.port)));
        Self { route, ..self }
    }

    /// Returns the route that supplies the destination's addresses, or the `ExternalName` Service that led to it.
    pub(crate) fn route(&self) -> Option<&Route> {
        self.route.as_deref()
    }

    /// Returns whether the destination's addresses are replicas, among which the supervisor balances.
    pub(crate) fn has_replicas(&self) -> bool {
        matches!(self.target(), Some(EgressTarget::Workload { .. }))
            || self.route().is_some_and(Route::replaces_cluster_ip)
    }

    /// Restricts the request to HTTP/1.1, because its target has characters that only the HTTP/1.1 validator can write.
    pub(crate) fn require_http1(self) -> Self {
        Self { only_http1: true, ..self }
    }

    /// Notes that the request is a gRPC call, which stays on HTTP/2 even to a workload's `http` port.
    pub(crate) fn for_grpc_call(self) -> Self {
        Self { is_grpc_call: true, ..self }
    }

    pub(crate) fn is_grpc_call(&self) -> bool {
        self.is_grpc_call
    }

    /// Keeps a tunnel from forwarding plaintext, because the app dialed another port than the authorized one.
    pub(crate) fn require_tls(self) -> Self {
        Self { needs_tls: true, ..self }
    }

    /// Returns whether a tunnel may carry only the app's own TLS.
    pub(crate) fn requires_app_tls(&self) -> bool {
        !self.originates_tls() && (self.needs_tls || !self.outcome.plaintext.forwards())
    }

    /// Returns whether only the tenant's audit mode lets the app's plaintext pass.
    pub(crate) fn would_deny_plaintext(&self) -> bool {
        self.outcome.plaintext == PlaintextHandling::WouldDeny
    }

    /// Notes that the app has started its own TLS in the tunnel, for later re-authorizations.
    pub(crate) fn mark_app_tls(&mut self) {
        self.has_app_tls = true;
    }

    /// Returns whether the request must be sent over HTTP/1.1, because of an upgrade or its target.
    pub(crate) fn requires_http1(&self) -> bool {
        self.only_http1 || self.input.upgrade().is_some()
    }

    pub fn input(&self) -> &Input {
        &self.input
    }

    /// Returns the bundle that made the decision. It is available at least until the deciding task first yields.
    pub fn policy(&self) -> Option<Arc<Policy>> {
        self.outcome.policy.upgrade()
    }

    /// Returns the ID of the granting rule, which is empty in the connect phase.
    pub fn rule(&self) -> &str {
        &self.outcome.decision.rule_id
    }

    /// Returns whether no rule matches the call, and an audit mode allows it.
    pub(crate) fn would_deny(&self) -> bool {
        self.outcome.decision.would_deny
    }

    /// Returns whether the granting rule restricts no path, so that the target stays as the client sent it.
    pub(crate) fn forwards_verbatim(&self) -> bool {
        self.policy().is_some_and(|policy| policy.forwards_verbatim(&self.input, &self.outcome.decision))
    }

    /// Returns the stored values to inject, in the rule's order.
    pub fn credentials(&self) -> &[GrantedCredential] {
        self.credentials.as_deref().map_or(&[], |credentials| &credentials.stored)
    }

    /// Returns the token to inject.
    pub(crate) fn token(&self) -> Option<&GrantedToken> {
        self.credentials.as_ref()?.token.as_ref()
    }

    /// Returns the form of the token or of the first stored value.
    pub(crate) fn injected_form(&self) -> Option<&CredentialForm> {
        match self.token() {
            Some(token) => Some(&token.form),
            None => self.credentials().first().map(|granted| &granted.form),
        }
    }

    /// Returns the client certificate to present to an external host.
    pub(crate) fn certificate(&self) -> Option<&GrantedCertificate> {
        self.credentials.as_ref()?.certificate.as_ref()
    }

    /// Returns a permit to dial the endpoint of this permit's token, if it has one.
    ///
    /// The signed declaration takes the place of a rule. Its host has passed the ceilings, and `dial` checks the
    /// addresses as for any other permit.
    pub(crate) fn for_token_endpoint(&self) -> Option<Self> {
        let terms = &self.token()?.terms;
        let endpoint = terms.source.endpoint.as_ref()?;

        let input = credential::token_endpoint_input(&self.input, endpoint);
        let decision = Decision { rule_id: TOKEN_RULE.into(), credential: "".into(), ..self.outcome.decision.clone() };
        let outcome = Outcome {
            decision,
            policy: self.outcome.policy.clone(),
            ceilings: terms.ceilings.clone(),
            target: Some(Box::new(endpoint.target())),
            plaintext: PlaintextHandling::Deny,
            external_ca: terms.ca.clone(),
        };

        let evaluation = Evaluation { input: Arc::new(input), outcome: Arc::new(outcome) };
        Some(Self::new(evaluation, &self.endpoint, None))
    }

    /// Returns the treatment of the app's own credentials.
    pub(crate) fn app_credentials(&self) -> AppCredentials {
        self.target().map_or(AppCredentials::Allow, EgressTarget::app_credentials)
    }

    /// Returns the target of the granting egress rule, or `None` for ingress and the connect phase.
    pub fn target(&self) -> Option<&EgressTarget> {
        self.outcome.target.as_deref()
    }

    /// Returns whether `new` reaches the same destination by the same route and still trusts every CA that `self`
    /// trusts for it.
    fn is_target_preserved_by(&self, new: &Self) -> bool {
        let (before, after) = match (self.target(), new.target()) {
            (Some(before), Some(after)) => (before, after),
            (before, after) => return before.is_none() && after.is_none(),
        };
        if self.is_audit_only() || new.is_audit_only() {
            return self.survives_audit_change(before, after);
        }

        let new_cas = new.external_ca();
        let mut old_cas = self.external_ca().into_iter().flat_map(|cas| cas.iter());
        before.is_preserved_by(after) && old_cas.all(|ca| new_cas.is_some_and(|cas| cas.contains(ca)))
    }

    /// Returns the CA certificates that the granting rule specifies for its destination.
    pub(crate) fn external_ca(&self) -> Option<&CaCertificates> {
        self.outcome.external_ca.as_ref()
    }

    /// Returns whether the supervisor starts TLS to the destination. Besides where the rule says so, it does for a
    /// request that needs TLS, under a rule that would pass the client's own.
    pub(crate) fn originates_tls(&self) -> bool {
        let passes_app_tls = match self.target() {
            Some(target) if target.originates_tls() => return true,
            Some(EgressTarget::External { tls, .. }) => tls.passes_app_tls(),
            target => target.is_some(),
        };
        passes_app_tls && self.needs_tls && self.input.phase() == Phase::Request
    }

    /// Returns whether an HTTP request would be sent in plaintext. False for opaque streams, which are forwarded as the
    /// app sent them.
    fn strips_tls(&self) -> bool {
        self.input.phase() == Phase::Request && self.target().is_some() && !self.originates_tls()
    }

    /// Returns whether the call may have sent the app's plaintext as it is.
    fn may_carry_plaintext(&self) -> bool {
        !self.originates_tls() && !self.requires_app_tls() && !self.has_app_tls
    }

    /// Returns the ping grant, if an ICMP rule granted this permit.
    pub(crate) fn ping(&self) -> Option<PingGrant> {
        let kind = self.input.icmp()?;
        let rate_per_s = self.policy()?.icmp_rate(self.input.subject(), &self.outcome.decision.rule_id, kind)?;
        Some(PingGrant { address: self.input.dest_host()?.parse().ok()?, rate_per_s })
    }
}

/// The ICMP echo requests that a permit allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PingGrant {
    pub address: Ipv4Addr,
    /// Maximum pings per second for the whole workload.
    pub rate_per_s: u32,
}

/// The policy decision point of one data-plane thread.
pub struct Decider {
    policy: Arc<PolicyCell>,
    audit: Arc<AuditSink>,
    credentials: Arc<Credentials>,
    engine: RefCell<Evaluator>,
    cache: RefCell<DecisionCache>,
}

impl Decider {
    pub fn new(policy: Arc<PolicyCell>, audit: Arc<AuditSink>, credentials: Arc<Credentials>) -> Self {
        let engine = RefCell::default();
        let cache = RefCell::default();
        Self { policy, audit, credentials, engine, cache }
    }

    /// Evaluates `input` and writes the decision to `record`.
    ///
    /// # Errors
    /// Returns the reason for the denial, which is already in `record`.
    pub fn decide(&self, input: Input, record: &mut Record) -> Result<Permit, Reason> {
        self.decide_request(input, None, record)
    }

    /// Like [`Decider::decide`], for a request. `plaintext` proves that it reached the supervisor without TLS. Without
    /// that proof, no rule can permit sending it on without TLS.
    pub fn decide_request(
        &self,
        input: Input,
        plaintext: Option<PlaintextProof>,
        record: &mut Record,
    ) -> Result<Permit, Reason> {
        self.authorize(input, plaintext, false, record)
    }

    /// Like [`Decider::decide`], for a request that must leave over TLS: an intercepted or upgraded one, or one for an
    /// `https://` URL.
    pub(crate) fn decide_https(&self, input: Input, record: &mut Record) -> Result<Permit, Reason> {
        self.authorize(input, None, true, record)
    }

    fn authorize(
        &self,
        input: Input,
        plaintext: Option<PlaintextProof>,
        is_https: bool,
        record: &mut Record,
    ) -> Result<Permit, Reason> {
        let Some(policy) = self.current_policy() else {
            record.deny_without_decision(Reason::NoPolicy);
            return Err(Reason::NoPolicy);
        };

        if !self.audit.is_writable() || self.audit.is_backlogged(record.endpoint()) {
            record.deny_without_decision(Reason::AuditUnavailable);
            return Err(Reason::AuditUnavailable);
        }

        let started = Instant::now();
        let evaluation = self.evaluate(&policy, record.pod_uid().as_str(), &input);
        self.audit.observe_decision(started.elapsed());

        let input = &evaluation.input;
        let decision = evaluation.decision();
        record.set_decision(&policy, input, decision);
        let reason = Reason::from(decision.reason);

        let verdict = match (decision.allow, decision.would_deny) {
            (false, _) => Verdict::Deny,
            (true, true) => Verdict::WouldDeny,
            (true, false) => Verdict::Allow,
        };

        if input.direction() == Direction::Egress {
            record.set_detail(denial_hint(input, reason));
        }

        record.verdict(verdict, reason);
        let endpoint = Some(record.endpoint().as_ref());
        let credentials = match credential::for_decision(&policy, input, decision, &self.credentials, endpoint) {
            Ok(credentials) => credentials,
            Err(error) => {
                record.deny(error.cause.reason());
                record.set_detail(error.cause.detail());

                // The app sees the fault, and must not learn of other pods' credentials.
                if record.endpoint().credentials.contains(&error.name) {
                    record.set_fault(error.to_string());
                }

                return Err(error.cause.reason());
            }
        };

        if !decision.allow {
            return Err(reason);
        }

        let needs_tls = is_https || evaluation.outcome.plaintext == PlaintextHandling::AddTls;
        let permit = Permit { needs_tls, ..Permit::new(evaluation, record.endpoint(), credentials) };
        if !permit.strips_tls() {
            return Ok(permit);
        }

        if plaintext.is_none() {
            record.deny(Reason::TlsDowngrade);
            return Err(Reason::TlsDowngrade);
        }
        if permit.requires_app_tls() {
            record.deny(Reason::TlsRequired);
            explain_tls_required(record);
            return Err(Reason::TlsRequired);
        }
        if permit.would_deny_plaintext() {
            record.verdict(Verdict::WouldDeny, Reason::TlsRequired);
        }

        Ok(permit)
    }

    /// Returns whether the active policy allows `input`, without issuing a permit or writing an audit record.
    pub(crate) fn would_allow(&self, pod_uid: &str, input: Input) -> bool {
        self.current_policy().is_some_and(|policy| self.evaluate(&policy, pod_uid, &input).decision().allow)
    }

    /// Returns whether a rule with `literal_paths` would allow `input`.
    pub(crate) fn would_allow_literal(&self, pod_uid: &str, input: &Input) -> bool {
        let Some(policy) = self.current_policy() else { return false };
        let evaluation = self.evaluate(&policy, pod_uid, input);
        let decision = evaluation.decision();

        let rule = nova_engine::reference::deciding_rule(policy.data(), &evaluation.input, decision);
        decision.allow && rule.is_some_and(|rule| rule.literal_paths)
    }

    /// Returns whether the preferred rule for `input` has a credential, whether or not it is available.
    pub(crate) fn would_use_credential(&self, pod_uid: &str, input: &Input) -> bool {
        let Some(policy) = self.current_policy() else { return false };
        !self.evaluate(&policy, pod_uid, input).decision().credential.is_empty()
    }

    /// Returns whether the supervisor adds TLS under the preferred rule for `input`.
    pub(crate) fn would_originate_tls(&self, pod_uid: &str, input: &Input) -> bool {
        let Some(policy) = self.current_policy() else { return false };
        self.evaluate(&policy, pod_uid, input).outcome.target.as_deref().is_some_and(EgressTarget::originates_tls)
    }

    /// Returns whether the active policy still allows `permit`, its `endpoint` still lists its credentials, and the
    /// node still has its client certificate. Without an active policy, new calls are denied but open ones continue.
    pub fn still_allows(&self, permit: &Permit, endpoint: &Endpoint) -> bool {
        if permit.credentials.as_ref().is_some_and(|granted| !granted.are_listed_by(&endpoint.spec())) {
            return false;
        }
        if permit.certificate().is_some_and(|granted| granted.is_removed(&self.credentials, &permit.endpoint)) {
            return false;
        }

        let Some(policy) = self.current_policy() else { return true };
        // A decision depends only on the bundle and the input.
        if Arc::as_ptr(&policy) == permit.outcome.policy.as_ptr() {
            return true;
        }

        let pod_uid = permit.endpoint.pod_uid.as_str();
        let mut evaluation = self.evaluate(&policy, pod_uid, &permit.input);
        if evaluation.decision().reason == DecisionReason::NeedsMcpMessage {
            // The body has gone unread, so a new tool rule leaves the request to the others.
            let input = Input::clone(&permit.input).with_mcp(&McpMessage::new(McpMessage::UNPARSED));
            evaluation = self.evaluate(&policy, pod_uid, &input);
        }

        if permit.has_app_tls && !evaluation.decision().credential.is_empty() {
            // A new TCP rule with a client certificate leaves the app's own TLS to the others.
            let input = Input::clone(&permit.input).carrying(FilteredContent::AppTls);
            evaluation = self.evaluate(&policy, pod_uid, &input);
        }

        let new_permit = Permit::new(evaluation, &permit.endpoint, None);
        let decision = &new_permit.outcome.decision;

        // The request was sent with a specific credential. A rule that names a different one authorizes a different
        // call.
        let same_credential = permit.credentials.as_ref().is_none_or(|granted| {
            permit.outcome.decision.credential == decision.credential && granted.are_declared_by(&policy)
        });
        decision.allow
            && same_credential
            && permit.is_target_preserved_by(&new_permit)
            && !(permit.may_carry_plaintext() && new_permit.requires_app_tls())
            && !permit.may_exceed_ceilings_of(&new_permit)
            && credential::may_send(&policy, &new_permit.input, decision)
    }

    /// Returns whether the stored credentials of `permit` have been neither rotated nor removed.
    pub(crate) fn has_current_credentials(&self, permit: &Permit) -> bool {
        permit.credentials.as_ref().is_none_or(|granted| granted.are_current(&self.credentials, &permit.endpoint))
    }

    /// Releases this thread's cache and engine for a replaced bundle, even if no traffic arrives.
    pub(crate) fn tick(&self) {
        drop(self.current_policy());
    }

    /// Completes `query` with the pod's subject, and evaluates it through the decision cache. The engine costs more
    /// than all other processing of a request combined.
    fn evaluate(&self, policy: &Arc<Policy>, pod_uid: &str, query: &Input) -> Evaluation {
        if let Some(cached) = self.cache.borrow_mut().get(pod_uid, query) {
            return cached;
        }

        // The engine and the cache belong to the thread, and have their own bounds.
        uncharged(|| {
            let input = for_pod(policy, query.clone(), pod_uid);
            let decision = self.engine.borrow_mut().decide(policy, &input);

            let evaluation = Evaluation::new(policy, input, decision);
            self.cache.borrow_mut().insert(pod_uid, query, &evaluation);
            evaluation
        })
    }

    /// Returns this thread's handle to the active bundle.
    pub(crate) fn current_policy(&self) -> Option<Arc<Policy>> {
        let active = self.policy.peek();
        let mut cache = self.cache.borrow_mut();
        if cache.is_outdated(active.as_ref()) {
            drop(self.engine.take());
        }
        cache.sync_policy(active.as_ref())
    }
}

/// Gives `input` the subject under which `policy` has the rules of this pod.
fn for_pod(policy: &Policy, input: Input, pod_uid: &str) -> Input {
    match policy.data().find_pod(input.workload(), pod_uid) {
        Some((subject, _)) => input.with_workload(subject),
        None => input,
    }
}

/// Tells the app, and the operator, how to allow a call that was denied with [`Reason::TlsRequired`].
pub(crate) fn explain_tls_required(record: &mut Entry) {
    let remedy = if record.is_on_local_node() {
        "for SSH or a database, grant HOST:PORT, and for plain HTTP, http://HOST:PORT"
    } else {
        "for SSH, a database or plain HTTP, add a rule that names the host or has `tls: none`"
    };
    record.set_fault(format!("this destination is allowed only with TLS, so turn that on in the app; {remedy}"));
}

/// Returns a diagnostic detail for the audit record. It is never sent to the client.
fn denial_hint(input: &Input, reason: Reason) -> Option<DetailCode> {
    let is_address = || input.dest_host().is_some_and(|host| host.parse::<IpAddr>().is_ok());
    // Pings always target an address, so the hint does not apply.
    if reason == Reason::NoGrant && input.icmp().is_none() && is_address() {
        Some(DetailCode::IpTargetNoCidrRule)
    } else {
        None
    }
}

/// Evaluates `input` for an admin query, without issuing a permit.
pub(crate) fn dry_run(policy: &Policy, input: &Input) -> Decision {
    Evaluator::new().decide(policy, input)
}

/// Checks, for an admin query, that this node could supply the credential of a grant. Fails with the reason this node
/// would deny the call even though the policy allows it.
pub(crate) fn check_credential(
    policy: &Policy,
    input: &Input,
    decision: &Decision,
    credentials: &Credentials,
    endpoint: Option<&EndpointSpec>,
) -> Result<(), CredentialDenial> {
    credential::for_decision(policy, input, decision, credentials, endpoint).map(drop)
}

/// Resolves when the stream or request authorized by `permit` must be aborted. A drain lets it finish.
pub(crate) async fn until_revoked(
    watcher: &mut CloseWatcher,
    decider: &Decider,
    permit: &Permit,
    endpoint: &Endpoint,
) -> Reason {
    loop {
        match watcher.next().await {
            // Every watcher starts with this event, since the policy may have changed during the dial.
            ConnectionEvent::PolicyChanged if decider.still_allows(permit, endpoint) => {}
            ConnectionEvent::PolicyChanged => return Reason::PolicyRevoked,
            ConnectionEvent::Closed => return Reason::Draining,
            ConnectionEvent::LifetimeExpired => return Reason::MaxLifetime,
            ConnectionEvent::Abort(reason) => return reason,
            ConnectionEvent::Draining | ConnectionEvent::Shutdown(_) => {}
        }
    }
}
