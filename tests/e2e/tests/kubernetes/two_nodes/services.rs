//! Service names, external names and the node address guard, as seen by a pod on each node.

use std::collections::BTreeSet;

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, NODES, wait_until};
use serde_json::{Value, json};

use super::query;

const SCRIPT: &str = include_str!("apps/services.py");
/// A client on each node, with the kubelet's `ndots:5` and with the webhook's default.
const CLIENTS: [(&str, Option<&str>); 2] = [("search", Some("5")), ("plain", None)];
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
const REFUSED: &str = "ConnectionRefusedError";

pub(super) fn resolve_names(cluster: &Cluster) -> anyhow::Result<()> {
    let result = deploy(cluster).and_then(|()| (0..CLIENTS.len()).try_for_each(|node| check_client(cluster, node)));
    let result = result.and_then(|()| check_zones(cluster));

    cluster.kubectl(&format!("label nodes --all {ZONE_LABEL}-"))?;
    cluster.kubectl("delete namespace names far --ignore-not-found")?;
    result
}

fn deploy(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(include_str!("apps/services.yaml"))?;
    let never_ready = json!({"readinessGates": [{"conditionType": "example.com/never"}], "subdomain": "db"});
    let pods = [
        ("names", "web", 0, json!({})),
        ("names", "db-0", 0, json!({"subdomain": "db"})),
        ("names", "db-1", 1, never_ready),
        ("far", "remote", 1, json!({})),
        ("far", "outside", 0, json!({"runtimeClassName": null})),
    ];

    for (namespace, name, node, spec) in pods {
        // The default ServiceAccount appears shortly after its namespace.
        wait_until("the pod is created", || cluster.apply(pod(namespace, name, node, &spec)))?;
    }

    for (node, (name, ndots)) in CLIENTS.into_iter().enumerate() {
        let options = Vec::from_iter(ndots.map(|value| json!({"name": "ndots", "value": value})));
        let spec = json!({"serviceAccountName": "client", "dnsConfig": {"options": options}});
        cluster.apply(pod("names", name, node, &spec))?;
    }

    for namespace in ["names", "far"] {
        cluster.kubectl(&format!("wait pods -n {namespace} --all --for=condition=ContainersReady --timeout=5m"))?;
    }

    Ok(())
}

fn pod(namespace: &str, name: &str, node: usize, extra: &Value) -> Value {
    let container = json!({
        "name": "app", "image": "localhost/python:1", "command": ["sh", "-c", "exec python3 -c \"$SCRIPT\" serve"],
        "env": [{"name": "SCRIPT", "value": SCRIPT}], "ports": [{"name": "app", "containerPort": 8080}],
    });

    let mut spec = json!({
        "runtimeClassName": "nova-runc", "nodeName": NODES[node], "hostname": name,
        "terminationGracePeriodSeconds": 0, "containers": [container],
    });

    extra.as_object().into_iter().flatten().for_each(|(key, value)| spec[key] = value.clone());
    let metadata = json!({"namespace": namespace, "name": name, "labels": {"app": name.split('-').next()}});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}

fn check_client(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let client = CLIENTS[node].0;
    let cases = cases(cluster, node)?;
    let urls: Vec<_> = cases.iter().map(|(url, _)| format!("'{url}'")).collect();
    let script = format!("python3 -c \"$SCRIPT\" call {}", urls.join(" "));

    // The servers may not listen yet. One run must then get every response right.
    wait_until(&format!("all calls of {client} have the expected result"), || {
        let output = cluster.exec("names", client, &script)?;
        let wrong: Vec<_> = cases.iter().zip(output.lines()).filter(|((_, expected), line)| expected != line).collect();
        ensure!(wrong.is_empty() && output.lines().count() == cases.len(), "(URL, expected), actual: {wrong:#?}");
        Ok(())
    })?;

    let audit = cluster.on(NODES[node], "cat /var/lib/nova/[ab]/audit.jsonl | grep '\"tenant\":\"names\"'")?;
    for denial in ["\"detail\":\"own_address\"", "\"dest_service\":\"far/outside:81\""] {
        ensure!(audit.contains(denial), "no record has {denial}");
    }

    Ok(())
}

/// Checks that each client keeps to the replica of `web` in its own zone once the Service asks for that.
fn check_zones(cluster: &Cluster) -> anyhow::Result<()> {
    const CALLS: usize = 10;
    let expect_replicas = |node: usize, expected: &[&str]| {
        let script = format!("python3 -c \"$SCRIPT\" call {}", "http://web/ ".repeat(CALLS));
        wait_until(&format!("the calls from {} reach {expected:?}", NODES[node]), || {
            let output = cluster.exec("names", CLIENTS[node].0, &script)?;
            let replicas: BTreeSet<_> = output.lines().filter_map(|line| line.split(' ').next()).collect();
            ensure!(replicas.iter().eq(expected) && output.lines().count() == CALLS, "{output}");
            Ok(())
        })
    };

    for node in NODES {
        cluster.kubectl(&format!("label node {node} {ZONE_LABEL}={node}"))?;
    }
    cluster.apply(pod("names", "web-far", 1, &json!({})))?;
    expect_replicas(0, &["web", "web-far"])?;

    cluster.kubectl(r#"patch service web -n names -p {"spec":{"trafficDistribution":"PreferClose"}}"#)?;
    expect_replicas(0, &["web"])?;
    expect_replicas(1, &["web-far"])
}

/// Returns the URLs for the client on `node`, each with the expected output of `services.py`.
fn cases(cluster: &Cluster, node: usize) -> anyhow::Result<Vec<(String, String)>> {
    let field = |object: &str, path: &str| query(cluster, object, path).map(|words| words.concat());
    let web_ip = field("service web -n names", ".spec.clusterIP")?;
    let outside_ip = field("service outside -n far", ".spec.clusterIP")?;
    let db_address = format!("{}:8080", field("pod db-1 -n names", ".status.podIP")?);
    let node_ip = |node: usize| field(&format!("node {}", NODES[node]), ".status.addresses[0].address");

    let authorities: [(&str, &[&str]); 5] = [
        ("web", &["web", "web.names", "web.names.svc:80", "web.names.svc.cluster.local", &web_ip]),
        ("db-0", &["db-0.db:8080", "db-0.db.names:8080", "db-0.db.names.svc.cluster.local:8080"]),
        ("db-1", &["db-1.db:8080", "db-1.db.names.svc:8080", &db_address]),
        ("remote", &["remote.far", "remote.far.svc.cluster.local.", "legacy", "default.far.nova:8080"]),
        ("outside", &["outside.far", "outside.far.svc.cluster.local", &outside_ip]),
    ];

    let mut cases = Vec::new();
    for (pod, authorities) in authorities {
        cases.extend(authorities.iter().map(|host| (format!("http://{host}/"), format!("{pod} {host}"))));
    }

    let others = [
        ("http://$WEB_SERVICE_HOST/", &*format!("web {web_ip}")),
        ("http://web.names.svc.cluster.local./", "web web.names.svc.cluster.local"),
        ("http://db:8080/private", "403"),
        ("https://$KUBERNETES_SERVICE_HOST/livez", "ok"),
        ("https://kubernetes.default.svc/livez", "ok"),
        ("https://api.lab.test:6443/livez", "ok"),
        ("https://partner:6443/livez", "ok"),
        (&format!("tcp://{}:10250", node_ip(1 - node)?), "connected"),
        (&format!("tcp://{}:10250", node_ip(node)?), REFUSED),
        (&format!("tcp://{outside_ip}:81"), REFUSED),
    ]
    .map(|(url, expected)| (url.to_owned(), expected.to_owned()));
    Ok([cases, others.into()].concat())
}
