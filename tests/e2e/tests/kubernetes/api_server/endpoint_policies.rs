//! Socket settings, from admission to the NodeConfig and the status of an EndpointPolicy.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, NODE_NAME, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use nova_proto::uds::{ANNOTATION, DRIVER};
use serde_json::{Value, json};

const OBJECTS: &str = "
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: Node, metadata: {name: node-1}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: web}}
  - {apiVersion: v1, kind: Service, metadata: {name: front}, spec: {selector: {app: web}, ports: [{port: 80}]}}
";

#[test]
#[ignore = "needs root and Kubernetes"]
fn controller_publishes_sockets() -> anyhow::Result<()> {
    let cluster = Cluster::api_server(&Artifacts::from_env()?)?;
    cluster.install_chart("")?;
    cluster.start_controller(0, &[])?;
    cluster.apply(OBJECTS)?;

    let cases = [admits_pods, follows_policies, runs_without_driver];
    cases.into_iter().try_for_each(|case| case(&cluster)).with_context(|| cluster.log("controller-0"))
}

fn admits_pods(cluster: &Cluster) -> anyhow::Result<()> {
    let invalid = pod("invalid", &json!({ANNOTATION: "none/app.sock"})).to_string();
    wait_until("the webhook rejects a missing volume", || {
        let error = cluster.kubectl_input("create --dry-run=server -f -", &invalid).err().context("admitted")?;
        ensure!(error.to_string().contains("the pod has no volume"), "{error}");
        Ok(())
    })?;

    cluster.apply(pod("annotated", &json!({ANNOTATION: "uds/own.sock"})))?;
    cluster.apply(pod("plain", &json!({})))?;
    wait_targets(cluster, None)
}

fn follows_policies(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(policy("a", "uds/a.sock"))?;
    cluster.apply(policy("b", "other/b.sock"))?;
    wait_targets(cluster, Some("a.sock"))?;
    wait_reasons(cluster, "Active Conflicted")?;

    cluster.kubectl("delete endpointpolicy a")?;
    wait_targets(cluster, None)?;
    wait_reasons(cluster, "VolumeMismatch")?;

    cluster.apply(policy("b", "uds/b.sock"))?;
    wait_targets(cluster, Some("b.sock"))
}

/// The controller must not wait for a resource that the chart has not defined.
fn runs_without_driver(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.stop_controller(0)?;
    cluster.install_chart("--set csi.enabled=false")?;
    cluster.start_controller(0, &[])?;
    wait_targets(cluster, None)
}

/// Waits until the pod without the annotation has the socket `from_policy`, and the other pod its own.
fn wait_targets(cluster: &Cluster, from_policy: Option<&str>) -> anyhow::Result<()> {
    wait_until(&format!("the socket from the policies is {from_policy:?}"), || {
        let config = cluster.get(&format!("nodeconfig {NODE_NAME}"))?;
        let mut targets = json!({});
        for pod in config["spec"]["pods"].as_object().context("no pods")?.values() {
            ensure!(pod["endpoint"]["volumes"] == json!([{"name": "uds", "csi": true}]), "{pod}");
            targets[pod["name"].as_str().context("no name")?] = pod["endpoint"]["ports"][0]["target_unix"].clone();
        }

        ensure!(targets == json!({"annotated": "own.sock", "plain": from_policy}), "{targets}");
        Ok(())
    })
}

fn wait_reasons(cluster: &Cluster, expected: &str) -> anyhow::Result<()> {
    wait_until(&format!("the policies are {expected}"), || {
        let reasons = cluster.kubectl("get endpointpolicies --output=jsonpath={..conditions[0].reason}")?;
        ensure!(reasons == expected, "{reasons}");
        Ok(())
    })
}

fn pod(name: &str, annotations: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": "web"}, "annotations": annotations},
        "spec": {
            "nodeName": NODE_NAME, "runtimeClassName": "nova", "serviceAccountName": "web",
            "securityContext": {"fsGroup": 2000},
            "containers": [{"name": "app", "image": "app"}],
            "volumes": [{"name": "uds", "csi": {"driver": DRIVER}}],
        },
    })
}

fn policy(name: &str, socket: &str) -> Value {
    json!({
        "apiVersion": "config.aether.io/v1", "kind": "EndpointPolicy", "metadata": {"name": name},
        "spec": {"targetRef": {"kind": "Service", "name": "front"}, "udsSocket": socket},
    })
}
