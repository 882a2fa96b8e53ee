//! Traffic between a pod and a machine without a supervisor: the port modes `tcp` and `tls`, and pings.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, IMAGE, NODES, wait_until};
use serde_json::json;

use super::agent::{SERVER, Site};
use super::query;

const NAMESPACE: &str = "outside";
const POD: &str = "public";
/// The address of the machine `control`, which the rules name.
const CONTROL_IP: &str = "10.88.0.1";
/// The address of the second node, which they do not.
const OTHER_IP: &str = "10.88.0.12";

pub(super) fn exchange_traffic(cluster: &Cluster) -> anyhow::Result<()> {
    Site::run_empty(cluster, NAMESPACE, |site| {
        deploy(site)?;

        let address = cluster.exec(NAMESPACE, POD, "printf %s $NOVA_WORKLOAD_IP")?;
        let pod_ip = query(cluster, &format!("pod {POD} -n {NAMESPACE}"), ".status.podIP")?.concat();
        ensure!(address == pod_ip, "NOVA_WORKLOAD_IP is {address:?}, not {pod_ip}");

        admits_by_address(cluster, &format!("http://{address}:8080"))?;
        admits_by_address(cluster, &format!("https://{address}:8081"))?;
        pings_by_rule(cluster)
    })
}

fn deploy(site: &Site<'_>) -> anyhow::Result<()> {
    let control = format!("{CONTROL_IP}/32");
    let rules = json!([
        {"from": {"cidr": control}, "to": {"workload": POD, "port": 8080}},
        {"from": {"cidr": control}, "to": {"workload": POD, "port": 8081}},
        {
            "from": {"workload": POD}, "to": {"cidr": control, "protocol": "icmp"},
            "icmp": {"types": ["echo"], "rate_per_s": 10},
        },
    ]);
    site.apply("nova.io/v1alpha1", "Policy", json!({"name": POD}), json!({"rules": rules}))?;

    let ports = json!([{"port": 8080, "mode": "tcp"}, {"port": 8081, "mode": "tls"}]);
    let spec = json!({
        "runtimeClassName": site.cluster.class(), "serviceAccountName": POD, "nodeName": NODES[0],
        "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "image": IMAGE, "command": ["sh", "-c", SERVER]}],
    });
    site.cluster.kubectl(&format!("create serviceaccount {POD} -n {NAMESPACE}"))?;
    site.apply("v1", "Pod", json!({"name": POD, "annotations": {"nova.io/ports": ports.to_string()}}), spec)?;
    site.cluster.kubectl_wait(&format!("wait -n {NAMESPACE} pod/{POD} --for=condition=Ready"))
}

fn admits_by_address(cluster: &Cluster, url: &str) -> anyhow::Result<()> {
    // An SVID does not name the pod's address.
    let call = format!("curl --silent --show-error --insecure --noproxy '*' --max-time 30 {url}");
    let response = wait_until(&format!("{url} responds"), || cluster.on("control", &call))?;
    ensure!(response == "hello\n", "{url} responded {response:?}");

    ensure!(cluster.on(NODES[1], &call).is_err(), "{url} admits a client without a rule");
    Ok(())
}

fn pings_by_rule(cluster: &Cluster) -> anyhow::Result<()> {
    let ping = |address: &str| cluster.exec(NAMESPACE, POD, &format!("ping -c 1 -W 3 {address}"));
    wait_until("the allowed address replies", || ping(CONTROL_IP))?;

    ensure!(ping(OTHER_IP).is_err(), "an address without a rule replies");
    Ok(())
}
