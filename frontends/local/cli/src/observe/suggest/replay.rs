//! Compiles the rules of a Policy and decides recorded calls against them.
//!
//! Services expand as they will in the controller. The calls supply the workloads, some of which may have no pod now.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::Ipv4Addr;

use anyhow::{anyhow, bail};
use nova_audit::Direction;
use nova_engine::data::NodeData;
use nova_engine::input::Input;
use nova_engine::reference;
use nova_model::yaml::{Node, Position};
use nova_model::{DEV_TRUST_DOMAIN, Table};
use nova_policy::compile::Compiled;
use nova_policy::rules;
use nova_policy::spec::{DestinationSpec, PortRef, RuleSpec, RulesSpec};
use serde_json::json;

use super::calls::Call;
use super::services::Services;
use crate::observe::event::Event;
use crate::observe::manifest::Ends;
use crate::observe::proposal;

/// The first of the nominal addresses of workloads, on which no rule depends.
const FIRST_ADDRESS: u32 = u32::from_be_bytes([10, 0, 0, 1]);

/// The cluster's Services, and the workloads that they and some calls have shown.
pub(super) struct Topology<'a> {
    namespace: &'a str,
    services: &'a Services,
    table: Table,
}

/// Compiled rules.
pub(super) struct Replay<'a> {
    data: NodeData,
    services: &'a Services,
}

impl<'a> Topology<'a> {
    pub(super) fn new(namespace: &'a str, services: &'a Services, calls: &[Call]) -> Self {
        let mut workloads = BTreeMap::<_, BTreeSet<u16>>::new();
        for call in calls {
            for input in current_inputs(services, call).iter().chain([&call.input]) {
                let ends = Ends::of(&call.event, input);
                for peer in ends.caller.into_iter().chain(ends.callee) {
                    workloads.entry((peer.namespace.to_owned(), peer.name.to_owned())).or_default().extend(peer.port);
                }
            }
        }

        Self { namespace, services, table: table(workloads) }
    }

    /// Checks a rule with the validator of the cluster's webhook, and against its Service.
    pub(super) fn validate(&self, rule: &RuleSpec) -> anyhow::Result<()> {
        let expanded = self.services.expand(rule.clone(), self.namespace)?;
        let result = rules::validate("", &self.translate(expanded));
        match result.err().and_then(|report| report.problems.into_iter().next()) {
            Some(problem) => bail!(problem.message),
            None => Ok(()),
        }
    }

    /// Compiles `rules`. Those that need other objects of the cluster, such as Credentials, allow nothing.
    pub(super) fn compile<'r>(&self, rules: impl Iterator<Item = &'r RuleSpec>) -> anyhow::Result<Replay<'a>> {
        let mut expanded = Vec::new();
        for rule in rules.filter(|rule| self.validate(rule).is_ok()) {
            expanded.extend(self.services.expand(rule.clone(), self.namespace)?);
        }

        let rules = rules::validate("", &self.translate(expanded));
        let rules = rules.map_err(|report| anyhow!("failed to compile the Policy: {report}"))?;
        Ok(Replay { data: Compiled::new(&rules, &self.table).node_data("node"), services: self.services })
    }

    /// Rewrites the expanded rules of a Policy as a rules file.
    fn translate(&self, mut rules: Vec<RuleSpec>) -> RulesSpec {
        for (index, RuleSpec { id, tenant, from, to, .. }) in rules.iter_mut().enumerate() {
            *id = Some(format!("rule-{index}"));
            *tenant = Some(self.namespace.to_owned());
            from.tenant = from.namespace.take().or(from.tenant.take());
            to.tenant = to.namespace.take().or(to.tenant.take());

            if let (Some(_), Some(PortRef::Number(number))) = (&to.workload, &to.port) {
                to.port = Some(PortRef::Name(port_name(number)));
            }
        }

        RulesSpec { rules, ..RulesSpec::default() }
    }
}

impl Replay<'_> {
    /// Returns whether the call would be allowed wherever it leads now.
    pub(super) fn allows(&self, call: &Call) -> bool {
        // No rule lifts a ceiling or the checks that follow the policy.
        if call.event.is_denial() && !proposal::lacks_grant(&call.event) {
            return false;
        }

        let inputs = current_inputs(self.services, call);
        !inputs.is_empty() && inputs.iter().all(|input| self.allows_input(&call.event, input))
    }

    fn allows_input(&self, event: &Event, input: &Input) -> bool {
        let mut fields = json!(input.clone().with_workload(input.workload()).with_trust_domain(DEV_TRUST_DOMAIN));
        if input.direction() == Direction::Ingress {
            fields["port"] = json!(port_name(event.network().dest_port.unwrap_or_default()));
        }
        serde_json::from_value(fields).is_ok_and(|input| reference::decide(&self.data, &input).allow)
    }
}

/// Returns the inputs with which a call would be decided now. The pods behind its Service may have moved into nova.
fn current_inputs(services: &Services, call: &Call) -> Vec<Input> {
    let ends = Ends::of(&call.event, &call.input);
    if ends.service.is_none() || ends.callee.is_some() {
        return vec![call.input.clone()];
    }

    let mut inputs = Vec::new();
    for DestinationSpec { workload, namespace, external, port, .. } in services.targets(call) {
        let namespace = namespace.as_deref().unwrap_or(call.event.tenant());
        let host = workload.map(|workload| format!("{workload}.{namespace}.nova")).or(external);

        let mut fields = json!(call.input);
        fields["dest_host"] = json!(host);
        fields["dest_port"] = json!(port);
        inputs.extend(serde_json::from_value::<Input>(fields));
    }
    inputs
}

/// Builds a table from the ports of each namespace and workload. Invalid rows are left out.
fn table(workloads: BTreeMap<(String, String), BTreeSet<u16>>) -> Table {
    // This protocol supports every rule, and requests are recorded only on ports that support theirs.
    let port =
        |port| json!({"name": port_name(port), "port": port, "target_port": port, "mode": "mtls", "protocol": "grpc"});

    let mut endpoints = Vec::new();
    for (((tenant, name), ports), address) in workloads.into_iter().zip(FIRST_ADDRESS..) {
        endpoints.push(json!({
            "tenant": tenant,
            "workload_id": name,
            "pod_uid": format!("pod-{address}"),
            "workload_ip": Ipv4Addr::from(address),
            "ports": ports.into_iter().map(port).collect::<Vec<_>>(),
        }));
    }

    let document = Node::from_value(json!({"endpoints": endpoints}), Position::default());
    nova_model::read_valid_rows(&document, DEV_TRUST_DOMAIN)
}

fn port_name(number: impl Display) -> String {
    format!("port-{number}")
}
