//! `nova suggest` and `nova doctor --cluster`. There are no nodes, so the calls come from Events.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use nova_engine::input::Input;
use serde_json::{Value, json};

#[test]
#[ignore = "needs root and Kubernetes"]
fn suggested_policy_is_accepted() -> anyhow::Result<()> {
    let artifacts = Artifacts::from_env()?;
    let cluster = Cluster::api_server(&artifacts)?;
    cluster.install_chart("")?;
    cluster.start_controller(1, &[])?;
    cluster.kubectl("delete validatingadmissionpolicybinding nova-events")?;
    let nova = |args: &str| cluster.on("control", &format!("'{}' {args}", artifacts.binary("nova").display()));

    let empty = nova("suggest --cluster")?;
    ensure!(empty.contains("only Events were read"), "{empty}");
    wait_until("the empty Policy is accepted", || cluster.apply(&empty))?;

    // Each run sees one call, and must keep the rules of the earlier ones.
    for input in inputs() {
        let event = event(&input)?;
        wait_until("the Event is admitted", || cluster.apply(&event))?;
        cluster.apply(nova("suggest -n default")?)?;
        cluster.kubectl("delete event call")?;
    }

    let rules = cluster.get("policies.nova.io suggested")?["spec"]["rules"].take();
    ensure!(rules[0]["http"]["paths"] == json!(["/a':,/*"]), "{rules}");
    ensure!(rules[1]["to"]["host_service"] == "otel", "{rules}");
    ensure!(rules[2]["from"]["ordinary_pods"]["labels"]["app"] == "no", "{rules}");

    ensure!(nova("doctor --cluster")?.starts_with("ok"));
    cluster.kubectl("label namespace default nova.io/mode=audit")?;
    for args in ["doctor --cluster", "doctor -n default"] {
        let report = nova(args)?;
        ensure!(report.contains("allowed in: default"), "{report}");
    }

    Ok(())
}

fn inputs() -> [Value; 3] {
    let labels = json!({"app": "no", "app.kubernetes.io/name": "prometheus", "app.kubernetes.io/instance": "1"});
    [
        json!({
            "direction": "egress", "phase": "request", "source": "default/web", "dest_host": "api.default.nova",
            "dest_port": 80, "method": "GET", "path": "/a':,/7",
        }),
        json!({
            "direction": "egress", "phase": "opaque", "source": "default/web", "dest_host": "otel.host.internal",
            "dest_port": 80,
        }),
        json!({
            "direction": "ingress", "phase": "opaque", "target": "default/web", "port": "http", "src_ip": "10.1.0.9",
            "peer_pod": {"namespace": "monitoring", "labels": labels},
        }),
    ]
}

fn event(input: &Value) -> anyhow::Result<Value> {
    let hash = serde_json::from_value::<Input>(input.clone())?.audit_hash();
    let record = json!({
        "tenant": "default", "workload": "web", "verdict": "would_deny", "direction": input["direction"],
        "phase": input["phase"], "dest_port": 80, "input": input, "input_hash": hash,
    });

    Ok(json!({
        "apiVersion": "v1", "kind": "Event", "reportingInstance": "node-1",
        "metadata": {"name": "call", "annotations": {"nova.io/audit-record": record.to_string()}},
        "involvedObject": {"kind": "Pod", "namespace": "default", "name": "web"},
    }))
}
