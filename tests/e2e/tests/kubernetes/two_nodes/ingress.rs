//! Traefik in front of a nova pod, as an ordinary pod and as a nova pod, set up as in the migration guide.

use anyhow::ensure;
use nova_e2e::kubernetes::{CHART, Cluster, NAMESPACE, wait_until};
use serde_json::Value;

use super::{query, release, run_script, shell_blocks, with_class};

const GUIDE: &str = include_str!("../../../../../docs/kubernetes/migrate.md");
const PROXIES: [&str; 2] = ["ordinary", "confined"];
/// The options with which curl passes for another client.
const FORGED_HEADERS: &str = "-H 'X-Forwarded-For: 203.0.113.9' -H 'X-Forwarded-Proto: https' \
    -H 'X-Forwarded-Client-Cert: URI=spiffe://forged'";

pub(super) fn keep_forwarding_headers(cluster: &Cluster) -> anyhow::Result<()> {
    let result = follow_guide(cluster);
    cluster.kubectl("delete namespace traefik behind")?;
    cluster.helm(&format!("upgrade nova {CHART} -n {NAMESPACE} --reuse-values --set-json ingressControllers=[]"))?;
    release::wait_ready(cluster)?;
    result
}

fn follow_guide(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(with_class(cluster, include_str!("apps/ingress.yaml")))?;
    cluster.kubectl_wait("wait -n traefik pod --all --for=condition=Ready")?;
    cluster.kubectl_wait("wait -n behind pod --all --for=condition=Ready")?;
    expect_trust(cluster, false)?;

    let commands = shell_blocks(GUIDE, "1. Name your ingress controller").concat();
    run_script(cluster, &commands.replace("deploy/helm/nova", CHART))?;
    release::wait_ready(cluster)?;
    expect_trust(cluster, true)?;

    // Other pods are not trusted, even with the same label.
    let headers = fetch(cluster, "http://web")?;
    ensure!(headers["x-forwarded-for"] == address(cluster, "behind", "client")?, "{headers}");
    ensure!(headers["x-forwarded-proto"] == "http", "{headers}");

    cluster.kubectl("label -n traefik pod --all app.kubernetes.io/name-")?;
    expect_trust(cluster, false)
}

/// Waits until the app does or does not see the client's address and scheme through each proxy.
fn expect_trust(cluster: &Cluster, is_trusted: bool) -> anyhow::Result<()> {
    let client = address(cluster, "behind", "client")?;
    for name in PROXIES {
        let proxy = address(cluster, "traefik", name)?;
        wait_until(&format!("the {name} proxy has the expected trust ({is_trusted})"), || {
            let headers = fetch(cluster, &format!("https://{proxy}:8443"))?;
            let scheme = if is_trusted { "https" } else { "http" };
            ensure!(headers["x-forwarded-proto"] == scheme, "{headers}");

            let chain = if is_trusted { format!("{client}, {proxy}") } else { proxy.clone() };
            ensure!(headers["x-forwarded-for"] == chain, "{headers}");

            // Traefik sets these too, but they are not listed.
            ensure!(headers["x-forwarded-host"].is_null() && headers["x-real-ip"].is_null(), "{headers}");
            ensure!(!headers.to_string().contains("forged"), "{headers}");
            Ok(())
        })?;
    }

    Ok(())
}

/// Returns the headers that the app receives when the client calls `url`.
fn fetch(cluster: &Cluster, url: &str) -> anyhow::Result<Value> {
    let body = cluster.exec("behind", "client", &format!("curl -sSk --fail-with-body -m 10 {FORGED_HEADERS} {url}"))?;
    Ok(serde_json::from_str(&body)?)
}

fn address(cluster: &Cluster, namespace: &str, pod: &str) -> anyhow::Result<String> {
    Ok(query(cluster, &format!("pod -n {namespace} {pod}"), ".status.podIP")?.concat())
}
