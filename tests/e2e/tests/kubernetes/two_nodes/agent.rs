//! The node agent: pod startup, dedicated supervisors, the control protocol and a failed upgrade.

use std::net::Ipv4Addr;

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, NAMESPACE, NODES, wait_until};
use serde_json::{Value, json};

use super::{query, wait_rollout};

pub(super) const SERVER: &str = "echo hello >/tmp/index.html; httpd -p 8081 -h /tmp; exec httpd -f -p 8080 -h /tmp";
/// Concurrent calls, which the relay spreads over both supervisors.
pub(super) const FIRST_CALLS: &str = "for call in 1 2 3 4; do wget -q -O - http://server 2>&1 & done; wait";
const AGENTS: &str = "--selector=app.kubernetes.io/name=nova-node";
const CONTROL_SOCKET: &str = "/run/nova/control.sock";
/// Prints the distinct masks of the permitted, effective and bounding sets of all supervisors on a node.
const SUPERVISOR_CAPABILITIES: &str = r"
    for pid in $(pgrep --full '^[^ ]*nova-supervisor '); do grep -E '^Cap(Prm|Eff|Bnd):' /proc/$pid/status; done |
        cut -f 2 | sort -u";
const NET_BIND_SERVICE: &str = "0000000000000400";

/// A namespace with a server on the first node, which the workloads `client-0` to `client-3` may call.
pub(super) struct Site<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) namespace: &'static str,
}

/// Starts workloads that are new to their nodes, and call a Service as their first action.
pub(super) fn first_call(cluster: &Cluster) -> anyhow::Result<()> {
    Site::run(cluster, "first-call", "shared", |site| {
        (0..4).try_for_each(|n| site.pod(&format!("client-{n}"), NODES[n % 2], "shared", FIRST_CALLS))?;
        (0..4).try_for_each(|n| site.expect_first_calls(&format!("client-{n}")))
    })
}

/// Adds a Service for a port that a running pod has not declared.
pub(super) fn add_port(cluster: &Cluster) -> anyhow::Result<()> {
    Site::run(cluster, "add-port", "shared", |site| {
        site.pod("client-0", NODES[1], "shared", "sleep 1000")?;
        let before = site.wait_for_generation("server", 1)?;
        site.expose("second", 8081)?;
        wait_until("the new port serves", || cluster.exec(site.namespace, "client-0", "wget -q -O - http://second"))?;
        let after = site.wait_for_generation("server", 1)?;
        ensure!(after["pids"] == before["pids"], "the guest was restarted: {before} became {after}");
        Ok(())
    })
}

pub(super) fn isolate_dedicated_pods(cluster: &Cluster) -> anyhow::Result<()> {
    let users = |node| cluster.on(node, "ps -e -o uid= -o args= | awk '/[.]dedicated.supervisor[.]toml/ { print $1 }'");
    Site::run(cluster, "dedicated", "dedicated", |site| {
        let clients = [("client-0", NODES[0], "dedicated"), ("client-1", NODES[1], "shared")];
        for (name, node, isolation) in clients {
            site.pod(name, node, isolation, &format!("{FIRST_CALLS}; sleep 1000"))?;

            // An emulated node may learn of a client on the other node only after its first call.
            let is_comparable = cluster.class_nodes().contains(&node);
            if is_comparable { site.expect_first_calls(name) } else { site.wait_for_call(name) }?;
        }

        let shared = in_agent(cluster, NODES[0], "nova-supervisor endpoints --json")?;
        ensure!(!shared.contains("\"tenant\":\"dedicated\""), "the shared supervisors have the pods: {shared}");

        let keys = cluster.on(NODES[0], "find /run/nova -path '*dedicated*' -type f -user 2100000000")?;
        ensure!(keys.trim().is_empty(), "the shared supervisors can read {keys}");

        let users = users(NODES[0])?;
        let users: Vec<_> = users.lines().collect();
        ensure!(matches!(users[..], [a, b] if a != b && a != "0" && b != "0"), "supervisors run as {users:?}");

        let masks = cluster.on(NODES[0], SUPERVISOR_CAPABILITIES)?;
        ensure!(masks.trim() == NET_BIND_SERVICE, "the supervisors have the capabilities {masks}");
        collector_reads_only_logs(cluster)
    })?;

    wait_until("the dedicated supervisors have stopped", || {
        ensure!(users(NODES[0])?.trim().is_empty(), "they still run");
        Ok(())
    })
}

/// Checks the access of the user that the chart's Collector runs as.
fn collector_reads_only_logs(cluster: &Cluster) -> anyhow::Result<()> {
    let run = |command: &str| cluster.on(NODES[0], &format!("cd /var/lib/nova; {command}"));
    let as_collector = "setpriv --reuid 2100000002 --regid 2100000002 --clear-groups";
    let find = "find a b syscalls dedicated/*/own -mindepth 1 -maxdepth 1";

    let logs = run(&format!("{find} -name 'audit.jsonl*'"))?;
    let readable = run(&format!("{as_collector} {find} -readable"))?;
    ensure!(readable == logs && logs.contains("/own/"), "the Collector can read {readable}");

    let writable = run(&format!("{as_collector} {find} -writable"))?;
    ensure!(writable.is_empty(), "the Collector can write {writable}");
    run(&format!("{as_collector} test -w audit-export")).map(drop)
}

/// Lets `nova-conform` take the place of the second node's supervisors.
pub(super) fn conform(cluster: &Cluster) -> anyhow::Result<()> {
    Site::run(cluster, "conform", "shared", |site| {
        // The restarted supervisors cannot connect, but they still confirm the bundle that a new pod waits for.
        cluster.on(NODES[1], &format!("mv {CONTROL_SOCKET} {CONTROL_SOCKET}.moved"))?;
        let report = exercise_rules(site, NODES[1]);
        let restore = format!("pkill --full '^[^ ]*nova-conform' || :; mv {CONTROL_SOCKET}.moved {CONTROL_SOCKET}");
        cluster.on(NODES[1], &format!("{restore}; rm -f /run/conform.*"))?;
        let report = report?;
        ensure!(report["ok"] == true, "{report:#}");
        Ok(())
    })
}

/// Starts a pod, recreates its sandbox, and gives its address to another pod. Returns the checker's report.
fn exercise_rules(site: &Site<'_>, node: &str) -> anyhow::Result<Value> {
    let cluster = site.cluster;
    let wait_for_slots = |description, is_expected: fn(&Value) -> bool| {
        wait_until(description, || {
            let slots = agent_status(cluster, node)?["slots"].take();
            ensure!(slots.as_array().is_some_and(|slots| slots.iter().all(is_expected)), "{slots}");
            Ok(())
        })
    };

    cluster.on(node, "pkill --full '^[^ ]*nova-supervisor run --config /run/nova/config/'")?;
    wait_for_slots("the supervisors have stopped", |slot| slot["live"] == false)?;

    let checker = nova_testkit::profile_dir().join("nova-conform");
    let options = format!("--json --complete --seconds=600 --cooldown-ms=0 --control-socket={CONTROL_SOCKET}.moved");
    cluster.on(node, &format!("{} {options} >/run/conform.json 2>/run/conform.log </dev/null &", checker.display()))?;

    site.pod("client-0", node, "shared", "sleep 1000")?;
    let first = site.wait_for_generation("client-0", 1)?;

    // The scenarios end with the fourth connection.
    wait_for_slots("the scenarios have run", |slot| slot["slot"] == 1 || slot["instance"] == "conform-4")?;
    cluster.on(node, &format!("ctr --namespace k8s.io tasks kill --signal=KILL {}", first["sandbox"]))?;
    let second = site.wait_for_generation("client-0", 2)?;
    cluster.kubectl(&format!("delete pod -n {} client-0", site.namespace))?;

    // host-local allocates the address after the last one.
    let address: Ipv4Addr = serde_json::from_value(second["workload_ip"].clone())?;
    let previous = Ipv4Addr::from_bits(address.to_bits() - 1);
    cluster.on(node, &format!("printf {previous} | tee /var/lib/cni/networks/*/last_reserved_ip.0"))?;
    site.pod("client-1", node, "shared", "sleep 1000")?;
    wait_until("every rule has been exercised", || {
        let log = cluster.on(node, "cat /run/conform.log")?;
        serde_json::from_str(&cluster.on(node, "cat /run/conform.json")?).context(log)
    })
}

/// Upgrades to a configuration that supervisors reject, which must stop after one instance, either one, of the first node.
pub(super) fn survive_failed_upgrade(cluster: &Cluster) -> anyhow::Result<()> {
    Site::run(cluster, "failed-upgrade", "shared", |site| {
        site.pod("client-0", NODES[1], "shared", &format!("{FIRST_CALLS}; sleep 1000"))?;
        site.expect_first_calls("client-0")?;

        let supervisors = || {
            let pids = |node| cluster.on(node, "pgrep --full 'run --config .*/supervisor-[ab][.]toml$'");
            let lines = |node| pids(node).unwrap_or_default().lines().map(|pid| format!("{node}/{pid}")).collect();
            NODES.into_iter().flat_map(|node| -> Vec<_> { lines(node) }).collect::<Vec<_>>()
        };

        let before = supervisors();
        cluster.install_chart("--reuse-values --force-conflicts --set-literal=node.extraConfig=node.unknown=1")?;

        let halted = wait_until("the rollout halts and the agent's log has the cause", || {
            let messages = query(cluster, "nodeconfigs", ".items[*].status.message")?.join(" ");
            ensure!(messages.contains("waiting for supervisor shared-"), "{messages}");
            let log = cluster.kubectl(&format!("logs -n {NAMESPACE} {AGENTS} --container=agent --tail=50"))?;
            ensure!(log.lines().any(|line| line.starts_with("[shared-") && line.contains("unknown")), "{log}");
            Ok(())
        });

        let calls = cluster.exec(site.namespace, "client-0", FIRST_CALLS);
        let ready = query(cluster, &format!("daemonset nova-node -n {NAMESPACE}"), ".status.numberReady");
        cluster.helm(&format!("rollback nova -n {NAMESPACE} --force-conflicts"))?;
        wait_rollout(cluster, NAMESPACE, "daemonset/nova-node")?;
        halted?;
        ensure!(calls? == "hello\n".repeat(4) && ready? == ["1"], "calls failed, or the rollout continued");

        let after = supervisors();
        ensure!(before.iter().filter(|pid| after.contains(pid)).count() == 3, "{before:?} became {after:?}");
        Ok(())
    })
}

fn in_agent(cluster: &Cluster, node: &str, script: &str) -> anyhow::Result<String> {
    let args = format!("pods -n {NAMESPACE} {AGENTS} --field-selector=spec.nodeName={node}");
    cluster.kubectl(&format!(
        "exec -n {NAMESPACE} {} -- {script}",
        query(cluster, &args, ".items[0].metadata.name")?.concat()
    ))
}

fn agent_status(cluster: &Cluster, node: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&in_agent(cluster, node, "nova-agent status --json")?)?)
}

impl<'a> Site<'a> {
    /// Creates the namespace and its server, runs `check`, and deletes the namespace.
    pub(super) fn run(
        cluster: &'a Cluster,
        namespace: &'static str,
        isolation: &str,
        check: impl FnOnce(&Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        Self::run_empty(cluster, namespace, |site| {
            site.start_server(isolation)?;
            check(site)
        })
    }

    /// Like [`Self::run`], without the server.
    pub(super) fn run_empty(
        cluster: &'a Cluster,
        namespace: &'static str,
        check: impl FnOnce(&Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let site = Self { cluster, namespace };
        cluster.kubectl(&format!("create namespace {namespace}"))?;

        let result = check(&site);
        if result.is_err() {
            // The Events say why a pod does not start, and are deleted with the namespace.
            let events = cluster.kubectl(&format!("events -n {namespace} --types=Warning"));
            println!("{}", events.unwrap_or_else(|error| error.to_string()));
        }

        cluster.kubectl(&format!("delete namespace {namespace}"))?;
        result
    }

    fn start_server(&self, isolation: &str) -> anyhow::Result<()> {
        self.expose("server", 8080)?;
        self.pod("server", NODES[0], isolation, SERVER)?;
        self.wait_for_server()
    }

    pub(super) fn wait_for_server(&self) -> anyhow::Result<()> {
        wait_until("the server listens and is in its Service", || {
            self.cluster.exec(self.namespace, "server", "wget -q -O - http://127.0.0.1:8080")?;
            let ready = query(self.cluster, &format!("endpointslices -n {}", self.namespace), "..conditions.ready")?;
            ensure!(ready == ["true"], "{ready:?}");
            Ok(())
        })
    }

    /// Adds a Service for a port of the server, and allows the clients to call it.
    pub(super) fn expose(&self, name: &str, port: u16) -> anyhow::Result<()> {
        let spec = json!({"selector": {"app": "server"}, "ports": [{"name": "http", "port": 80, "targetPort": port}]});
        self.apply("v1", "Service", json!({"name": name}), spec)?;

        let rule = |n| json!({"from": {"workload": format!("client-{n}")}, "to": {"service": name, "port": 80}});
        self.apply(
            "nova.io/v1alpha1",
            "Policy",
            json!({"name": name}),
            json!({"rules": Vec::from_iter((0..4).map(rule))}),
        )
    }

    /// Creates a pod with a ServiceAccount of the same name.
    pub(super) fn pod(&self, name: &str, node: &str, isolation: &str, script: &str) -> anyhow::Result<()> {
        self.cluster.kubectl(&format!("create serviceaccount {name} -n {}", self.namespace))?;
        let metadata = json!({"name": name, "labels": {"app": name}, "annotations": {"nova.io/isolation": isolation}});

        let spec = json!({
            "runtimeClassName": self.cluster.class_on(node), "serviceAccountName": name, "nodeName": node,
            "restartPolicy": "OnFailure", "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "main", "image": "localhost/busybox:1", "command": ["sh", "-c", script]}],
        });
        self.apply("v1", "Pod", metadata, spec)
    }

    pub(super) fn apply(&self, api_version: &str, kind: &str, mut metadata: Value, spec: Value) -> anyhow::Result<()> {
        metadata["namespace"] = self.namespace.into();
        self.cluster.apply(json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}))
    }

    pub(super) fn expect_first_calls(&self, pod: &str) -> anyhow::Result<()> {
        let log = wait_until("the calls have ended", || {
            let log = self.cluster.kubectl(&format!("logs -n {} {pod}", self.namespace))?;
            ensure!(log.lines().count() >= 4, "{pod}: {log}");
            Ok(log)
        })?;
        ensure!(log == "hello\n".repeat(4), "{pod}: {log}");
        Ok(())
    }

    pub(super) fn wait_for_call(&self, pod: &str) -> anyhow::Result<()> {
        wait_until("the server responds", || {
            let response = self.cluster.exec(self.namespace, pod, "wget -q -O - http://server")?;
            ensure!(response == "hello\n", "{pod}: {response}");
            Ok(())
        })
    }

    /// Waits until a pod runs with this generation, and returns its entry in `nova-agent status`.
    fn wait_for_generation(&self, pod: &str, generation: u64) -> anyhow::Result<Value> {
        let object = self.cluster.get(&format!("pod {pod} -n {}", self.namespace))?;
        let node = object["spec"]["nodeName"].as_str().context("no node")?;
        wait_until("the pod runs", || {
            let status = agent_status(self.cluster, node)?;
            let mut pods = status["pods"].as_array().into_iter().flatten();
            let entry = pods.find(|entry| entry["pod_uid"] == object["metadata"]["uid"]).context("not placed")?;
            ensure!(entry["phase"] == "running" && entry["generation"] == generation, "{entry}");
            Ok(entry.clone())
        })
    }
}
