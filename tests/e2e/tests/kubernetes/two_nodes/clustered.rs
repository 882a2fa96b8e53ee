//! Software that depends on real addresses: Redis Cluster, and etcd with peer TLS.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, wait_until};

use super::{query, wait_rollout};

const NAMESPACE: &str = "data";
const MEMBERS: [&str; 3] = ["db-0", "db-1", "db-2"];
const DOMAIN: &str = "db.data.svc.cluster.local";

pub(super) fn form_clusters(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&format!("create namespace {NAMESPACE}"))?;
    let result = deploy(cluster).and_then(|addresses| {
        lists_members(cluster, &addresses)?;
        forms_redis_cluster(cluster, &addresses)?;
        reaches_ordinary_pod(cluster)?;
        replicates_etcd_write(cluster)
    });
    if result.is_err() {
        let logs = cluster.kubectl(&format!("logs -n {NAMESPACE} -l app --all-containers --prefix"));
        println!("{}", logs.unwrap_or_else(|error| error.to_string()));
    }

    cluster.kubectl(&format!("delete namespace {NAMESPACE}"))?;
    result
}

/// Returns the members' addresses.
fn deploy(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let names = MEMBERS.map(|member| format!("DNS:{member}.{DOMAIN}")).join(",");
    let script = format!(
        "cd /run; openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db -addext subjectAltName={names} \
             -keyout peer.key -out peer.crt
         kubectl create secret tls peer -n {NAMESPACE} --cert=peer.crt --key=peer.key"
    );
    cluster.on("control", &script)?;
    cluster.kubectl_input(&format!("apply -n {NAMESPACE} --filename=-"), include_str!("apps/clustered.yaml"))?;
    wait_rollout(cluster, NAMESPACE, "statefulset/db")?;

    query(cluster, &format!("pods -n {NAMESPACE} -l app=db"), ".items[*].status.podIP")
}

fn lists_members(cluster: &Cluster, addresses: &[String]) -> anyhow::Result<()> {
    let script = format!("nslookup -type=a {DOMAIN}; nslookup -type=srv _redis._tcp.{DOMAIN}");
    wait_until("DNS lists the members", || {
        let output = cluster.exec(NAMESPACE, MEMBERS[0], &script)?;
        ensure!(addresses.iter().all(|address| output.contains(&format!("{address}\n"))), "{output}");
        ensure!(MEMBERS.iter().all(|member| output.contains(&format!("6379 {member}.{DOMAIN}"))), "{output}");
        Ok(())
    })
}

fn forms_redis_cluster(cluster: &Cluster, addresses: &[String]) -> anyhow::Result<()> {
    let redis = |args: &str| cluster.exec(NAMESPACE, MEMBERS[0], &format!("timeout 90 redis-cli {args}"));
    let client = wait_until("Redis responds", || redis("-h db-1.db client info"))?;
    ensure!(client.contains(&format!(" addr={}:", addresses[0])), "{client}");

    redis(&format!("--cluster create {}:6379 --cluster-yes", addresses.join(":6379 ")))?;

    // These keys belong to different members.
    for key in ["a", "b", "c"] {
        wait_until("Redis Cluster accepts a write", || {
            let reply = redis(&format!("-c -h db-2.db set {key} 1"))?;
            ensure!(reply == "OK\n", "{reply}");
            Ok(())
        })?;
    }
    Ok(())
}

fn reaches_ordinary_pod(cluster: &Cluster) -> anyhow::Result<()> {
    wait_until("the pod outside nova responds", || {
        let reply = cluster.exec(NAMESPACE, MEMBERS[0], "timeout 10 redis-cli -h ordinary-0.ordinary ping")?;
        ensure!(reply == "PONG\n", "{reply}");
        Ok(())
    })
}

fn replicates_etcd_write(cluster: &Cluster) -> anyhow::Result<()> {
    let call = |member, method: &str, body: &str| {
        cluster.exec(
            NAMESPACE,
            member,
            &format!("wget -q -O - --post-data '{body}' http://127.0.0.1:2379/v3/kv/{method}"),
        )
    };
    wait_until("etcd commits a write", || call(MEMBERS[0], "put", r#"{"key": "YQ==", "value": "Yg=="}"#))?;

    for member in MEMBERS {
        let response = wait_until("etcd responds", || call(member, "range", r#"{"key": "YQ=="}"#))?;
        ensure!(response.contains("Yg=="), "{member}: {response}");
    }
    Ok(())
}
