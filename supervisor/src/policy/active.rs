//! The active policy: one swap, one signal.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::{ArcSwapOption, Guard};
use nova_engine::engine::Policy;
use tokio::sync::watch;

use crate::endpoint::{Endpoint, EndpointStage};

/// The bundle that decides now. Empty means: deny everything.
pub struct PolicyCell {
    active: ArcSwapOption<Policy>,
    /// Nobody can write down what it decides.
    audit_unavailable: AtomicBool,
    changed: watch::Sender<u64>,
}

impl Default for PolicyCell {
    fn default() -> Self {
        Self { active: ArcSwapOption::empty(), audit_unavailable: AtomicBool::new(false), changed: watch::Sender::new(0) }
    }
}

impl PolicyCell {
    /// The policy as of now. One load serves the verdict, the audit line and the dial of one decision.
    #[must_use]
    pub fn load(&self) -> Option<Arc<Policy>> {
        self.active.load_full()
    }

    /// As [`PolicyCell::load`], for a request's path: it does not touch the reference count that threads share.
    #[must_use]
    pub fn peek(&self) -> Guard<Option<Arc<Policy>>> {
        self.active.load()
    }

    /// Makes `policy` the one that decides, and wakes every live connection to be decided again.
    pub fn activate(&self, policy: Option<Arc<Policy>>) {
        self.active.store(policy);
        self.changed.send_modify(|count| *count += 1);
    }

    /// Whether this instance decides calls. Otherwise it refuses every one, and callers, guests and apps are better served by the other
    /// instance.
    #[must_use]
    pub fn can_decide(&self) -> bool {
        self.peek().is_some() && !self.audit_unavailable.load(Ordering::Relaxed)
    }

    /// Whether calls of the endpoint's app are served here as well as by the other instance, if there is one. A policy that does not know the
    /// workload refuses them all. Without an SVID they still reach hosts outside: they go only where its callers have gone already.
    #[must_use]
    pub fn serves(&self, endpoint: &Endpoint) -> bool {
        let spec = endpoint.spec();
        let is_known = || self.load().is_some_and(|policy| policy.has_workload(spec.workload.id.as_str()));
        let defers_to_peer = *endpoint.defers_to_peer.borrow();
        self.can_decide()
            && (endpoint.share.is_sole_instance() || is_known())
            && (!defers_to_peer || endpoint.svid.current().is_some())
            && !*endpoint.peer_has_credentials.borrow()
    }

    /// The same for a call that comes now, however long it takes: the endpoint neither waits nor drains.
    #[must_use]
    pub fn serves_new_calls(&self, endpoint: &Endpoint) -> bool {
        matches!(endpoint.stage(), EndpointStage::EgressOnly | EndpointStage::Serving) && self.serves(endpoint)
    }

    /// Says whether decisions can be written down. Only of what lasts: callers and guests come and go with it.
    pub fn set_audit_writable(&self, is_writable: bool) {
        if self.audit_unavailable.swap(!is_writable, Ordering::Relaxed) == is_writable {
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Changes whenever a policy is activated, and when this instance [decides](Self::decides) again or no more.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use nova_bundle::{KeyPair, SigningKey, VerifyKeys, VerifyOptions};
    use nova_engine::data::{NodeData, SCHEMA, WorkloadEntry};
    use nova_engine::engine::Policy;
    use nova_policy::publish::{PublishOptions, build_bundle};

    use super::PolicyCell;
    use crate::endpoint::table::tests::endpoint;
    use crate::endpoint::{Endpoint, EndpointSpec};
    use crate::limits::budget::ConnectionBudget;

    const NOW: u64 = 1_800_000_000;

    /// A policy with these rules, signed and verified as any other.
    pub(crate) fn policy(serial: u64, data: NodeData) -> Arc<Policy> {
        let pair = KeyPair::es256().expect("a key");
        let key = SigningKey::from_pem(pair.private_pem.as_bytes()).expect("a signing key");
        let data = NodeData { schema: SCHEMA, node: "n".to_owned(), trust_domain: "t".to_owned(), ..data };
        let publish = PublishOptions { key: &key, key_id: "k", serial, now: NOW, expires_in: 3600 };
        let bytes = build_bundle(&data, &publish).expect("a bundle");
        let mut keys = VerifyKeys::default();
        keys.insert("k", pair.algorithm, &pair.public_pem);
        let options =
            VerifyOptions { keys: &keys, key_id: None, scope: "n", now: NOW, stale_grace: 0, newer_than: None };
        let bundle = nova_engine::verify(&bytes, &options).expect("it verifies");
        Arc::new(Policy::load(bundle).expect("it loads"))
    }

    #[test]
    fn requires_policy_and_writable_audit_log() {
        let cell = PolicyCell::default();
        assert!(!cell.can_decide());
        cell.activate(Some(policy(1, NodeData::default())));
        for (is_writable, expect_change) in [(true, false), (false, true), (false, false), (true, true)] {
            let changes = cell.watch();
            cell.set_audit_writable(is_writable);
            assert_eq!((cell.can_decide(), changes.has_changed().ok()), (is_writable, Some(expect_change)));
        }
        cell.activate(None);
        assert!(!cell.can_decide());
    }

    #[test]
    fn defers_egress_only_to_more_capable_peer() {
        let (budget, spec) = (ConnectionBudget::unlimited(), endpoint("a", "10.0.0.1", 3).spec());
        let (cell, endpoint) = (PolicyCell::default(), Endpoint::with_budget(&budget, EndpointSpec::clone(&spec)));
        cell.activate(Some(policy(1, NodeData::default())));
        assert!(cell.serves(&endpoint), "there is no other one");
        budget.set_live_slots(2);
        assert!(!cell.serves(&endpoint), "this one does not know the workload");
        let (tenant, spiffe_id) = ("t".to_owned(), spec.workload.spiffe_id.clone());
        let entry = WorkloadEntry { tenant, spiffe_id, labels: BTreeMap::new(), ports: BTreeMap::new() };
        let workloads = BTreeMap::from([(spec.workload.id.to_string(), entry)]);
        cell.activate(Some(policy(2, NodeData { workloads, ..NodeData::default() })));
        assert!(cell.serves(&endpoint), "without an SVID it reaches hosts outside");
        endpoint.defers_to_peer.send_replace(true);
        assert!(!cell.serves(&endpoint), "and through the other one everybody");
    }
}
