//! The control plane with a hostile namespace, a hostile node and a typo.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, IMAGE, NAMESPACE, NODES, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::{Value, json};

use super::agent::Site;
use super::chart::refused;
use super::{query, wait_rollout};

const CALL: &str = "wget -q -O - http://server";
const RECORD: &str = "nova.io/audit-record";
const DEDICATED_PODS: usize = 30;

pub(super) fn isolate_control_plane(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl("create namespace hostile")?;
    let result = Site::run(cluster, "victim", "shared", |site| {
        site.pod("client-0", NODES[1], "shared", "sleep 1000")?;
        wait_until("the call is allowed", || cluster.exec("victim", "client-0", CALL))?;

        rejects_typo(cluster)?;
        hides_services(cluster)?;
        revokes_during_flood(cluster)?;
        rejects_forged_denial(cluster)?;
        deletes_without_controller(cluster)
    });

    cluster.kubectl("delete namespace/hostile node/fake --ignore-not-found")?;
    result
}

fn rejects_typo(cluster: &Cluster) -> anyhow::Result<()> {
    let typo = policy("victim", &[json!({"external": "a.test", "port": 443, "adresses": []})]);
    refused(cluster.kubectl_input("apply --dry-run=server -f -", &typo), "denied the request")?;
    refused(cluster.kubectl_input("apply -f -", &typo), "denied the request")
}

fn hides_services(cluster: &Cluster) -> anyhow::Result<()> {
    let probes = [("server", 80), ("server", 1), ("missing", 1)];
    let probes = probes.map(|(name, port)| json!({"service": name, "namespace": "victim", "port": port}));
    cluster.apply(policy("hostile", &probes))?;
    cluster.kubectl("wait policy/server -n hostile --for=condition=Ready --timeout=2m")?;

    let status = cluster.get("policy server -n hostile")?["status"].take();
    let warnings = status["warnings"].as_array().context("no warnings")?;
    let causes: Vec<_> = warnings.iter().filter_map(|text| Some(text.as_str()?.split_once(':')?.1)).collect();
    ensure!(causes.len() == 3 && causes.iter().all(|cause| *cause == causes[0]), "{status}");
    ensure!(status["rulesInForce"] == 0, "{status}");
    Ok(())
}

/// The dedicated pods are bound to a Node without a kubelet, so that they cost only the controller.
fn revokes_during_flood(cluster: &Cluster) -> anyhow::Result<()> {
    let mut objects = vec![json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "fake"}})];
    objects.extend((0..DEDICATED_PODS).flat_map(dedicated_pod));
    cluster.apply(json!({"apiVersion": "v1", "kind": "List", "items": objects}))?;
    let before = wait_for_dedicated_bundles(cluster, 0)?;

    let flood = policy("hostile", &[json!({"external": "a.test", "port": 443})]);
    cluster.apply(format!("{flood}\n---\n{}", policy("victim", &[])))?;
    wait_until("the call is denied", || refused(cluster.exec("victim", "client-0", CALL), "wget:"))?;
    wait_for_dedicated_bundles(cluster, before)?;

    // A node's shared bundle is signed after its dedicated ones, and a serial is the time of signing.
    let serial = |node: &str| {
        let config = cluster.get(&format!("nodeconfig {node}"))?;
        config["spec"]["signing"]["serial"].as_u64().context("no serial")
    };
    ensure!(serial(NODES[1])? < serial("fake")?, "the revocation waited for the other namespace's bundles");

    cluster.kubectl("delete --raw /api/v1/namespaces/hostile/pods")?;
    cluster.kubectl("delete node fake").map(drop)
}

/// Waits until all dedicated bundles have a serial above `previous`, and returns the highest.
fn wait_for_dedicated_bundles(cluster: &Cluster, previous: u64) -> anyhow::Result<u64> {
    wait_until("the dedicated bundles are signed", || {
        let serials = query(cluster, "nodeconfig fake", ".spec.dedicatedSigning.*.serial")?;
        let serials = serials.iter().map(|serial| serial.parse()).collect::<Result<Vec<u64>, _>>()?;
        ensure!(serials.iter().filter(|serial| **serial > previous).count() == DEDICATED_PODS, "{serials:?}");
        serials.into_iter().max().context("no bundles")
    })
}

/// `node-1` repeats a denial of the client, which runs on `node-2`.
fn rejects_forged_denial(cluster: &Cluster) -> anyhow::Result<()> {
    let mut event = wait_until("the denial is reported", || {
        refused(cluster.exec("victim", "client-0", CALL), "wget:")?;
        let list = cluster.get("events.events.k8s.io -n victim --field-selector=regarding.name=client-0")?;
        let mut events = list["items"].as_array().into_iter().flatten();
        events.find(|event| event["note"].to_string().contains("no_grant")).cloned().context("no Event")
    })?;
    let annotations = event["metadata"]["annotations"].take();
    event["metadata"] = json!({"name": "forged", "namespace": "victim", "annotations": annotations});
    event["reportingInstance"] = json!(NODES[0]);

    let agents =
        format!("pods -n {NAMESPACE} -l app.kubernetes.io/name=nova-node --field-selector=spec.nodeName=node-1");
    let agent = query(cluster, &agents, ".items[0].metadata.name")?.concat();
    let request = format!("create token nova-node -n {NAMESPACE} --bound-object-kind=Pod --bound-object-name={agent}");
    let create = format!("--token={} create -f -", cluster.kubectl(&request)?);
    refused(cluster.kubectl_input(&create, &event.to_string()), "pods of its own node")?;

    let metadata = &event["metadata"];
    let core = json!({"apiVersion": "v1", "kind": "Event", "metadata": metadata, "involvedObject": event["regarding"]});
    refused(cluster.kubectl_input("--token=node-1 create -f -", &core.to_string()), "only nova's agents")?;

    let nova = Artifacts::from_env()?.binary("nova");
    let allow = |id| cluster.on("control", &format!("'{}' allow --namespace=victim --audit-logs {id}", nova.display()));
    let line = annotations[RECORD].as_str().context("no record")?;
    let record: Value = serde_json::from_str(line)?;
    let id = record["decision_id"].as_str().context("no ID")?;
    allow(id)?;

    let dir = "/var/lib/nova/dedicated/forged";
    let forged = line.replace(id, "f0f0-1");
    cluster.on(NODES[0], &format!("mkdir -p {dir}/own; echo '{forged}' >{dir}/own/audit.jsonl"))?;
    let result = allow("f0f0-1");
    cluster.on(NODES[0], &format!("rm -r {dir}"))?;
    refused(result, "has not run its workload")
}

fn deletes_without_controller(cluster: &Cluster) -> anyhow::Result<()> {
    let scale = |count| cluster.kubectl(&format!("scale deployment nova-controller -n {NAMESPACE} --replicas={count}"));
    scale(0)?;

    let result = wait_until("the webhook is down", || {
        let pods = format!("pods -n {NAMESPACE} -l app.kubernetes.io/name=nova-controller");
        ensure!(query(cluster, &pods, ".items[*].metadata.name")?.is_empty());
        refused(cluster.kubectl_input("apply -f -", &policy("hostile", &[])), "failed calling webhook")
    });
    let deleted = cluster.kubectl("delete policy/server namespace/hostile -n victim --timeout=2m");

    scale(2)?;
    wait_rollout(cluster, NAMESPACE, "deployment/nova-controller")?;
    let probe = policy("victim", &[]);
    wait_until("the webhook is back", || cluster.kubectl_input("apply --dry-run=server -f -", &probe))?;
    result.and(deleted).map(drop)
}

/// Returns the Policy `server` of a namespace, with a rule for each destination.
fn policy(namespace: &str, destinations: &[Value]) -> String {
    let rules: Vec<_> = destinations.iter().map(|to| json!({"from": {"labels": {"app": "flood"}}, "to": to})).collect();
    let metadata = json!({"name": "server", "namespace": namespace});
    let spec = json!({"rules": rules});
    json!({"apiVersion": "nova.io/v1alpha1", "kind": "Policy", "metadata": metadata, "spec": spec}).to_string()
}

/// Returns a ServiceAccount and its pod.
fn dedicated_pod(index: usize) -> [Value; 2] {
    let name = format!("flood-{index}");
    let annotations = json!({"nova.io/isolation": "dedicated"});
    let metadata =
        json!({"name": name, "namespace": "hostile", "labels": {"app": "flood"}, "annotations": annotations});
    let spec = json!({
        "runtimeClassName": "nova-runc", "serviceAccountName": name, "nodeName": "fake",
        "terminationGracePeriodSeconds": 0, "containers": [{"name": "app", "image": IMAGE}],
    });
    [
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}),
    ]
}
