//! Recognizes the calls that were made only because a namespace was moving into nova.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use nova_engine::input::{Input, LOCAL_CA};
use nova_model::DEV_TRUST_DOMAIN;
use nova_policy::spec::DestinationSpec;
use serde_json::{Value, json};

use super::calls::{Call, LIFTS_LIMITS};
use super::report::Report;
use super::services::{Services, is_finished, is_nova};
use crate::kubectl::text;
use crate::observe::manifest::{Ends, stable_labels};

/// The current objects of a namespace.
pub(super) struct Namespace {
    pub(super) name: String,
    pub(super) pods: Vec<Value>,
    pub(super) services: Vec<Value>,
}

impl Namespace {
    /// Returns the calls that need a rule, in the form in which they will recur. The others are added to `report`.
    pub(super) fn lasting_calls(&self, calls: Vec<Call>, services: &Services, report: &mut Report) -> Vec<Call> {
        if self.pods.iter().any(|pod| is_ordinary(pod) && is_terminating(pod)) {
            let note = "ordinary pods are still terminating, and get no rules; keep audit mode until they are gone";
            report.notes.insert(note.to_owned());
        }

        let pod_addresses = self.pod_addresses(&calls);
        let mut current = Vec::new();
        for mut call in calls {
            if has_misleading_service(&call, services) {
                call.event.forget_service();
            }

            match self.update_caller(&mut call, &pod_addresses) {
                Err(error) if !call.had_rule() => report.add_uncovered(&call.event, format!("{error:#}")),
                _ => current.push(call),
            }
        }

        let inspected: BTreeSet<_> = current.iter().filter(|call| call.is_request()).map(pair).collect();
        let is_superseded = |call: &mut Call| {
            !call.is_request() && is_inspected(call, &inspected, services) && !self.stays_opaque(call)
        };
        for call in current.extract_if(.., is_superseded) {
            let has_moved = self.servers(&call).is_some();
            if call.is_tunnel() && !call.had_rule() && !has_moved {
                report.add_uncovered(&call.event, LIFTS_LIMITS.to_owned());
            } else {
                report.superseded += 1;
            }
        }

        report.already_allowed = current.extract_if(.., |call| call.had_rule()).count();
        current
    }

    /// Explains a rule for a whole port that is due to the rollout.
    pub(super) fn tunnel_note(&self, call: &Call) -> Option<&'static str> {
        let servers = self.servers(call)?;
        if call.is_request() || !servers.iter().any(|pod| is_nova(pod)) {
            return None;
        }

        if servers.iter().any(|pod| is_ordinary(pod)) {
            Some("allows the whole port, because the Service still has ordinary pods")
        } else {
            Some("allows the whole port, because no HTTP request was seen after the Service moved into nova")
        }
    }

    /// Attributes a call from an ordinary pod of this namespace to the workload that has replaced the pod.
    fn update_caller(&self, call: &mut Call, pod_addresses: &BTreeSet<String>) -> anyhow::Result<()> {
        let address = call.input.src_ip().unwrap_or_default();
        let Some(client) = call.input.peer_pod() else {
            let is_unidentified_pod = call.input.peer_ca().is_none() && pod_addresses.contains(address);
            ensure!(
                !is_unidentified_pod,
                "the client was a pod that was not identified, and its address will be reused"
            );
            return Ok(());
        };
        if client.namespace != self.name {
            return Ok(());
        }

        let labels = stable_labels(client);
        let is_same_app = |pod: &&Value| {
            if labels.is_empty() {
                is_ordinary(pod) && text(pod, "/status/podIP") == address
            } else {
                has_labels(pod, &labels)
            }
        };
        let replicas: Vec<_> = self.pods.iter().filter(is_same_app).collect();
        if replicas.iter().any(|pod| is_ordinary(pod) && !is_terminating(pod)) {
            return Ok(());
        }

        let successors = replicas.into_iter().filter(|pod| is_nova(pod));
        let mut accounts: BTreeSet<_> = successors.map(|pod| text(pod, "/spec/serviceAccountName")).collect();
        let account = accounts.pop_first().context("the ordinary pod is gone, and no nova pod has its labels")?;
        ensure!(accounts.is_empty(), "the ordinary pod is gone, and several ServiceAccounts have its labels");

        call.input = self.with_caller(&call.input, account)?;
        Ok(())
    }

    fn with_caller(&self, input: &Input, account: &str) -> serde_json::Result<Input> {
        let mut fields = json!(input);
        fields["peer_pod"].take();
        fields["peer"] = json!(format!("spiffe://{DEV_TRUST_DOMAIN}/t/{}/w/{account}", self.name));
        fields["peer_ca"] = json!(LOCAL_CA);
        serde_json::from_value(fields)
    }

    /// Returns whether rules for only the requests to its destination would break a connection.
    fn stays_opaque(&self, call: &Call) -> bool {
        if !call.is_tunnel() {
            return false;
        }

        match self.servers(call) {
            // A client can leave a connection open long after its server has gone.
            Some(servers) => servers.iter().any(|pod| is_ordinary(pod) && (call.is_open() || !is_terminating(pod))),
            None => call.is_open() || call.is_to_workload(),
        }
    }

    /// Returns the current pods of the Service, if the call went to one of its ordinary pods in this namespace.
    fn servers(&self, call: &Call) -> Option<Vec<&Value>> {
        let name = call.input.dest_host()?.strip_suffix(&format!(".{}.svc", self.name))?;
        let service = self.services.iter().find(|service| text(service, "/metadata/name") == name)?;
        let selector = serde_json::from_value(service["spec"]["selector"].clone()).ok()?;
        Some(self.pods.iter().filter(|pod| has_labels(pod, &selector)).collect())
    }

    fn pod_addresses(&self, calls: &[Call]) -> BTreeSet<String> {
        let own = self.pods.iter().filter(|pod| pod["spec"]["hostNetwork"] != true);
        let own = own.filter_map(|pod| pod["status"]["podIP"].as_str());
        let clients = calls.iter().filter(|call| call.input.peer_pod().is_some());
        clients.filter_map(|call| call.input.src_ip()).chain(own).map(str::to_owned).collect()
    }
}

/// Returns whether a call reached a nova pod through a Service, but a rule for that Service would not allow it. The
/// Service may have no selector or no pods, or may have changed.
fn has_misleading_service(call: &Call, services: &Services) -> bool {
    let Ends { service: Some(_), callee: Some(callee), .. } = Ends::of(&call.event, &call.input) else { return false };
    !services.targets(call).contains(&callee.destination(call.event.tenant()))
}

/// Returns whether the destination of a call is among the `inspected` pairs, as itself or as all of its workloads.
fn is_inspected(call: &Call, inspected: &BTreeSet<String>, services: &Services) -> bool {
    if inspected.contains(&pair(call)) {
        return true;
    }

    let targets = services.targets(call);
    !targets.is_empty() && targets.into_iter().all(|to| inspected.contains(&pair_with(call, Some(to))))
}

/// Identifies the caller and the destination of a call, as a rule names them.
fn pair(call: &Call) -> String {
    pair_with(call, Ends::of(&call.event, &call.input).destination(&call.input))
}

fn pair_with(Call { event, input, .. }: &Call, to: Option<DestinationSpec>) -> String {
    let ends = Ends::of(event, input);
    let to = match to {
        Some(to) => json!(to),
        None => json!([input.dest_host(), input.dest_port()]),
    };
    json!([ends.source(input).ok(), to, input.is_udp()]).to_string()
}

fn has_labels(pod: &Value, labels: &BTreeMap<String, String>) -> bool {
    labels.iter().all(|(key, value)| pod["metadata"]["labels"][key] == *value)
}

/// Returns whether a pod is outside nova and has not finished.
fn is_ordinary(pod: &Value) -> bool {
    !is_nova(pod) && !is_finished(pod)
}

fn is_terminating(pod: &Value) -> bool {
    pod["metadata"]["deletionTimestamp"].is_string()
}
