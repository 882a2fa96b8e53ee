//! `nova-controller policies`, which copies the effective EndpointPolicies to a file.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{CHART, Cluster, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::{Value, json};

#[test]
#[ignore = "kubernetes: needs root and the API server"]
fn file_follows_endpoint_policies() -> anyhow::Result<()> {
    let stage = Artifacts::from_env()?;
    let cluster = Cluster::api_server(&stage)?;
    cluster.on("control", "mkdir /run/out; kubectl config view --flatten >/run/out/kubeconfig")?;

    let program = stage.binary("nova-controller").display().to_string();
    cluster.start_program(
        "policies",
        ["env", "KUBECONFIG=/run/out/kubeconfig", &program, "policies", "--file=/run/out/file"],
    )?;

    let expect = |expected: Value| {
        let result = wait_until(&format!("the file has {expected}"), || {
            let table: Value = serde_json::from_slice(&std::fs::read(cluster.path("/run/out/file"))?)?;
            ensure!(table == expected, "{table}");
            Ok(())
        });
        result.with_context(|| cluster.log("policies"))
    };

    // The CRD is not installed yet.
    expect(json!({}))?;
    cluster.kubectl(&format!("apply -f {CHART}/files/endpointpolicies.yaml"))?;

    for (name, service, socket) in [("a", "web", "uds/a.sock"), ("b", "web", "uds/b.sock"), ("bad", "db", "uds/..")] {
        let spec = json!({"targetRef": {"kind": "Service", "name": service}, "udsSocket": socket});
        let policy = json!({"apiVersion": "config.aether.io/v1", "kind": "EndpointPolicy", "metadata": {"name": name}, "spec": spec});
        wait_until("the CRD is served", || cluster.apply(&policy))?;
    }

    wait_until("the ignored policies are logged", || {
        let log = cluster.log("policies");
        ensure!(log.contains("b is ignored: a also") && log.contains("default/bad is ignored"), "{log}");
        Ok(())
    })?;

    expect(json!({"default/web": {"name": "a", "uds_socket": "uds/a.sock"}}))?;
    cluster.kubectl("delete endpointpolicy a")?;
    expect(json!({"default/web": {"name": "b", "uds_socket": "uds/b.sock"}}))
}
