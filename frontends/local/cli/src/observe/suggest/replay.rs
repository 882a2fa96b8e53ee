//! Compiles the rules of a Policy and decides recorded calls against them.
//!
//! The controller knows the pods behind each Service. Here the calls themselves supply the workloads and routes.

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
use crate::observe::manifest::{Ends, Peer};
use crate::observe::proposal;

/// The first of the nominal addresses of workloads, on which no rule depends.
const FIRST_ADDRESS: u32 = u32::from_be_bytes([10, 0, 0, 1]);

/// The part of a cluster that some calls have shown.
pub(super) struct Topology<'a> {
    namespace: &'a str,
    table: Table,
    /// The hosts and ports that each Service led to.
    routes: BTreeMap<Peer<'a>, Vec<DestinationSpec>>,
}

/// Compiled rules.
pub(super) struct Replay(NodeData);

impl<'a> Topology<'a> {
    pub(super) fn new(namespace: &'a str, calls: &'a [Call]) -> Self {
        let mut workloads = BTreeMap::<_, BTreeSet<u16>>::new();
        let mut routes = BTreeMap::<_, Vec<_>>::new();
        for Call { event, input, .. } in calls {
            let ends = Ends::of(event, input);
            for peer in ends.caller.into_iter().chain(ends.callee) {
                workloads.entry((peer.namespace, peer.name)).or_default().extend(peer.port);
            }

            let Some(service) = ends.service else { continue };
            let target = ends.callee.map_or_else(|| external(input), |callee| callee.destination(namespace));
            let targets = routes.entry(service).or_default();
            if !targets.contains(&target) {
                targets.push(target);
            }
        }

        Self { namespace, table: table(workloads), routes }
    }

    /// Checks a rule with the validator of the cluster's webhook.
    pub(super) fn validate(&self, rule: &RuleSpec) -> anyhow::Result<()> {
        let result = rules::validate("", &self.translate([rule]));
        match result.err().and_then(|report| report.problems.into_iter().next()) {
            Some(problem) => bail!(problem.message),
            None => Ok(()),
        }
    }

    /// Compiles `rules`. Those that need other objects of the cluster, such as Credentials, allow nothing.
    pub(super) fn compile<'r>(&self, rules: impl Iterator<Item = &'r RuleSpec>) -> anyhow::Result<Replay> {
        let spec = self.translate(rules.filter(|rule| self.validate(rule).is_ok()));
        let rules = rules::validate("", &spec).map_err(|report| anyhow!("failed to compile the Policy: {report}"))?;
        Ok(Replay(Compiled::new(&rules, &self.table).node_data("node")))
    }

    /// Rewrites the rules of a Policy as a rules file.
    fn translate<'r>(&self, written: impl IntoIterator<Item = &'r RuleSpec>) -> RulesSpec {
        let mut rules = Vec::new();
        for rule in written {
            for mut to in self.targets(&rule.to) {
                to.tenant = to.namespace.take().or(to.tenant);
                if let (Some(_), Some(PortRef::Number(number))) = (&to.workload, &to.port) {
                    to.port = Some(PortRef::Name(port_name(number)));
                }

                let mut rule = RuleSpec { to, ..rule.clone() };
                rule.id = Some(format!("rule-{}", rules.len()));
                rule.tenant = Some(self.namespace.to_owned());
                rule.from.tenant = rule.from.namespace.take().or(rule.from.tenant);
                rules.push(rule);
            }
        }

        RulesSpec { rules, ..RulesSpec::default() }
    }

    fn targets(&self, to: &DestinationSpec) -> Vec<DestinationSpec> {
        if to.service.is_none() {
            return vec![to.clone()];
        }

        let with_protocol = |other| DestinationSpec { protocol: to.protocol, ..other };
        let routes =
            self.routes.iter().filter(|(service, _)| with_protocol(service.destination(self.namespace)) == *to);
        routes.flat_map(|(_, targets)| targets).cloned().map(with_protocol).collect()
    }
}

impl Replay {
    pub(super) fn allows(&self, Call { event, input, .. }: &Call) -> bool {
        // No rule lifts a ceiling or the checks that follow the policy.
        if event.is_denial() && !proposal::lacks_grant(event) {
            return false;
        }

        let mut fields = json!(input.clone().with_workload(input.workload()).with_trust_domain(DEV_TRUST_DOMAIN));
        if input.direction() == Direction::Ingress {
            fields["port"] = json!(port_name(event.network().dest_port.unwrap_or_default()));
        }
        serde_json::from_value(fields).is_ok_and(|input| reference::decide(&self.0, &input).allow)
    }
}

/// Builds a table from the ports of each namespace and workload. Invalid rows are left out.
fn table(workloads: BTreeMap<(&str, &str), BTreeSet<u16>>) -> Table {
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

fn external(input: &Input) -> DestinationSpec {
    let external = input.dest_host().map(str::to_owned);
    DestinationSpec { external, port: input.dest_port().map(PortRef::Number), ..DestinationSpec::default() }
}

fn port_name(number: impl Display) -> String {
    format!("port-{number}")
}
