//! Gives an attacker root in a Kata guest beside a victim. `nova-scenario kata` then runs the checks on the node.

use std::time::Instant;

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, NAMESPACE, NODES, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::scenarios::kata::{BACKDOOR_HOOK, HOSTILE, SITE, VICTIM};
use serde_json::json;

use super::super::agent::Site;
use super::super::{query, secrets};

/// The directory that Kata shares with each guest.
const RELEASE: &str = "/var/lib/nova/current";
const VICTIM_APP: &str = "echo hello >/tmp/allowed; exec httpd -f -vv -p 8080 -h /tmp";

pub(super) fn contain_root_guest(cluster: &Cluster) -> anyhow::Result<()> {
    let programs = Artifacts::from_env()?.optimized.context("no release build; run `cargo xtask test --group kata`")?;
    secrets::add_external_cas(cluster)?;

    let install = format!(
        "cp {programs:?}/nova-lab {RELEASE}/
         install /dev/stdin {RELEASE}/prestart/open-backdoor <<'END'\n{BACKDOOR_HOOK}END"
    );
    cluster.on(NODES[0], &install)?;

    let result = Site::run_empty(cluster, SITE, |site| {
        deploy(site)?;

        let uid = |pod| query(cluster, &format!("pod {pod} -n {SITE}"), ".metadata.uid").map(|uid| uid.concat());
        let command = format!("{programs:?}/nova-scenario kata --hostile {} --victim {}", uid(HOSTILE)?, uid(VICTIM)?);
        println!("{}", cluster.on(NODES[0], &command)?);
        Ok(())
    });

    cluster.on(NODES[0], &format!("rm {RELEASE}/nova-lab {RELEASE}/prestart/open-backdoor"))?;
    cluster.kubectl("delete credential api --ignore-not-found")?;
    cluster.kubectl(&format!("delete secret api -n {NAMESPACE} --ignore-not-found"))?;
    result
}

/// Starts both pods, and lets the hostile one use its credential.
fn deploy(site: &Site<'_>) -> anyhow::Result<()> {
    let cluster = site.cluster;
    let ports = json!([{"name": "http", "port": 80, "targetPort": 8080}]);
    site.apply("v1", "Service", json!({"name": VICTIM}), json!({"selector": {"app": VICTIM}, "ports": ports}))?;

    let control = "10.88.0.1/32";
    let rules = json!([
        {
            "from": {"workload": HOSTILE}, "to": {"service": VICTIM, "port": 80},
            "http": {"methods": ["GET"], "paths": ["/allowed"]},
        },
        {
            "from": {"workload": HOSTILE}, "to": {"cidr": control, "protocol": "icmp"},
            "icmp": {"types": ["echo"], "rate_per_s": 10},
        },
        {"from": {"workload": VICTIM}, "to": {"external": "partner.lab.test", "port": 7000, "addresses": [control]}},
    ]);
    site.apply("nova.io/v1alpha1", "Policy", json!({"name": SITE}), json!({"rules": rules}))?;

    for (pod, script) in [(VICTIM, VICTIM_APP), (HOSTILE, "sleep 10000")] {
        let start = Instant::now();
        site.pod(pod, NODES[0], "shared", script)?;
        cluster.kubectl_wait(&format!("wait -n {SITE} pod/{pod} --for=condition=Ready"))?;
        println!("{pod} was ready after {} s", start.elapsed().as_secs());
    }

    secrets::store_token(site, "default")?;
    secrets::allow_api_calls(site, &[HOSTILE], &[HOSTILE])?;
    wait_until("the credential is injected", || {
        let response = cluster.exec(SITE, HOSTILE, secrets::WHO_AM_I)?;
        ensure!(response.contains(&format!("{SITE}:default")), "{response}");
        Ok(())
    })
}
