//! What all threads of a run share.

use std::collections::BTreeSet;
use std::fs;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::history::FaultHistory;
use crate::lab::files::{A, RULES};
use crate::lab::node::LabNode;
use crate::lab::pki::Ca;

/// The SPIFFE ID of the callers outside.
const CLIENT_ID: &str = "spiffe://partner/callers";
/// What the rules of the demo lack: a way from an app to a host outside that takes many paths.
const EXTRA_RULES: &str = r#"  - id: x-to-stub
    tenant: t
    from: { workload: x }
    to: { external: api.stripe.com, port: 443, ca: stripe-ca, addresses: [10.64.99.80/32] }
    http: { methods: [GET], paths: ["/v1/orders/**"] }
"#;
/// What each rule begins with.
const RULE_PREFIX: &str = "  - id: ";

/// A run.
pub(super) struct ChaosContext<'a> {
    pub(super) node: &'a LabNode,
    pub(super) history: &'a FaultHistory,
    pub(super) seed: u64,
    /// Nothing is asked or done anew after that.
    pub(super) deadline: Instant,
    /// Certificate and key of the callers outside.
    identity: Mutex<String>,
    /// Paths of requests that the app of service-a got. They go with its guest.
    received: Mutex<BTreeSet<String>>,
}

impl<'a> ChaosContext<'a> {
    pub(super) fn new(node: &'a LabNode, history: &'a FaultHistory, seed: u64, duration: Duration) -> anyhow::Result<Self> {
        let identity = Mutex::new(node.partner_ca.leaf(Some(CLIENT_ID), None)?);
        Ok(Self { node, history, seed, deadline: Instant::now() + duration, identity, received: Mutex::default() })
    }

    /// What a caller outside shows now.
    pub(super) fn identity(&self) -> String {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Another CA for the callers outside. Nobody trusts the last one any more.
    pub(super) fn rotate_client_ca(&self) -> anyhow::Result<()> {
        let ca = Ca::new("lab partner CA", Some("spiffe://partner"))?;
        fs::write(self.node.run_dir.join("node/partner-ca.pem"), ca.certificate())?;
        self.node.publish_rules(&rules(None))?;
        *self.identity.lock().unwrap_or_else(PoisonError::into_inner) = ca.leaf(Some(CLIENT_ID), None)?;
        Ok(())
    }

    /// Notes what the app of service-a got so far.
    pub(super) fn collect_app_requests(&self) -> anyhow::Result<()> {
        let paths = request_paths(&self.node.guest(A).requests()?);
        self.received().extend(paths);
        Ok(())
    }

    /// What it got as far as anybody looked.
    pub(super) fn received(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The rules, all of them or all but one.
pub(super) fn rules(without: Option<&str>) -> String {
    let all = format!("{RULES}{EXTRA_RULES}");
    let is_retained = |rule: &&str| without.is_none_or(|id| rule.lines().next() != Some(id));
    all.split(RULE_PREFIX).filter(is_retained).collect::<Vec<_>>().join(RULE_PREFIX)
}

/// The paths of recorded requests.
pub(super) fn request_paths(records: &[Value]) -> BTreeSet<String> {
    records.iter().filter_map(|record| record["target"].as_str().map(str::to_owned)).collect()
}
