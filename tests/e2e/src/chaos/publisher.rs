//! Publishes the rules and the placements, which several fault injectors change.

use std::fs;
use std::sync::{Mutex, MutexGuard, PoisonError};

use nova_programs::now_ms;
use nova_testkit::pki::Ca;

use crate::lab::files::{self, RULES, Workload};
use crate::lab::node::LabNode;

/// An addition to the lab's rules that lets two apps reach an external host on arbitrarily many paths.
const EXTRA_RULES: &str = r#"  - id: x-to-stub
    tenant: t
    from: { workload: x }
    to: { external: api.stripe.com, port: 443, ca: stripe-ca, addresses: [10.64.99.80/32] }
    http: { methods: [GET], paths: ["/v1/orders/**"] }
  - id: a-to-stub
    tenant: t
    from: { workload: service-a }
    to: { external: api.stripe.com, port: 443, ca: stripe-ca, addresses: [10.64.99.80/32] }
    http: { methods: [GET], paths: ["/v1/orders/**"] }
    credential: stripe
"#;
/// The requests that the lab's rule `partner-to-a` allows, and the same with uploads and gRPC calls.
const PARTNER_READS: &str = r#"[GET], paths: ["/v1/orders/**"]"#;
const PARTNER_WRITES: &str = r#"[GET, POST], paths: ["/v1/orders/**"]"#;
/// The rules of a short-lived workload, whose ID replaces `JOB`.
const JOB_RULES: &str = r#"  - id: JOB-to-a
    tenant: t
    from: { workload: JOB }
    to: { workload: service-a, port: https }
    http: { methods: [GET], paths: ["/v1/orders/**"] }
  - id: x-to-JOB
    tenant: t
    from: { workload: x }
    to: { workload: JOB, port: https }
    http: { methods: [GET], paths: ["/v1/orders/**"] }
  - id: partner-to-JOB
    tenant: t
    from: { external_ca: partner-ca, uri: "spiffe://partner/*" }
    to: { workload: JOB, port: https }
    http: { methods: [GET], paths: ["/v1/orders/**"] }
"#;
/// The prefix that starts each rule in the YAML.
const RULE_PREFIX: &str = "  - id: ";

/// The only writer of the bundle and its inputs. Each method publishes a new bundle.
pub(super) struct Publisher<'a> {
    node: &'a LabNode,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// ID of the rule that is left out.
    revoked: Option<&'static str>,
    /// The short-lived workload that is placed on the node.
    job: Option<Workload>,
    bundle_count: usize,
    /// The time at which the last bundle was started. `nova-policy` uses the time as the serial.
    published_ms: u64,
}

impl<'a> Publisher<'a> {
    pub(super) fn new(node: &'a LabNode) -> Self {
        Self { node, state: Mutex::default() }
    }

    /// Publishes the current rules.
    pub(super) fn republish(&self) -> anyhow::Result<()> {
        self.publish(&mut self.state())
    }

    /// Leaves out the rule with the ID `revoked`, and restores all others.
    pub(super) fn set_revoked(&self, revoked: Option<&'static str>) -> anyhow::Result<()> {
        let mut state = self.state();
        state.revoked = revoked;
        self.publish(&mut state)
    }

    /// Replaces the CA of the external clients.
    pub(super) fn set_partner_ca(&self, ca: &Ca) -> anyhow::Result<()> {
        let mut state = self.state();
        fs::write(self.node.run_dir.join("node/partner-ca.pem"), ca.pem())?;
        self.publish(&mut state)
    }

    /// Places `job` on the node, and removes the previous one.
    pub(super) fn set_job(&self, job: Option<Workload>) -> anyhow::Result<()> {
        let mut state = self.state();
        state.job = job;

        let mut placements = files::placements_yaml(self.node.kind, self.node.identities.trust_domain());
        placements.extend(job.map(|job| files::endpoint_yaml(self.node.kind, job)));

        // The node agent must not see a partial file.
        let path = self.node.run_dir.join("node/placements.yaml");
        let temporary = path.with_extension("new");
        fs::write(&temporary, with_short_drain(&placements))?;
        fs::rename(temporary, path)?;

        self.publish(&mut state)
    }

    /// Returns the number of bundles published.
    pub(super) fn bundle_count(&self) -> usize {
        self.state().bundle_count
    }

    /// Returns a serial that the last bundle has reached, and no earlier one.
    pub(super) fn serial(&self) -> u64 {
        self.state().published_ms
    }

    fn publish(&self, state: &mut State) -> anyhow::Result<()> {
        let mut all = RULES.replace(PARTNER_READS, PARTNER_WRITES) + EXTRA_RULES;
        all.extend(state.job.map(|job| JOB_RULES.replace("JOB", job.id)));

        let is_retained = |rule: &&str| state.revoked.is_none_or(|id| rule.lines().next() != Some(id));
        let rules: Vec<_> = all.split(RULE_PREFIX).filter(is_retained).collect();

        state.bundle_count += 1;
        state.published_ms = now_ms();
        self.node.publish_rules(&rules.join(RULE_PREFIX))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Shortens the drain timeout of the lab's endpoints. An app that never stops calling uses all of it, and meanwhile its
/// restart would explain any failure.
pub(super) fn with_short_drain(endpoints: &str) -> String {
    endpoints.replace("drain_timeout_ms: 30000", "drain_timeout_ms: 3000")
}
