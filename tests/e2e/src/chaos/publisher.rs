//! Publishes the rules and the placements, which several fault injectors change.

use std::fs;
use std::sync::{Mutex, MutexGuard, PoisonError};

use nova_testkit::pki::Ca;

use crate::lab::files::{self, RULES, Workload};
use crate::lab::node::LabNode;

/// An addition to the lab's rules that lets an app reach an external host on arbitrarily many paths.
const EXTRA_RULES: &str = r#"  - id: x-to-stub
    tenant: t
    from: { workload: x }
    to: { external: api.stripe.com, port: 443, ca: stripe-ca, addresses: [10.64.99.80/32] }
    http: { methods: [GET], paths: ["/v1/orders/**"] }
"#;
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
        fs::write(&temporary, placements)?;
        fs::rename(temporary, path)?;

        self.publish(&mut state)
    }

    /// Returns the number of bundles published.
    pub(super) fn bundle_count(&self) -> usize {
        self.state().bundle_count
    }

    fn publish(&self, state: &mut State) -> anyhow::Result<()> {
        let mut all = format!("{RULES}{EXTRA_RULES}");
        all.extend(state.job.map(|job| JOB_RULES.replace("JOB", job.id)));

        let is_retained = |rule: &&str| state.revoked.is_none_or(|id| rule.lines().next() != Some(id));
        let rules: Vec<_> = all.split(RULE_PREFIX).filter(is_retained).collect();

        state.bundle_count += 1;
        self.node.publish_rules(&rules.join(RULE_PREFIX))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
