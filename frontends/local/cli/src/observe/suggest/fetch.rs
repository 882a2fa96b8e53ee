//! Reads a namespace's objects and calls from the cluster.

use std::collections::BTreeMap;

use anyhow::Context;
use nova_audit::{LogRecord, Record};
use nova_policy::spec::RuleSpec;
use serde_json::Value;

use super::calls::{CallLog, POLICY_NAME};
use super::rollout::Namespace;
use crate::kubectl::{Kubectl, text};
use crate::observe::cluster::{self, NodeRecord, runs_workload};

pub(super) fn namespace(kubectl: &Kubectl) -> anyhow::Result<Namespace> {
    let name = kubectl.current_namespace()?;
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

/// Reads the nodes' audit logs, and Events where a log is unreadable or cannot be trusted.
pub(super) fn calls(kubectl: &Kubectl, namespace: &str, nova_namespace: &str) -> anyhow::Result<CallLog> {
    // The logs can have records of a deleted namespace with the same name.
    let created = ["get", "namespace", "--output=jsonpath={.metadata.creationTimestamp}", "--", namespace];
    let mut log = CallLog::since(&kubectl.run(&created)?);

    let read = read_nodes(kubectl, namespace, nova_namespace, &mut log).unwrap_or_else(|error| {
        log.add_gap(format!(
            "only Events were read, which are a sample of the calls. The audit logs need the rights to list \
             NodeConfigs and to exec into pods of {nova_namespace} ({error:#})"
        ));
        BTreeMap::new()
    });

    // Admission has checked that each Event came from the node of its pod.
    for NodeRecord { node, line } in cluster::event_records(kubectl, &["--namespace", namespace])? {
        let Some(event) = log.parse(&line) else { continue };
        if read.get(&node).is_some_and(|config| runs_workload(config, &event)) {
            continue;
        }

        if !read.is_empty() && !read.contains_key(&node) {
            log.add_gap(format!("only Events were read for node {node}"));
        }
        log.add(event);
    }

    Ok(log)
}

/// Returns the NodeConfig of each node whose logs were read to their end.
fn read_nodes(
    kubectl: &Kubectl,
    namespace: &str,
    nova_namespace: &str,
    log: &mut CallLog,
) -> anyhow::Result<BTreeMap<String, Value>> {
    let agents = cluster::agents(kubectl, nova_namespace)?;
    let command = ["nova-kube-agent", "audit", "--complete", "--namespace", namespace];

    let mut read = BTreeMap::new();
    for config in kubectl.list(&["nodeconfigs.nova.io"])? {
        let node = text(&config, "/metadata/name").to_owned();
        let result = match agents.get(&node) {
            Some(agent) => {
                kubectl.exec(nova_namespace, agent, &command, |line| add_line(log, namespace, &config, line))
            }
            // No agent has ever run on this node.
            None if config["status"].is_null() => continue,
            None => Err(anyhow::anyhow!("its agent is not running")),
        };

        match result {
            Ok(()) => _ = read.insert(node, config),
            Err(error) => {
                log.add_gap(format!("node {node} is unreadable, and its Events are only a sample: {error:#}"))
            }
        }
    }

    Ok(read)
}

/// Adds a line from the node with this NodeConfig. A node can put anything in its log, so it is trusted only for the
/// workloads whose keys it holds anyway.
pub(super) fn add_line(log: &mut CallLog, namespace: &str, config: &Value, line: &str) {
    let Some(event) = log.parse(line) else { return };
    let node = text(config, "/metadata/name");

    match event.record() {
        _ if log.is_before_start(&event) => {}
        Record::Log(LogRecord::Rotated { time, .. }) => {
            log.add_gap(format!("node {node} has deleted records from before {time:.19}"))
        }
        Record::Log(LogRecord::Torn { .. }) => {
            log.add_gap(format!("a supervisor of node {node} crashed, which loses its latest records"))
        }
        _ if event.tenant() != namespace => {}
        _ if runs_workload(config, &event) => log.add(event),
        _ => log.add_gap(format!(
            "node {node} does not run {:.63} now, so only its Events count for that workload",
            event.workload()
        )),
    }
}
