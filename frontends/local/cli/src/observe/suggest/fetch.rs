//! Reads a namespace's objects and calls from the cluster.

use std::collections::BTreeMap;

use anyhow::Context;
use nova_audit::{LogRecord, Record};
use nova_policy::spec::RuleSpec;
use serde_json::Value;

use super::calls::{CallLog, POLICY_NAME};
use super::record_log::RecordLog;
use super::rollout::Namespace;
use super::services::Services;
use crate::kubectl::{Kubectl, text};
use crate::observe::cluster::{self, NodeRecord, has_run_workload};
use crate::observe::event::Event;

/// Maximum other namespaces whose Services are read. A pod chooses how many it calls.
const MAX_OTHER_NAMESPACES: usize = 50;

/// The lifetime of a namespace.
pub(super) struct Scope<'a> {
    namespace: &'a str,
    /// Its first second, as `YYYY-MM-DDTHH:MM:SS` in UTC, or empty.
    start: String,
}

pub(super) fn namespace(kubectl: &Kubectl) -> anyhow::Result<Namespace> {
    named_namespace(kubectl, kubectl.current_namespace()?)
}

fn named_namespace(kubectl: &Kubectl, name: String) -> anyhow::Result<Namespace> {
    let pods = kubectl.list(&["pods", "--namespace", &name])?;
    let services = kubectl.list(&["services", "--namespace", &name])?;
    Ok(Namespace { name, pods, services })
}

/// Returns the rules of the Policy that applying the suggestion replaces.
pub(super) fn earlier_rules(kubectl: &Kubectl, namespace: &str) -> anyhow::Result<Vec<RuleSpec>> {
    let selector = format!("--field-selector=metadata.name={POLICY_NAME}");
    let policies = kubectl.list(&["policies.nova.io", "--namespace", namespace, &selector])?;

    let written = policies.iter().filter_map(|policy| policy["spec"]["rules"].as_array()).flatten();
    let rules: Result<_, _> = written.map(RuleSpec::from_value).collect();
    rules.with_context(|| format!("failed to read the Policy {POLICY_NAME}, whose rules must be kept"))
}

/// Reads the Services of the other namespaces that were called, where the user may list them.
pub(super) fn other_services(kubectl: &Kubectl, own: &str, log: &CallLog) -> anyhow::Result<Services> {
    let mut services = Services::default();
    for name in log.service_namespaces().into_iter().filter(|name| *name != own).take(MAX_OTHER_NAMESPACES) {
        // The report names the namespaces that are missing here.
        if let Ok(other) = named_namespace(kubectl, name.to_owned()) {
            services.add_namespace(name, &other.services, &other.pods)?;
        }
    }
    Ok(services)
}

/// Reads the nodes' records into `log`, and Events where those are unreadable or cannot be trusted.
pub(super) fn records(
    kubectl: &Kubectl,
    namespace: &str,
    nova_namespace: &str,
    log: &mut impl RecordLog,
) -> anyhow::Result<()> {
    let created = ["get", "namespace", "--output=jsonpath={.metadata.creationTimestamp}", "--", namespace];
    let scope = Scope::new(namespace, &kubectl.run(&created)?);

    let read = read_nodes(kubectl, &scope, nova_namespace, log).unwrap_or_else(|error| {
        log.mark_unreadable();
        log.add_gap(format!(
            "only Events were read, which are a sample of the calls. The audit logs need the rights to list \
             NodeConfigs and to exec into pods of {nova_namespace} ({error:#})"
        ));
        BTreeMap::new()
    });

    // Admission has checked that each Event came from the node of its pod.
    for NodeRecord { node, line } in cluster::event_records(kubectl, &["--namespace", namespace])? {
        let Some(event) = log.parse(&line) else { continue };
        if read.get(&node).is_some_and(|config| has_run_workload(config, &event)) {
            continue;
        }

        if !read.is_empty() && !read.contains_key(&node) {
            log.add_gap(format!("only Events were read for node {node}"));
        }
        log.add(event);
    }

    Ok(())
}

/// Returns the NodeConfig of each node whose logs were read to their end.
fn read_nodes<L: RecordLog>(
    kubectl: &Kubectl,
    scope: &Scope<'_>,
    nova_namespace: &str,
    log: &mut L,
) -> anyhow::Result<BTreeMap<String, Value>> {
    let agents = cluster::agents(kubectl, nova_namespace)?;
    let command = ["nova-kube-agent", "audit", L::AGENT_OPTION, "--namespace", scope.namespace];

    let mut read = BTreeMap::new();
    for config in kubectl.list(&["nodeconfigs.nova.io"])? {
        let node = text(&config, "/metadata/name").to_owned();
        let result = match agents.get(&node) {
            Some(agent) => kubectl.exec(nova_namespace, agent, &command, |line| add_line(log, scope, &config, line)),
            // No agent has ever run on this node.
            None if config["status"].is_null() => continue,
            None => Err(anyhow::anyhow!("its agent is not running")),
        };

        match result {
            Ok(()) => _ = read.insert(node, config),
            Err(error) => {
                if agents.contains_key(&node) {
                    log.mark_unreadable();
                }
                log.add_gap(format!("node {node} is unreadable, and its Events are only a sample: {error:#}"));
            }
        }
    }

    Ok(read)
}

/// Adds a line from the node with this NodeConfig. A node can put anything in its log, so it is trusted only for the
/// workloads whose keys it has held anyway.
pub(super) fn add_line(log: &mut impl RecordLog, scope: &Scope<'_>, config: &Value, line: &str) {
    let Some(event) = log.parse(line) else { return };
    let node = text(config, "/metadata/name");

    match event.record() {
        _ if scope.is_before_start(&event) => {}
        Record::Log(LogRecord::Rotated { time, .. }) => {
            log.add_gap(format!("node {node} has deleted records from before {time:.19}"))
        }
        Record::Log(LogRecord::Torn { .. }) => {
            log.add_gap(format!("a supervisor of node {node} crashed, which loses its latest records"))
        }
        Record::Log(LogRecord::Discarded { .. }) => {
            log.add_gap(format!("a supervisor of node {node} discarded records that its disk did not take"))
        }
        _ if event.tenant() != scope.namespace => {}
        _ if has_run_workload(config, &event) => log.add(event),
        _ => log.add_gap(format!(
            "node {node} has not run {:.63} recently, so only its Events count for that workload",
            event.workload()
        )),
    }
}

impl<'a> Scope<'a> {
    /// `created` is an RFC 3339 time in UTC, or empty.
    pub(super) fn new(namespace: &'a str, created: &str) -> Self {
        Self { namespace, start: format!("{created:.19}") }
    }

    /// The logs can have records of a deleted namespace with the same name.
    fn is_before_start(&self, event: &Event) -> bool {
        !event.time().is_empty() && event.time() < self.start.as_str()
    }
}
