//! The chart's uninstall hook, and the ways in which a pod could start without the supervisor.

use anyhow::{Context, bail, ensure};
use nova_e2e::kubernetes::{Cluster, IMAGE, NAMESPACE, NODE_NAME, wait_until};
use serde_json::{Value, json};

const TRAPS: &str = "traps";
const DROP_IN: &str = "/etc/containerd/conf.d/nova.toml";

pub(super) fn fails_closed(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&format!("create namespace {TRAPS}"))?;

    kata_pod_stays_pending(cluster).context("a node without Kata")?;
    node_repeats_admission(cluster).context("admission is bypassed")?;
    huge_container_is_refused(cluster).context("an ordinary pod could keep the plugin from reconnecting")?;
    container_needs_plugin(cluster).context("the NRI plugin times out")?;
    pod_needs_nova_network(cluster).context("the CNI directory is missing")?;
    cluster.kubectl(&format!("delete namespace {TRAPS}")).map(drop)
}

pub(super) fn uninstall_is_refused_while_in_use(cluster: &Cluster) -> anyhow::Result<()> {
    let status: Value = serde_json::from_str(&cluster.helm(&format!("status nova -n {NAMESPACE} --output=json"))?)?;
    refused(cluster.helm(&format!("uninstall nova --namespace={NAMESPACE}")), "cannot uninstall nova while")?;
    let controller = cluster.get(&format!("deployment nova-controller --namespace={NAMESPACE}"))?;
    ensure!(controller["spec"]["replicas"] == 2, "the refused hook stopped the controller");

    // Helm keeps a failed hook, which the placement check would report.
    cluster.kubectl(&format!("delete pod nova-uninstall --namespace={NAMESPACE}"))?;
    cluster.helm(&format!("rollback nova {} --namespace={NAMESPACE}", status["version"])).map(drop)
}

fn kata_pod_stays_pending(cluster: &Cluster) -> anyhow::Result<()> {
    let nodes = cluster.kubectl("get nodeconfigs")?;
    ensure!(nodes.contains("class nova is unavailable: Kata's runtime-rs is not installed in /opt/kata"), "{nodes}");
    create_pod(cluster, "kata", |spec| (spec["runtimeClassName"], spec["nodeName"]) = (json!("nova"), Value::Null))?;
    never_starts(cluster, "kata", "didn't match Pod's node affinity/selector")
}

fn node_repeats_admission(cluster: &Cluster) -> anyhow::Result<()> {
    let name = "validatingadmissionpolicybinding nova-pods";
    let set_action =
        |action| cluster.kubectl(&format!("patch {name} -p {}", json!({"spec": {"validationActions": [action]}})));
    set_action("Audit")?;
    create_pod(cluster, "host-network", |spec| spec["hostNetwork"] = json!(true))?;
    create_pod(cluster, "privileged", |spec| spec["containers"][0]["securityContext"] = json!({"privileged": true}))?;
    set_action("Deny")?;
    never_starts(cluster, "host-network", "remove hostNetwork")?;
    never_starts(cluster, "privileged", "remove securityContext.privileged")
}

fn huge_container_is_refused(cluster: &Cluster) -> anyhow::Result<()> {
    let copies = (0..8).map(|index| json!({"name": format!("B{index}"), "value": "$(A)".repeat(100)}));
    let env: Vec<_> = [json!({"name": "A", "value": "a".repeat(1000)})].into_iter().chain(copies).collect();
    let spec = json!({"nodeName": NODE_NAME, "containers": [{"name": "app", "image": IMAGE, "env": env}]});
    cluster.apply(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "huge"}, "spec": spec}))?;

    wait_until("the container is refused", || {
        ensure!(cluster.kubectl("events --for=pod/huge")?.contains("exceed 512 KiB"));
        Ok(())
    })?;

    cluster.kubectl("delete pod huge").map(drop)
}

/// Adds a container to a running pod, because a new pod would already fail in `nova-cni`.
fn container_needs_plugin(cluster: &Cluster) -> anyhow::Result<()> {
    create_pod(cluster, "late", |_| {})?;
    cluster.kubectl(&format!("wait --namespace={TRAPS} pod/late --for=condition=Ready --timeout=120s"))?;
    let annotation = "required-plugins.noderesource.dev/container.second=[]";
    refused(cluster.kubectl(&format!("annotate --namespace={TRAPS} pod/late {annotation}")), "could bypass")?;
    let signal = |name| cluster.on(NODE_NAME, &format!("kill -{name} $(pgrep -f '/nova-kube-agent [r]un')"));
    signal("STOP")?;
    let debug = format!("debug --namespace={TRAPS} late --profile=baseline --container=second --image={IMAGE}");

    // The first attempt times out, and containerd then drops the plugin.
    let rejected = cluster.kubectl(&debug).and_then(|_| wait_event(cluster, "late", "validator plugin 90-nova failed"));
    let rejected = rejected.and_then(|_| wait_event(cluster, "late", "required plugin \"nova\" not present"));
    signal("CONT")?;
    rejected?;
    let exec = format!("exec --namespace={TRAPS} late --container=second -- test -x /.nova/bin/nova-probe");
    wait_until("the container starts once the plugin is back", || cluster.kubectl(&exec)).map(drop)
}

fn pod_needs_nova_network(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.on(NODE_NAME, "systemctl stop containerd; rm -r /etc/cni/nova.d; systemctl start containerd")?;
    create_pod(cluster, "no-directory", |_| {})?;
    never_starts(cluster, "no-directory", "cni plugin not initialized")?;

    // containerd gives such a handler the cluster's network.
    cluster.on(NODE_NAME, &format!("sed -i /cni_conf_dir/d {DROP_IN}; systemctl restart containerd"))?;
    create_pod(cluster, "default-network", |_| {})?;
    never_starts(cluster, "default-network", "interface eth0 would bypass the supervisor")?;

    // A new agent pod repairs both.
    let agent = format!("--selector=app.kubernetes.io/name=nova-node --field-selector=spec.nodeName={NODE_NAME}");
    cluster.kubectl(&format!("delete pod --namespace={NAMESPACE} {agent}"))?;
    create_pod(cluster, "repaired", |_| {})?;
    let links = wait_until("the node is repaired", || cluster.exec(TRAPS, "repaired", "ip -o link show up"))?;
    ensure!(links.contains("eth0") && !links.contains("link/ether"), "{links}");
    Ok(())
}

/// Retries until the API server admits the pod.
fn create_pod(cluster: &Cluster, name: &str, change: impl FnOnce(&mut Value)) -> anyhow::Result<()> {
    let mut spec = json!({
        "runtimeClassName": "nova-runc", "nodeName": NODE_NAME, "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "app", "image": IMAGE}],
    });
    change(&mut spec);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": TRAPS}, "spec": spec});
    wait_until(&format!("pod {name} is admitted"), || cluster.apply(&pod))
}

/// Waits for the Event that explains why the pod cannot start, and deletes the pod.
fn never_starts(cluster: &Cluster, pod: &str, cause: &str) -> anyhow::Result<()> {
    let events = wait_event(cluster, pod, cause)?;
    ensure!(!events.contains("Started container"), "{events}");
    cluster.kubectl(&format!("delete pod {pod} --namespace={TRAPS} --wait=false")).map(drop)
}

fn wait_event(cluster: &Cluster, pod: &str, text: &str) -> anyhow::Result<String> {
    wait_until(&format!("pod {pod} has an Event with {text:?}"), || {
        let events = cluster.kubectl(&format!("get events -n {TRAPS} --field-selector=involvedObject.name={pod}"))?;
        ensure!(events.contains(text), "{events}");
        Ok(events)
    })
}

pub(super) fn refused(result: anyhow::Result<String>, expected: &str) -> anyhow::Result<()> {
    let Err(error) = result else { bail!("succeeded, but expected a refusal with {expected:?}") };
    ensure!(format!("{error:#}").contains(expected), "expected a refusal with {expected:?}: {error:#}");
    Ok(())
}
