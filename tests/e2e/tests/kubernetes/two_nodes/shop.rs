//! The applications of `shop.yaml`, and their clients.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use nova_e2e::kubernetes::{Cluster, NODES, TIMEOUT, wait_until};
use serde_json::json;

use super::{query, wait_rollout, with_class};

pub(super) const SHOP: &str = "shop";
/// The kinds of request in `shop.py`.
const REQUESTS: [&str; 3] = ["nginx", "keep-alive", "redis"];
/// Requests of each kind that must succeed on each node to count as progress.
const MIN_REQUESTS: usize = 10;
const REVOCATION_BUDGET: Duration = Duration::from_secs(2);

/// The clients' logs at one moment, by node. They are read from the nodes, so the API server is not needed.
pub(super) struct ClientLogs(Vec<String>);

impl ClientLogs {
    pub(super) fn read(cluster: &Cluster) -> anyhow::Result<Self> {
        let script = "cat \"$(ls -t /var/log/pods/shop_client-*/client/0.log | sed -n 1p)\"";
        cluster.class_nodes().iter().map(|node| cluster.on(node, script)).collect::<Result<_, _>>().map(Self)
    }

    /// Waits until every client has made progress since these logs were read, and fails if any request has failed.
    pub(super) fn expect_only_successes(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let latest = Self::read(cluster)?;
        let progress = wait_until("the clients make progress", || {
            let now = Self::read(cluster)?;
            for (node, log) in now.since(&latest) {
                let count = |request| log.lines().filter(|line| line.ends_with(&format!(" ok {request}"))).count();
                let has_ended = log.contains(" failed ") || REQUESTS.map(count).iter().all(|n| *n >= MIN_REQUESTS);
                ensure!(has_ended, "on {node}: {log}");
            }
            Ok(now)
        })?;

        for (node, log) in progress.since(self) {
            let failures: Vec<_> = log.lines().filter(|line| !line.contains(" F ok ")).collect();
            let first = &failures[..failures.len().min(10)];
            ensure!(failures.is_empty(), "{} requests failed on {node}: {first:#?}", failures.len());
            println!("{node}: {} requests, none failed", log.lines().count());
        }

        Ok(())
    }

    fn since(&self, earlier: &Self) -> Vec<(&str, &str)> {
        let logs = self.0.iter().zip(&earlier.0).map(|(log, old)| log.strip_prefix(old).unwrap_or(log));
        NODES.into_iter().zip(logs).collect()
    }
}

/// Starts the servers and then the clients, whose first requests must already succeed.
pub(super) fn deploy(cluster: &Cluster) -> anyhow::Result<()> {
    let command = format!("apply -n {SHOP} --filename=-");
    let apply = |manifests: &str| cluster.kubectl_input(&command, &with_class(cluster, manifests));
    cluster.apply(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": SHOP}}))?;
    let data = json!({"shop.py": include_str!("apps/shop.py")});
    apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "shop"}, "data": data}).to_string())?;

    // Only one node has Kata, and each VM takes minutes to boot there.
    let replicas = format!("replicas: {}", cluster.class_nodes().len());
    apply(&include_str!("apps/shop.yaml").replace("replicas: 2", &replicas))?;

    for name in ["redis", "api", "web"] {
        wait_rollout(cluster, SHOP, &format!("deployment/{name}"))?;
    }

    // A DaemonSet ignores the node selector of its RuntimeClass.
    let label = if cluster.has_kata() { "nova.io/kata" } else { "nova.io/ready" };
    apply(&include_str!("apps/clients.yaml").replace("NODE_LABEL", label))?;
    wait_rollout(cluster, SHOP, "daemonset/client")?;
    ClientLogs(vec![String::new(); NODES.len()]).expect_only_successes(cluster)?;

    for pod in query(cluster, &format!("pods -n {SHOP}"), ".items[*].metadata.name")? {
        let status = cluster.exec(SHOP, &pod, "ip -oneline link show up")?;
        ensure!(!status.contains("link/ether"), "{pod} has a network interface: {status}");

        let address = query(cluster, &format!("pod {pod} -n {SHOP}"), ".status.podIP")?.concat();
        let eth0 = cluster.exec(SHOP, &pod, "ip -4 address show dev eth0")?;
        ensure!(eth0.contains(&format!("inet {address}/")), "{eth0}");
    }

    Ok(())
}

/// Deletes a Policy while a client on each node uses it on an open connection.
pub(super) fn revoke_policy(cluster: &Cluster) -> anyhow::Result<()> {
    let before = ClientLogs::read(cluster)?;
    let clients = query(cluster, &format!("pods -n {SHOP} --selector=app=client"), ".items[*].metadata.name")?;
    ensure!(clients.len() == cluster.class_nodes().len(), "clients: {clients:?}");

    let expect_status = |client: &str, expected: &str| {
        let status = cluster.exec(SHOP, client, "rm -f /tmp/allowed; python3 /app/shop.py status")?;
        if status.trim() == expected { Ok(()) } else { Err(anyhow!("{client} got {status}, not {expected}")) }
    };

    clients.iter().try_for_each(|client| expect_status(client, "403"))?;
    cluster.apply(json!({
        "apiVersion": "nova.io/v1alpha1", "kind": "Policy", "metadata": {"name": "reports", "namespace": SHOP},
        "spec": {"rules": [{
            "from": {"workload": "client"}, "to": {"service": "api", "port": 80},
            "http": {"methods": ["GET"], "paths": ["/report"]},
        }]},
    }))?;

    for client in &clients {
        // Several calls reach both replicas, and so both nodes.
        wait_until("the Policy is in force", || (0..4).try_for_each(|_| expect_status(client, "200")))?;
    }

    for (client, delay) in clients.iter().zip(measure_revocation(cluster, &clients)?) {
        println!("{client} was denied after {} ms", delay.as_millis());
        let is_enforced = std::env::var_os("NOVA_BENCH").is_some();
        ensure!(!is_enforced || delay <= REVOCATION_BUDGET, "revocation took {delay:?}");
    }

    before.expect_only_successes(cluster)
}

/// Deletes the Policy and returns the time until each client's first 403.
fn measure_revocation(cluster: &Cluster, clients: &[String]) -> anyhow::Result<Vec<Duration>> {
    thread::scope(|scope| {
        let watchers: Vec<_> = clients.iter().map(|pod| scope.spawn(|| wait_for_denial(cluster, pod))).collect();
        for client in clients {
            wait_until("the client is calling", || cluster.exec(SHOP, client, "test -e /tmp/allowed"))?;
        }

        let start = Instant::now();
        cluster.request("DELETE", &format!("/apis/nova.io/v1alpha1/namespaces/{SHOP}/policies/reports"), None)?;

        let mut delays = Vec::new();
        for watcher in watchers {
            let delay = watcher.join().unwrap()?.checked_duration_since(start);
            delays.push(delay.context("a request was denied before the Policy was deleted")?);
        }
        Ok(delays)
    })
}

/// Calls until the first 403, and returns its time. The clock of an emulated pod is of no use for that.
fn wait_for_denial(cluster: &Cluster, client: &str) -> anyhow::Result<Instant> {
    let status =
        cluster.exec(SHOP, client, &format!("timeout {} python3 /app/shop.py wait_denied", TIMEOUT.as_secs()))?;
    ensure!(status.trim() == "403", "expected 403, got {status}");
    Ok(Instant::now())
}

pub(super) fn remove(cluster: &Cluster) -> anyhow::Result<()> {
    let restarts = query(cluster, &format!("pods -n {SHOP}"), "..restartCount")?;
    cluster.kubectl_wait(&format!("delete namespace {SHOP}"))?;
    ensure!(restarts.iter().all(|count| count == "0"), "containers were restarted: {restarts:?}");
    Ok(())
}
