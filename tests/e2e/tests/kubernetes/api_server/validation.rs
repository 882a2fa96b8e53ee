//! The admission of nova's resources and of the agents' Events.

use anyhow::Context;
use nova_e2e::kubernetes::{Cluster, NAMESPACE, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::{Value, json};

use super::chart::refused;

const RECORD: &str = "nova.io/audit-record";

#[test]
#[ignore = "needs root and Kubernetes"]
fn admission_rejects_typos_and_forgeries() -> anyhow::Result<()> {
    let cluster = Cluster::api_server(&Artifacts::from_env()?)?;
    cluster.install_chart("--set runc.enabled=true")?;
    cluster.start_controller(0, &[])?;
    cluster.kubectl("create namespace shop")?;

    let cases = [
        rejects_typos,
        accepts_documented_manifests,
        rejects_forged_events,
        events_get_no_finalizers,
        deletes_without_webhook,
    ];
    cases.into_iter().try_for_each(|case| case(&cluster)).with_context(|| cluster.log("controller-0"))
}

fn rejects_typos(cluster: &Cluster) -> anyhow::Result<()> {
    let syscalls = json!([{"names": ["read"], "action": "SCMP_ACT_ALLOW", "args": []}]);
    let profile = json!({
        "serviceAccount": "web", "image": format!("sha256:{}", "1".repeat(64)),
        "seccomp": {"defaultAction": "SCMP_ACT_ERRNO", "architectures": ["SCMP_ARCH_X86_64"], "syscalls": syscalls},
        "nova": {"programs": [], "execute": ["/bin"]},
    });
    let credential = json!({
        "form": "bearer", "hosts": ["a.test"], "source": {"secret": {"name": "key"}},
        "workloads": {"namespace": "shop", "serviceAccounts": ["web"]},
    });

    for (valid, word, typo) in [
        (policy("app"), "addresses", "adresses"),
        (resource("SyscallProfile", "app", &profile), "args", "argz"),
        (resource("Credential", "app", &credential), "a.test", "a..test"),
    ] {
        let broken = valid.replace(word, typo);
        let rejects = |command: &str| refused(cluster.kubectl_input(command, &broken), "denied the request");
        wait_until(&format!("{typo} is rejected"), || rejects("apply --dry-run=server -f -"))?;
        cluster.apply(valid)?;
        rejects("apply -f -")?;
    }

    // An unknown field is a change of the spec, although the schema does not have it.
    refused(cluster.kubectl(r#"patch policy app -n shop --type=merge -p {"spec":{"http":{}}}"#), "spec.http")
}

fn accepts_documented_manifests(cluster: &Cluster) -> anyhow::Result<()> {
    for page in ["README.md", "docs/kubernetes/secure.md"] {
        let text = crate::source::document(page);
        let mut manifests = crate::examples::code_blocks(&text, "yaml");
        manifests.retain(|block| block.contains("apiVersion:"));

        cluster.kubectl_input("apply --dry-run=server --filename=-", &manifests.join("---\n")).context(page)?;
    }
    Ok(())
}

fn rejects_forged_events(cluster: &Cluster) -> anyhow::Result<()> {
    let agent = format!("--kubeconfig={}", cluster.kubeconfig(NAMESPACE, "nova-node", Some("node-1"))?);
    let create = |user: &str, event: &Value| cluster.kubectl_input(&format!("{user} create -f -"), &event.to_string());
    let own = add_pod(cluster, "own", "node-1")?;
    let other = add_pod(cluster, "other", "node-2")?;
    let finished = add_pod(cluster, "job", "node-1")?;

    cluster.kubectl(r#"patch pod job -n shop --subresource=status -p {"status":{"phase":"Succeeded"}}"#)?;
    wait_until("an Event of a finished pod is admitted", || create(&agent, &event(&finished, &finished)))?;
    create(&agent, &event(&own, &own))?;

    refused(create(&agent, &event(&other, &other)), "pods of its own node")?;
    for (key, value) in [("workload", &other["workload"]), ("pod_uid", &other["pod_uid"]), ("tenant", &json!("bank"))] {
        let mut record = own.clone();
        record[key] = value.clone();
        refused(create(&agent, &event(&own, &record)), "pods of its own node")?;
    }

    // Not even the administrator may write them, through either API. Other Events are unaffected.
    refused(create("", &event(&other, &other)), "only nova's agents")?;
    let metadata = json!({"name": "plain", "namespace": "shop"});
    let pod = json!({"kind": "Pod", "namespace": "shop", "name": "other"});
    create("", &json!({"apiVersion": "v1", "kind": "Event", "metadata": metadata, "involvedObject": pod}))?;
    refused(cluster.kubectl(&format!("annotate event plain -n shop {RECORD}={other}")), "only nova's agents")
}

/// `nova-events` would refuse the update that removes a finalizer.
fn events_get_no_finalizers(cluster: &Cluster) -> anyhow::Result<()> {
    let agent = cluster.kubeconfig(NAMESPACE, "nova-node", Some("node-1"))?;
    let create = format!("--kubeconfig={agent} create -f - -o jsonpath={{.metadata.name}}");
    let pod = add_pod(cluster, "collected", "node-1")?;
    let event = event(&pod, &pod).to_string();

    for (resource, cascade) in [("events", "foreground"), ("events.events.k8s.io", "foreground"), ("events", "orphan")]
    {
        let name = wait_until("the Event is admitted", || cluster.kubectl_input(&create, &event))?;
        let patch = json!({"metadata": {"finalizers": ["example.org/x"]}});
        refused(cluster.kubectl(&format!("patch event {name} -n shop --type=merge -p {patch}")), "only nova's agents")?;

        cluster.kubectl(&format!("delete {resource} {name} -n shop --cascade={cascade} --wait=false"))?;
        refused(cluster.kubectl(&format!("get event {name} -n shop")), "NotFound")?;
    }
    Ok(())
}

fn deletes_without_webhook(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(policy("other"))?;
    cluster.stop_controller(0)?;
    refused(cluster.apply(policy("new")), "failed calling webhook")?;

    cluster.kubectl(r#"patch policy app -n shop --type=merge -p {"metadata":{"finalizers":["example.org/x"]}}"#)?;
    cluster.kubectl("delete policy/app credential/app -n shop --wait=false")?;
    cluster.kubectl(r#"patch policy app -n shop --type=merge -p {"metadata":{"finalizers":null}}"#)?;
    refused(cluster.kubectl("get policy app -n shop"), "NotFound")?;

    cluster.start_controllers("namespace")?;
    cluster.kubectl("delete pods --all -n shop --force")?;
    cluster.kubectl("delete namespace shop --timeout=2m").map(drop)
}

fn policy(name: &str) -> String {
    let to = json!({"external": "a.test", "port": 443, "addresses": ["10.0.0.1/32"]});
    resource("Policy", name, &json!({"rules": [{"from": {"workload": "web"}, "to": to}]}))
}

fn resource(kind: &str, name: &str, spec: &Value) -> String {
    let metadata = json!({"name": name, "namespace": "shop"});
    json!({"apiVersion": "nova.io/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec}).to_string()
}

/// Creates a pod with a ServiceAccount of the same name, and returns an audit record of it.
fn add_pod(cluster: &Cluster, name: &str, node: &str) -> anyhow::Result<Value> {
    let spec = json!({"spec": {"nodeName": node, "runtimeClassName": "nova-runc", "serviceAccountName": name}});
    cluster.kubectl(&format!("create serviceaccount {name} -n shop"))?;
    let run = format!("run {name} -n shop --image=app --overrides={spec} --output=jsonpath={{.metadata.uid}}");
    Ok(json!({"tenant": "shop", "workload": name, "pod_uid": cluster.kubectl(&run)?}))
}

/// Returns an Event of `node-1` about the pod of the record `about`.
fn event(about: &Value, record: &Value) -> Value {
    json!({
        "apiVersion": "events.k8s.io/v1", "kind": "Event",
        "metadata": {"generateName": "nova-", "namespace": "shop", "annotations": {RECORD: record.to_string()}},
        "eventTime": "2025-01-01T00:00:00.000000Z", "type": "Warning", "action": "Authorize", "reason": "CallDenied",
        "reportingController": "nova.io/agent", "reportingInstance": "node-1",
        "regarding": {"kind": "Pod", "namespace": "shop", "name": about["workload"], "uid": about["pod_uid"]},
    })
}
