//! The one decision point. Ingress, proxy requests, tunnels, SOCKS5 and dependencies all come through [`Decider::decide`];
//! only what comes out of it, a [`Permit`], can make `dial` open a connection.

mod cache;
mod credential;

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use nova_engine::data::{CredentialForm, EgressTarget, UpstreamTls};
use nova_engine::decision::{Decision, DecisionReason};
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::input::{Direction, Input, Phase};

use self::cache::DecisionCache;
pub use self::credential::CredentialDenialReason;
use crate::audit::{AuditSink, Record, Verdict};
use crate::conn::{CloseWatcher, ConnectionEvent};
use crate::credentials::{Credential, Credentials};
use crate::endpoint::EndpointSpec;
use crate::limits::memory::uncharged;
use crate::net::stream::PlaintextProof;
use crate::policy::active::PolicyCell;
use crate::reason::Reason;

/// The app dials an address that no rule with `cidr` covers: most likely it resolved an allowed name by itself.
const ADDRESS_WITHOUT_RULE: &str = "ip_target_no_cidr_rule";

/// Permission for exactly the call that `input` describes, granted by the bundle `policy`.
#[must_use = "a permit that opens nothing was asked for in vain"]
#[derive(Clone)]
pub struct Permit {
    input: Arc<Input>,
    decision: Decision,
    policy: Arc<Policy>,
    credential: Option<Arc<Credential>>,
    /// The request must leave in HTTP/1.1, because of its target.
    only_http1: bool,
    /// The client asked the proxy for an `https://` URL.
    is_https: bool,
}

impl Permit {
    /// The same permit, for a request whose target has characters that only the gate of HTTP/1.1 can write.
    pub fn require_http1(self) -> Self {
        Self { only_http1: true, ..self }
    }

    /// Whether the request must leave in HTTP/1.1: because it asks for an upgrade, or because of its target.
    #[must_use]
    pub fn requires_http1(&self) -> bool {
        self.only_http1 || self.input.upgrade().is_some()
    }

    /// What was asked and granted.
    #[must_use]
    pub fn input(&self) -> &Input {
        &self.input
    }

    /// The bundle that decided.
    #[must_use]
    pub fn policy(&self) -> &Arc<Policy> {
        &self.policy
    }

    /// The rule that granted it; empty in the connect phase.
    #[must_use]
    pub fn rule(&self) -> &str {
        &self.decision.rule_id
    }

    /// The credential that goes with the call, and how it is injected.
    #[must_use]
    pub fn credential(&self) -> Option<(&Arc<Credential>, &CredentialForm)> {
        let credential = self.credential.as_ref()?;
        Some((credential, &self.policy.data().credentials.get(credential.name())?.form))
    }

    /// Where the granting egress rule leads. None for ingress and in the connect phase, which open nothing outside.
    #[must_use]
    pub fn target(&self) -> Option<&EgressTarget> {
        let (host, port) = self.input.host().zip(self.input.dest_port())?;
        self.policy.egress_target(self.input.workload(), &self.decision.rule_id, host, port)
    }

    /// Whether `now` leads to the same destination in the same way, and still trusts each CA that `self` trusts for it.
    fn is_target_preserved_by(&self, new: &Self) -> bool {
        let (before, after) = match (self.target(), new.target()) {
            (Some(before), Some(after)) => (before, after),
            (before, after) => return before.is_none() && after.is_none(),
        };
        let new_cas = new.external_ca();
        let mut old_cas = self.external_ca().into_iter().flatten();
        before.is_preserved_by(after) && old_cas.all(|ca| new_cas.is_some_and(|cas| cas.contains(ca)))
    }

    /// The certificates of the CA that the granting rule names for its destination.
    fn external_ca(&self) -> Option<&Vec<Vec<u8>>> {
        let Some(EgressTarget::External { ca: Some(name), .. }) = self.target() else { return None };
        self.policy.external_cas().get(name)
    }

    /// Returns whether the supervisor starts TLS to the destination. Besides where the rule says so, it does for an
    /// `https://` request under a rule that would pass the client's own TLS.
    #[must_use]
    pub fn originates_tls(&self) -> bool {
        match self.target() {
            Some(EgressTarget::External { tls: UpstreamTls::Passthrough, .. } | EgressTarget::Cidr { .. }) => {
                self.is_https
            }
            target => target.is_some_and(EgressTarget::originates_tls),
        }
    }

    /// Whether the permit sends a request out without TLS. Not so an opaque stream, which leaves as the app sent it.
    fn strips_tls(&self) -> bool {
        self.input.phase() == Phase::Request && self.target().is_some() && !self.originates_tls()
    }

    /// What may be pinged. None unless a rule for ICMP granted the permit.
    #[must_use]
    pub fn ping(&self) -> Option<PingGrant> {
        let kind = self.input.icmp()?;
        let rate_per_s = self.policy.icmp_rate(self.input.workload(), &self.decision.rule_id, kind)?;
        Some(PingGrant { address: self.input.dest_host()?.parse().ok()?, rate_per_s })
    }
}

/// What a permit for ICMP allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PingGrant {
    /// The address that may be pinged.
    pub address: Ipv4Addr,
    /// Pings a second, for the whole workload.
    pub rate_per_s: u32,
}

/// The decision engine of one data-plane thread.
pub struct Decider {
    policy: Arc<PolicyCell>,
    audit: Arc<AuditSink>,
    credentials: Arc<Credentials>,
    /// Features of this supervisor that some egress rules need, such as `via`.
    features: Vec<Arc<str>>,
    engine: RefCell<Evaluator>,
    cache: RefCell<DecisionCache>,
}

impl Decider {
    /// A decider for this thread.
    #[must_use]
    pub fn new(policy: Arc<PolicyCell>, audit: Arc<AuditSink>, credentials: Arc<Credentials>) -> Self {
        let (engine, cache) = (RefCell::default(), RefCell::default());
        Self { policy, audit, credentials, features: Vec::new(), engine, cache }
    }

    /// The same decider, for a supervisor with these features, which some egress rules need.
    #[must_use]
    pub fn with_features(self, features: Vec<Arc<str>>) -> Self {
        Self { features, ..self }
    }

    /// Decides `input`, writes the answer into `record`, and gives a permit or the reason for a denial.
    ///
    /// # Errors
    /// The reason of the denial, which the record holds already.
    pub fn decide(&self, input: Input, record: &mut Record) -> Result<Permit, Reason> {
        self.decide_request(input, None, record)
    }

    /// Decides a request. `came` proves that the request reached the supervisor without TLS. Without that proof, no
    /// rule gives a permit that sends the request out without TLS.
    ///
    /// # Errors
    /// As [`Decider::decide`].
    pub fn decide_request(&self, input: Input, plaintext: Option<PlaintextProof>, record: &mut Record) -> Result<Permit, Reason> {
        self.authorize(input, plaintext, false, record)
    }

    /// Decides a proxy request for an `https://` URL, which must leave over TLS.
    ///
    /// # Errors
    /// As [`Decider::decide`].
    pub fn decide_https(&self, input: Input, record: &mut Record) -> Result<Permit, Reason> {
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
        if !self.audit.is_writable() {
            record.deny_without_decision(Reason::AuditUnavailable);
            return Err(Reason::AuditUnavailable);
        }
        let input = attach_features(input, &self.features);
        let (input, decision) = self.evaluate_cached(&policy, record.pod_uid().as_str(), input);
        record.set_decision(&policy, &input, &decision);
        let reason = to_reason(decision.reason);
        let verdict = match (decision.allow, decision.would_deny) {
            (false, _) => Verdict::Deny,
            (true, true) => Verdict::WouldDeny,
            (true, false) => Verdict::Allow,
        };
        if input.direction() == Direction::Egress {
            record.set_detail(denial_hint(&input, reason));
        }
        record.verdict(verdict, reason, &decision.rule_id, &decision.credential);
        let endpoint = Some(record.endpoint());
        let credential = match credential::for_decision(&policy, &input, &decision, &self.credentials, endpoint) {
            Ok(credential) => credential,
            Err(error) => {
                record.deny(error.reason());
                record.set_detail(error.as_str());
                return Err(error.reason());
            }
        };
        if !decision.allow {
            return Err(reason);
        }
        let permit = Permit { input, decision, policy, credential, only_http1: false, is_https };
        if plaintext.is_none() && permit.strips_tls() {
            record.deny(Reason::TlsDowngrade);
            return Err(Reason::TlsDowngrade);
        }
        Ok(permit)
    }

    /// Whether the active policy grants `input`. Gives no permit and writes no record.
    #[must_use]
    pub fn would_allow(&self, endpoint: &str, input: Input) -> bool {
        let input = attach_features(input, &self.features);
        self.current_policy().is_some_and(|policy| self.evaluate_cached(&policy, endpoint, input).1.allow)
    }

    /// Whether the active policy still grants what `permit` allowed. While no policy is active, nothing new is allowed,
    /// but what is open stays.
    #[must_use]
    pub fn still_allows(&self, permit: &Permit) -> bool {
        let Some(policy) = self.current_policy() else { return true };
        // A decision is a function of bundle and input: on the same bundle it is the same.
        if Arc::ptr_eq(&policy, &permit.policy) {
            return true;
        }
        let decision = self.reevaluate(&policy, &permit.input);
        // The request was sent with one credential. Under a rule that names another one, it would be another call.
        let same_credential = permit.credential.as_ref().is_none_or(|credential| credential.name() == &*decision.credential);
        let input = Arc::clone(&permit.input);
        let new_permit = Permit {
            input,
            decision,
            policy,
            credential: None,
            only_http1: permit.only_http1,
            is_https: permit.is_https,
        };
        new_permit.decision.allow
            && same_credential
            && permit.is_target_preserved_by(&new_permit)
            && credential::may_send(&new_permit.policy, &new_permit.input, &new_permit.decision)
    }

    /// Decides `input`, from memory if the engine has decided the same input on this bundle before: asking the engine
    /// costs more than everything else that happens to a request in this process.
    fn evaluate_cached(&self, policy: &Policy, endpoint: &str, input: Input) -> (Arc<Input>, Decision) {
        if let Some(cached) = self.cache.borrow_mut().get(endpoint, &input) {
            return cached;
        }
        let decision = self.evaluate(policy, &input);
        let input = Arc::new(input);
        self.cache.borrow_mut().insert(endpoint, &input, &decision);
        (input, decision)
    }

    /// Decides the input of an earlier permit again. Most open streams and requests have equal inputs.
    fn reevaluate(&self, policy: &Policy, input: &Arc<Input>) -> Decision {
        // All endpoints of a workload get the same decisions, so the workload can be the key.
        let endpoint = input.workload();
        if let Some((_, cached)) = self.cache.borrow_mut().get(endpoint, input) {
            return cached;
        }
        let decision = self.evaluate(policy, input);
        self.cache.borrow_mut().insert(endpoint, input, &decision);
        decision
    }

    /// The active bundle, as this thread's own handle.
    fn current_policy(&self) -> Option<Arc<Policy>> {
        self.cache.borrow_mut().sync_policy(self.policy.peek().as_ref())
    }

    fn evaluate(&self, policy: &Policy, input: &Input) -> Decision {
        uncharged(|| self.engine.borrow_mut().decide(policy, input))
    }
}

/// A detail that helps the operator to see why; the caller is not told.
fn denial_hint(input: &Input, reason: Reason) -> &'static str {
    let is_address = || input.dest_host().is_some_and(|host| host.parse::<IpAddr>().is_ok());
    // A ping always names an address.
    if reason == Reason::NoGrant && input.icmp().is_none() && is_address() { ADDRESS_WITHOUT_RULE } else { "" }
}

/// What `policy` decides about `input`, for an operator who asks. Gives no permit.
pub fn dry_run(policy: &Policy, input: &Input) -> Decision {
    Evaluator::new().decide(policy, input)
}

/// Checks the credential of a grant to an endpoint of this node, for an operator who asks.
///
/// # Errors
/// Why this node would refuse the call although policy grants it.
pub fn check_credential(
    policy: &Policy,
    input: &Input,
    decision: &Decision,
    credentials: &Credentials,
    endpoint: Option<&EndpointSpec>,
) -> Result<(), CredentialDenialReason> {
    credential::for_decision(policy, input, decision, credentials, endpoint).map(drop)
}

/// Says in an egress input which features this supervisor has, whoever asked before.
pub fn attach_features(input: Input, features: &[Arc<str>]) -> Input {
    if input.direction() == Direction::Egress { input.with_features(features.iter().cloned()) } else { input }
}

/// Resolves when the stream or request that `permit` allowed must end. A drain lets it finish.
pub async fn until_revoked(watcher: &mut CloseWatcher, decider: &Decider, permit: &Permit) -> Reason {
    loop {
        match watcher.next().await {
            // Also the first event of every watch: the policy may have changed while the destination was dialled.
            ConnectionEvent::PolicyChanged if decider.still_allows(permit) => {}
            ConnectionEvent::PolicyChanged => return Reason::PolicyRevoked,
            ConnectionEvent::Closed => return Reason::Draining,
            ConnectionEvent::LifetimeExpired => return Reason::MaxLifetime,
            ConnectionEvent::Abort(reason) => return reason,
            ConnectionEvent::Draining | ConnectionEvent::Shutdown(_) => {}
        }
    }
}

fn to_reason(reason: DecisionReason) -> Reason {
    match reason {
        DecisionReason::Rule => Reason::Rule,
        DecisionReason::Connect => Reason::Connect,
        DecisionReason::WouldDeny => Reason::WouldDeny,
        DecisionReason::NoGrant => Reason::NoGrant,
        DecisionReason::L7Mismatch => Reason::L7Mismatch,
        DecisionReason::EscapedSlash => Reason::EscapedSlash,
        DecisionReason::EscapedPercent => Reason::EscapedPercent,
        DecisionReason::EmptySegment => Reason::EmptySegment,
        DecisionReason::BadPath => Reason::BadPath,
        DecisionReason::NeedsOpaqueGrant => Reason::NeedsOpaqueGrant,
        DecisionReason::EngineError => Reason::EngineError,
    }
}
