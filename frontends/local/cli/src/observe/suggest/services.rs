//! The Services that a suggested Policy can name, as the controller will expand them.

use std::collections::{BTreeMap, BTreeSet};

use nova_model::service_account::workload_id;
use nova_policy::service::{self, Backend, ExpansionError, Pod, ServiceDirectory, ServiceInfo, ServicePort};
use nova_policy::spec::{DestinationSpec, RuleSpec, SourceSpec, Transport};
use serde::Deserialize;
use serde_json::Value;

use super::calls::Call;
use crate::kubectl::text;
use crate::observe::manifest::Ends;

/// The Services of some namespaces.
#[derive(Default)]
pub(super) struct Services {
    /// By namespace and name.
    by_name: BTreeMap<(String, String), ServiceInfo>,
    /// The namespaces whose objects have been read.
    listed: BTreeSet<String>,
}

impl Services {
    /// Adds the `v1.Service` objects of a namespace that has these `v1.Pod` objects.
    pub(super) fn add_namespace(&mut self, namespace: &str, services: &[Value], pods: &[Value]) -> anyhow::Result<()> {
        let running: Vec<_> = pods.iter().filter(|pod| !is_finished(pod)).collect();
        let labels: Vec<_> = running.iter().map(|pod| labels_of(pod)).collect();
        let pods: Vec<_> = running.iter().zip(&labels).map(|(pod, labels)| convert_pod(pod, labels)).collect();

        for service in services {
            let spec = Deserialize::deserialize(&service["spec"])?;
            let name = text(service, "/metadata/name");
            self.by_name.insert((namespace.to_owned(), name.to_owned()), ServiceInfo::new(spec, &pods));
        }

        self.listed.insert(namespace.to_owned());
        Ok(())
    }

    /// Describes the Services of unreadable namespaces by what the calls reached. Returns those namespaces.
    pub(super) fn add_unlisted(&mut self, calls: &[Call]) -> BTreeSet<String> {
        let mut unlisted = BTreeSet::new();
        for Call { event, input, .. } in calls {
            let Ends { service: Some(service), callee, .. } = Ends::of(event, input) else { continue };
            let Some(port) = service.port.filter(|_| !self.listed.contains(service.namespace)) else { continue };
            unlisted.insert(service.namespace.to_owned());

            let info = self.by_name.entry((service.namespace.to_owned(), service.name.to_owned())).or_default();
            let protocol = input.is_udp().then(|| "UDP".to_owned());
            if !info.ports.iter().any(|own| own.port == i32::from(port) && own.protocol == protocol) {
                info.ports.push(ServicePort { port: port.into(), protocol, ..ServicePort::default() });
            }

            let target = callee.and_then(|callee| callee.port).unwrap_or(port);
            let backend = Backend {
                workload: callee.map_or(service.name, |callee| callee.name).to_owned(),
                ports: [(port.to_string(), target.into())].into(),
                ordinary: callee.is_none(),
            };
            if !info.backends.contains(&backend) {
                info.backends.push(backend);
            }
        }

        unlisted
    }

    /// Returns the rules that take effect in place of a rule of a Policy in `namespace`.
    pub(super) fn expand(&self, rule: RuleSpec, namespace: &str) -> Result<Vec<RuleSpec>, ExpansionError> {
        Ok(service::expand(rule, namespace, self)?.rules)
    }

    /// Returns the workloads and hosts to which the Service of a call now leads. Empty if it named none.
    pub(super) fn targets(&self, Call { event, input, .. }: &Call) -> Vec<DestinationSpec> {
        let Some(service) = Ends::of(event, input).service else { return Vec::new() };
        let protocol = input.is_udp().then_some(Transport::Udp);

        let from = SourceSpec { workload: Some(event.workload().to_owned()), ..SourceSpec::default() };
        let to = DestinationSpec { protocol, ..service.destination(event.tenant()) };
        let rules = self.expand(RuleSpec { from, to, ..RuleSpec::default() }, event.tenant());
        rules.unwrap_or_default().into_iter().map(|rule| rule.to).collect()
    }
}

impl ServiceDirectory for Services {
    fn service(&self, namespace: &str, name: &str) -> Option<&ServiceInfo> {
        self.by_name.get(&(namespace.to_owned(), name.to_owned()))
    }

    /// The suggestion says that the other namespace must allow the call too.
    fn admits(&self, _: &str, _: &str) -> bool {
        true
    }
}

pub(super) fn is_nova(pod: &Value) -> bool {
    matches!(text(pod, "/spec/runtimeClassName"), "nova" | "nova-runc")
}

pub(super) fn is_finished(pod: &Value) -> bool {
    matches!(text(pod, "/status/phase"), "Succeeded" | "Failed")
}

fn labels_of(pod: &Value) -> BTreeMap<String, String> {
    BTreeMap::deserialize(&pod["metadata"]["labels"]).unwrap_or_default()
}

fn convert_pod<'a>(pod: &'a Value, labels: &'a BTreeMap<String, String>) -> Pod<'a> {
    let containers = ["initContainers", "containers"].into_iter().flat_map(|list| items(&pod["spec"][list]));
    let ports = containers.flat_map(|container| items(&container["ports"]));
    let tcp = ports.filter(|port| matches!(text(port, "/protocol"), "" | "TCP"));
    let named = tcp.filter_map(|port| Some((port["name"].as_str()?, u16::deserialize(&port["containerPort"]).ok()?)));

    Pod {
        labels,
        workload: workload_id(text(pod, "/spec/serviceAccountName")),
        is_ordinary: !is_nova(pod),
        named_ports: named.collect(),
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
