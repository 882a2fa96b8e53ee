//! The output of `helm template`, and the certificate that the controller issues for it.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{CHART, Cluster, NAMESPACE, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::{Value, json};

use super::chart::refused;

const CONFIGURATIONS: &str = "mutatingwebhookconfigurations,validatingwebhookconfigurations";

#[test]
#[ignore = "needs root and Kubernetes"]
fn rendered_chart_installs_and_upgrades() -> anyhow::Result<()> {
    let cluster = Cluster::api_server(&Artifacts::from_env()?)?;
    let checks = [renders_safely, trusts_controller, trusts_added_webhook, changes_only_ca_bundle, rotates_certificate];
    checks.into_iter().try_for_each(|check| check(&cluster)).with_context(|| cluster.log("controller-0"))
}

fn renders_safely(cluster: &Cluster) -> anyhow::Result<()> {
    let first = render(cluster, "")?;
    ensure!(render(cluster, "")? == first, "the output changes");
    for line in ["kind: Pod", "kind: Secret"] {
        ensure!(first.lines().all(|own| own != line), "the output has `{line}`");
    }

    ensure!(render(cluster, "--set uninstall.render=true")?.contains("nova-controller, uninstall"));
    Ok(())
}

fn trusts_controller(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&format!("create namespace {NAMESPACE}"))?;
    cluster.apply(render(cluster, "")?)?;
    cluster.start_controller(0, &[])?;
    wait_until("the webhook works", || admit(cluster, Some("nova")))?;

    let before = cluster.get(CONFIGURATIONS)?;
    cluster.apply(render(cluster, "")?)?;
    ensure!(cluster.get(CONFIGURATIONS)? == before, "applying the same output changed a webhook");
    Ok(())
}

fn trusts_added_webhook(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(render(cluster, "--set runc.enabled=true")?)?;
    wait_until("the class exists", || cluster.kubectl("label namespace default nova.io/runtime-class=nova-runc"))?;

    wait_until("the new webhook sets the class", || {
        ensure!(admit(cluster, None)?["spec"]["runtimeClassName"] == "nova-runc");
        Ok(())
    })
}

fn changes_only_ca_bundle(cluster: &Cluster) -> anyhow::Result<()> {
    let user = format!("system:serviceaccount:{NAMESPACE}:nova-controller");
    // kubectl reads the object before it patches it.
    cluster.kubectl(&format!("create clusterrole reader --verb=get --resource={CONFIGURATIONS}"))?;
    cluster.kubectl(&format!("create clusterrolebinding reader --clusterrole=reader --user={user}"))?;

    for object in ["mutatingwebhookconfiguration/nova", "validatingwebhookconfiguration/nova-resources"] {
        let patch = |operation: Value| {
            cluster.kubectl(&format!("patch {object} --as={user} --dry-run=server --type=json --patch=[{operation}]"))
        };
        let set = |path: &str, value: Value| json!({"op": "add", "path": path, "value": value});
        wait_until("caBundle can change", || patch(set("/webhooks/0/clientConfig/caBundle", json!("YQ=="))))?;

        for operation in [
            set("/webhooks/0/rules/0/resources", json!(["secrets"])),
            set("/webhooks/0/failurePolicy", json!("Ignore")),
            set("/webhooks/0/clientConfig/service/namespace", json!("default")),
            set("/webhooks/0/clientConfig", json!({"url": "https://example.com"})),
            set("/metadata/finalizers", json!(["example.com/keep"])),
            json!({"op": "remove", "path": "/webhooks/0/matchConditions"}),
            json!({"op": "remove", "path": "/webhooks/1"}),
        ] {
            refused(patch(operation.clone()), "only the caBundle").with_context(|| format!("{object}: {operation}"))?;
        }
    }

    Ok(())
}

fn rotates_certificate(cluster: &Cluster) -> anyhow::Result<()> {
    let ca_bundle = || {
        let mut configuration = cluster.get("mutatingwebhookconfiguration nova")?;
        anyhow::Ok(configuration["webhooks"][0]["clientConfig"]["caBundle"].take())
    };
    let before = ca_bundle()?;
    cluster.kubectl(&format!("delete secret nova-webhook -n {NAMESPACE}"))?;

    wait_until("the new certificate works", || {
        ensure!(ca_bundle()? != before);
        admit(cluster, None).map(drop)
    })
}

fn render(cluster: &Cluster, values: &str) -> anyhow::Result<String> {
    cluster.helm(&format!("template nova {CHART} --namespace={NAMESPACE} {values}"))
}

/// Returns a pod of this class as admission leaves it.
fn admit(cluster: &Cluster, class: Option<&str>) -> anyhow::Result<Value> {
    let spec = json!({"runtimeClassName": class, "containers": [{"name": "app", "image": "app"}]});
    let pod = json!({"metadata": {"name": "app"}, "spec": spec});

    let admitted = cluster.request("POST", "/api/v1/namespaces/default/pods?dryRun=All", Some(&pod))?;
    ensure!(admitted["metadata"]["annotations"].is_object(), "the webhook was not called");
    Ok(admitted)
}
