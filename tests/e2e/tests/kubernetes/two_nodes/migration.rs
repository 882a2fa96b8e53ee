//! Runs the commands of the migration guide on an app under load.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::{Value, json};

use super::wait_rollout;

const GUIDE: &str = include_str!("../../../../../docs/kubernetes/migrate.md");
/// The guide's shell blocks that move the namespace. They follow that of the step `ingress`.
const STAGES: usize = 4;
/// Requests that must succeed after each stage. They take longer than Prometheus's scrape interval.
const MIN_REQUESTS: usize = 80;

pub(super) fn move_namespace(cluster: &Cluster) -> anyhow::Result<()> {
    let result = deploy(cluster).and_then(|()| follow_guide(cluster)).and_then(|()| denies_new_calls(cluster));
    if result.is_err() {
        let script = "kubectl events -n shop --types=Warning | grep -v WouldBe; kubectl logs -n shop -l app --prefix";
        println!("{}", cluster.on("control", script).unwrap_or_else(|error| error.to_string()));
    }

    cluster.kubectl("delete namespace shop edge")?;
    result
}

fn deploy(cluster: &Cluster) -> anyhow::Result<()> {
    for namespace in ["shop", "edge"] {
        cluster.kubectl(&format!("create namespace {namespace}"))?;
        cluster.apply(json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "app", "namespace": namespace},
            "data": {"main.py": include_str!("apps/migration.py")},
        }))?;
    }
    cluster.apply(include_str!("apps/migration.yaml"))?;

    for name in ["store", "api", "web"] {
        start(cluster, "shop", name, "python", &format!("python3 /app/main.py {name}"))?;
    }
    start(cluster, "edge", "proxy", "nginx", "nginx -e stderr -c /config/nginx.conf")?;
    wait_until("the app responds", || fetch(cluster, "edge", "proxy", "http://proxy/orders/0"))?;

    let prometheus =
        "prometheus --config.file=/config/prometheus.yml --storage.tsdb.path=/tmp --web.listen-address=:8080";
    start(cluster, "edge", "prometheus", "prometheus", prometheus)?;
    start(cluster, "edge", "client", "python", "python3 /app/main.py client")
}

/// Creates a Deployment of ordinary pods with its own ServiceAccount, and waits for it.
fn start(cluster: &Cluster, namespace: &str, name: &str, image: &str, command: &str) -> anyhow::Result<()> {
    let volumes = ["app", "config"];
    let mut container = json!({
        "name": "main", "image": format!("localhost/{image}:1"), "command": Vec::from_iter(command.split(' ')),
        "volumeMounts": volumes.map(|name| json!({"name": name, "mountPath": format!("/{name}")})),
    });
    if name != "client" {
        container["readinessProbe"] = json!({"tcpSocket": {"port": 8080}, "periodSeconds": 2, "timeoutSeconds": 10});
    }

    let pod = json!({
        "serviceAccountName": name, "securityContext": {"runAsUser": 1000}, "containers": [container],
        "volumes": volumes.map(|name| json!({"name": name, "configMap": {"name": name, "optional": true}})),
    });
    cluster.kubectl(&format!("create serviceaccount -n {namespace} {name}"))?;
    cluster.apply(json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "replicas": if namespace == "shop" { 2 } else { 1 }, "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
        },
    }))?;
    wait_rollout(cluster, namespace, &format!("deployment/{name}"))
}

fn follow_guide(cluster: &Cluster) -> anyhow::Result<()> {
    let nova = Artifacts::from_env()?.binary("nova");
    let blocks = GUIDE.split("```sh\n").skip(2).filter_map(|block| block.split("```").next());
    expect_only_successes(cluster)?;

    for block in blocks.take(STAGES) {
        let commands = block.replace("runtime-class=nova ", "runtime-class=nova-runc ");
        let script = format!("cd /run; nova() {{ '{}' \"$@\"; }}\n{commands}", nova.display());
        println!("{commands}{}", cluster.on("control", &script)?);

        wait_until("only nova pods remain", || {
            let classes = cluster.kubectl("get pods -n shop --no-headers -o custom-columns=:.spec.runtimeClassName")?;
            ensure!(classes == "nova-runc\n".repeat(6), "{classes}");
            Ok(())
        })?;
        expect_only_successes(cluster).with_context(|| format!("after `{commands}`"))?;
    }

    let policy = cluster.on("control", "cat /run/policy.yaml")?;
    println!("{policy}");
    ensure!(policy.contains("/items/*") && !policy.contains("cidr"), "{policy}");
    Ok(())
}

/// Waits for further requests, and fails if any request or scrape has ever failed.
fn expect_only_successes(cluster: &Cluster) -> anyhow::Result<()> {
    let read_log = || cluster.kubectl("logs -n edge deployment/client");
    let before = read_log()?.lines().count();
    let log = wait_until("the client makes progress", || {
        let log = read_log()?;
        ensure!(log.lines().count() >= before + MIN_REQUESTS, "{} requests", log.lines().count());
        Ok(log)
    })?;

    let failures: Vec<_> = log.lines().filter(|line| *line != "ok").collect();
    ensure!(failures.is_empty(), "{} requests failed, first {}", failures.len(), failures[0]);

    let worst = wait_until("Prometheus has scraped both targets", || {
        let url = "http://127.0.0.1:8080/api/v1/query?query=min_over_time%28up%5B1h%5D%29";
        let response: Value = serde_json::from_str(&fetch(cluster, "edge", "prometheus", url)?)?;
        response["data"]["result"].as_array().filter(|series| series.len() == 2).cloned().context("no series")
    })?;
    ensure!(worst.iter().all(|series| series["value"][1] == "1"), "a scrape failed: {worst:?}");

    println!("{} requests, none failed", log.lines().count());
    Ok(())
}

fn denies_new_calls(cluster: &Cluster) -> anyhow::Result<()> {
    fetch(cluster, "shop", "web", "http://api/items/7")?;
    fetch(cluster, "edge", "prometheus", "http://api.shop/metrics")?;

    for (namespace, caller, url, expected) in [
        ("shop", "web", "http://api/metrics", "403"),
        ("shop", "store", "http://api/items/7", "refused"),
        ("edge", "proxy", "http://web.shop/metrics", "403"),
        ("edge", "client", "http://web.shop/orders/7", "reset"),
    ] {
        let error = fetch(cluster, namespace, caller, url).err().with_context(|| format!("{caller} reached {url}"))?;
        ensure!(error.to_string().contains(expected), "{caller} to {url}: {error}");
    }
    Ok(())
}

/// Gives up in time for a retry. A connection that starts while kube-proxy is adding a Service's first endpoint can
/// miss the translation, and then hangs for two minutes.
fn fetch(cluster: &Cluster, namespace: &str, deployment: &str, url: &str) -> anyhow::Result<String> {
    cluster.exec(namespace, &format!("deployment/{deployment}"), &format!("timeout 20 wget -q -O - '{url}'"))
}
