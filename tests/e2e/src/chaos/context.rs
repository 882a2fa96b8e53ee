//! State shared by all threads of a chaos run.

use std::collections::BTreeSet;
use std::fs;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nova_testkit::pki::Ca;
use serde_json::Value;

use super::history::FaultHistory;
use crate::lab::files::{A, RULES};
use crate::lab::node::LabNode;

/// SPIFFE ID of the external clients.
const CLIENT_ID: &str = "spiffe://partner/callers";
/// An addition to the lab's rules that lets an app reach an external host on arbitrarily many paths.
const EXTRA_RULES: &str = r#"  - id: x-to-stub
    tenant: t
    from: { workload: x }
    to: { external: api.stripe.com, port: 443, ca: stripe-ca, addresses: [10.64.99.80/32] }
    http: { methods: [GET], paths: ["/v1/orders/**"] }
"#;
/// The prefix that starts each rule in the YAML.
const RULE_PREFIX: &str = "  - id: ";

/// The shared state of one run.
pub(super) struct ChaosContext<'a> {
    pub(super) node: &'a LabNode,
    pub(super) history: &'a FaultHistory,
    pub(super) seed: u64,
    /// No new request or fault starts after this time.
    pub(super) deadline: Instant,
    /// PEM certificate and key of the external clients.
    identity: Mutex<String>,
    /// Request paths collected from the app of service-a, whose own log is lost when its guest restarts.
    received: Mutex<BTreeSet<String>>,
}

impl<'a> ChaosContext<'a> {
    pub(super) fn new(node: &'a LabNode, history: &'a FaultHistory, seed: u64, duration: Duration) -> Self {
        let identity = Mutex::new(node.partner_ca.issue_pem(Some(CLIENT_ID), None).combined());
        Self { node, history, seed, deadline: Instant::now() + duration, identity, received: Mutex::default() }
    }

    /// Returns the current identity of the external clients.
    pub(super) fn identity(&self) -> String {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Moves the external clients to a new CA and stops trusting the previous one.
    pub(super) fn rotate_client_ca(&self) -> anyhow::Result<()> {
        let ca = Ca::permanent("lab partner CA", Some("partner"));
        fs::write(self.node.run_dir.join("node/partner-ca.pem"), ca.pem())?;
        self.node.publish_rules(&rules(None))?;
        *self.identity.lock().unwrap_or_else(PoisonError::into_inner) = ca.issue_pem(Some(CLIENT_ID), None).combined();
        Ok(())
    }

    /// Collects the request paths that the app of service-a has received so far.
    pub(super) fn collect_app_requests(&self) -> anyhow::Result<()> {
        let paths = request_paths(&self.node.guest(A).requests()?);
        self.received().extend(paths);
        Ok(())
    }

    /// Returns the request paths collected so far.
    pub(super) fn received(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the rules as YAML, omitting the rule with the ID `without`.
pub(super) fn rules(without: Option<&str>) -> String {
    let all = format!("{RULES}{EXTRA_RULES}");
    let is_retained = |rule: &&str| without.is_none_or(|id| rule.lines().next() != Some(id));
    all.split(RULE_PREFIX).filter(is_retained).collect::<Vec<_>>().join(RULE_PREFIX)
}

/// Returns the paths of the recorded requests.
pub(super) fn request_paths(records: &[Value]) -> BTreeSet<String> {
    records.iter().filter_map(|record| record["target"].as_str().map(str::to_owned)).collect()
}
