//! The active policy, swapped atomically, with change notifications.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::{ArcSwapOption, Guard};
use nova_engine::engine::Policy;
use tokio::sync::watch;

use crate::endpoint::{Endpoint, EndpointStage};

/// Holds the active policy. While it is empty, everything is denied.
#[derive(Default)]
pub struct PolicyCell {
    active: ArcSwapOption<Policy>,
    /// Whether the audit log is unwritable, so that decisions cannot be recorded.
    audit_unavailable: AtomicBool,
    lags_peer: AtomicBool,
    changed: watch::Sender<u64>,
}

impl PolicyCell {
    /// Returns the active policy. Load it once per decision, so that the verdict, audit record and dial agree.
    pub fn load(&self) -> Option<Arc<Policy>> {
        self.active.load_full()
    }

    /// Like [`PolicyCell::load`], but avoids the shared reference count. Use this on the request path.
    #[must_use]
    pub fn peek(&self) -> Guard<Option<Arc<Policy>>> {
        self.active.load()
    }

    /// Activates `policy` and wakes every open connection to be re-authorized.
    pub fn activate(&self, policy: Option<Arc<Policy>>) {
        self.active.store(policy);
        self.reauthorize();
    }

    /// Wakes every open connection to be re-authorized.
    pub(crate) fn reauthorize(&self) {
        self.changed.send_modify(|count| *count += 1);
    }

    /// Returns whether this instance can make decisions. If not, it denies every call, and traffic should go to the
    /// peer instance.
    pub(crate) fn can_decide(&self) -> bool {
        self.peek().is_some() && !self.audit_unavailable.load(Ordering::Relaxed)
    }

    /// Returns whether this instance can serve the app's outbound calls at least as well as its peer, if it has one.
    ///
    /// A policy that lacks the workload would deny every call. Without an SVID, external hosts are still reachable, so
    /// calls move to the peer only if inbound traffic already has.
    pub fn serves(&self, endpoint: &Endpoint) -> bool {
        let spec = endpoint.spec();
        let is_known = || self.load().is_some_and(|policy| policy.has_workload(&spec.workload.key().to_string()));
        let defers_to_peer = *endpoint.defers_to_peer.borrow();
        self.can_decide()
            && !self.lags_peer()
            && (endpoint.share.is_sole_instance() || is_known())
            && (!defers_to_peer || endpoint.svid.current().is_some())
            && !*endpoint.peer_has_credentials.borrow()
    }

    /// Like [`PolicyCell::serves`], but also requires that the endpoint is neither waiting nor draining, so that a new
    /// call can run to completion.
    pub(crate) fn serves_new_calls(&self, endpoint: &Endpoint) -> bool {
        matches!(endpoint.stage(), EndpointStage::EgressOnly | EndpointStage::Serving) && self.serves(endpoint)
    }

    /// Sets whether the audit log is writable.
    ///
    /// Report only lasting changes, because each one moves callers and guests between instances.
    pub(crate) fn set_audit_writable(&self, is_writable: bool) {
        if self.audit_unavailable.swap(!is_writable, Ordering::Relaxed) == is_writable {
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Returns whether the peer instance has the address table, and this one does not yet. Traffic then stays there.
    pub(crate) fn lags_peer(&self) -> bool {
        self.lags_peer.load(Ordering::Relaxed)
    }

    pub(crate) fn set_lags_peer(&self, lags_peer: bool) {
        if self.lags_peer.swap(lags_peer, Ordering::Relaxed) != lags_peer {
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Subscribes to policy activations and to changes of `PolicyCell::can_decide` and `PolicyCell::lags_peer`.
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
    use crate::endpoint::Endpoint;
    use crate::endpoint::table::tests::spec;
    use crate::limits::budget::ConnectionBudget;

    const NOW: u64 = 1_800_000_000;

    /// Signs, verifies and loads a policy with the given data.
    pub(crate) fn policy(serial: u64, data: NodeData) -> Arc<Policy> {
        let pair = KeyPair::es256().unwrap();
        let key = SigningKey::from_pem(pair.private_pem.as_bytes()).unwrap();
        let data = NodeData { schema: SCHEMA, node: "n".to_owned(), trust_domain: "t".to_owned(), ..data };
        let publish = PublishOptions { key: &key, key_id: "k", serial, now: NOW, expires_in: 3600 };
        let bytes = build_bundle(&data, &publish).unwrap();
        let mut keys = VerifyKeys::default();
        keys.insert("k", pair.algorithm, &pair.public_pem);
        let options =
            VerifyOptions { keys: &keys, key_id: None, scope: "n", now: NOW, stale_grace: 0, newer_than: None };
        let bundle = nova_engine::verify(&bytes, &options).unwrap();
        Arc::new(Policy::load(bundle).unwrap())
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
        let budget = ConnectionBudget::unlimited();
        let spec = spec();
        let cell = PolicyCell::default();
        let endpoint = Endpoint::with_budget(&budget, spec.clone());
        cell.activate(Some(policy(1, NodeData::default())));
        assert!(cell.serves(&endpoint), "there is no peer to defer to");

        budget.set_live_slots(2);
        assert!(!cell.serves(&endpoint), "the policy lacks the workload");

        let tenant = "t".to_owned();
        let spiffe_id = spec.workload.spiffe_id.clone();
        let entry =
            WorkloadEntry { tenant, spiffe_id, groups: Vec::new(), ports: BTreeMap::new(), mismatches: Vec::new() };
        let workloads = BTreeMap::from([(spec.workload.key().to_string(), entry)]);
        cell.activate(Some(policy(2, NodeData { workloads, ..NodeData::default() })));
        assert!(cell.serves(&endpoint), "external hosts are reachable without an SVID");

        endpoint.defers_to_peer.send_replace(true);
        assert!(!cell.serves(&endpoint), "the peer can also reach workloads");
    }
}
