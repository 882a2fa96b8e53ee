//! The limits of a small VM: its memory, its one CPU, and its sudden end.

use std::time::Duration;

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, IMAGE, NODES, scaled, wait_until};
use serde_json::{Value, json};

use super::super::agent::Site;
use super::super::query;

const SCRIPT: &str = include_str!("../apps/resources.py");
const POD: &str = "app";
/// Well above the limit of the pod's VM, which is 320.
const ATTEMPTED_CONNECTIONS: u32 = 1000;
/// The connections that one client must get at least.
const MIN_CONNECTIONS: usize = 150;
/// Time between small messages, in which the supervisor forwards each in a packet of its own.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(2);
const MIN_PROBES: usize = 30;
/// Time in which Kata would destroy the VM if nothing waited for the relay. It is well within the relay's timeout.
const STOP_DELAY: Duration = Duration::from_secs(1);

/// Sends more small messages than the guest can buffer to an app that reads only afterwards, and compares its echo.
pub(super) fn deliver_small_messages(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.on("control", "rm -f /var/log/trickle")?;

    Site::run_empty(cluster, "small-messages", |site| {
        let address = start_server(site, "echo_later")?;
        let interval = scaled(MESSAGE_INTERVAL).as_secs_f64().to_string();
        cluster.start_program("trickle", ["python3", "-uc", SCRIPT, "trickle", &address, &interval])?;

        let wait_for_lines = |count| {
            wait_until("the client has made progress", || {
                let log = cluster.log("trickle");
                ensure!(log.lines().count() >= count, "{log}");
                Ok(log)
            })
        };

        wait_for_lines(1)?;
        cluster.exec(site.namespace, POD, "touch /tmp/read")?;

        let log = wait_for_lines(2)?;
        ensure!(log == "sent\nintact\n", "{log}");
        Ok(())
    })
}

/// Fills connections in both directions, while neither the app nor its client reads.
pub(super) fn survive_stalled_connections(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.on("control", "rm -f /var/log/flood")?;

    Site::run_empty(cluster, "stalled", |site| {
        let address = start_server(site, "stall")?;
        let count = ATTEMPTED_CONNECTIONS.to_string();
        let quiet = scaled(Duration::from_secs(3)).as_secs().to_string();
        let before = available_kib(site)?;
        cluster.start_program("flood", ["python3", "-uc", SCRIPT, "flood", &address, &count, &quiet])?;

        let result = check_stalled_pod(site, before);
        cluster.stop_program("flood")?;
        result
    })
}

/// Starts a function of the script in the smallest VM, lets the control plane call it, and returns its address.
fn start_server(site: &Site<'_>, function: &str) -> anyhow::Result<String> {
    allow(site, json!({"from": {"cidr": "10.88.0.1/32"}, "to": {"workload": "default", "port": 7000}}))?;

    let mut container = python(function);
    container["resources"] = json!({"limits": {"memory": "64Mi"}});
    container["readinessProbe"] = json!({"exec": {"command": ["test", "-e", "/tmp/listening"]}, "timeoutSeconds": 10});
    let metadata = json!({"name": POD, "annotations": {"nova.io/ports": r#"[{"port": 7000, "mode": "tcp"}]"#}});
    site.apply("v1", "Pod", metadata, pod_spec(container))?;
    site.cluster.kubectl_wait(&format!("wait -n {} pod/{POD} --for=condition=Ready", site.namespace))?;

    field(site, ".status.podIP")
}

fn check_stalled_pod(site: &Site<'_>, available_before_kib: usize) -> anyhow::Result<()> {
    wait_until("the connections have stalled", || {
        let log = site.cluster.log("flood");
        ensure!(log.contains("stalled"), "{log}");
        Ok(())
    })?;

    let connections = site.cluster.kubectl(&format!("logs -n {} {POD}", site.namespace))?.lines().count();
    ensure!(connections >= MIN_CONNECTIONS, "only {connections} connections reached the app");

    let used_kib = available_before_kib.saturating_sub(available_kib(site)?);
    println!("{connections} stalled connections hold {used_kib} of the guest's {available_before_kib} free KiB");

    // Kata's kernel does not count OOM kills, but the app would be the victim, and is never restarted.
    let phase = field(site, ".status.phase")?;
    ensure!(phase == "Running", "the pod is {phase}");
    Ok(())
}

fn available_kib(site: &Site<'_>) -> anyhow::Result<usize> {
    let kib = site.cluster.exec(site.namespace, POD, "awk '/^MemAvailable:/ { print $2 }' /proc/meminfo")?;
    Ok(kib.trim().parse()?)
}

/// Probes with the default timeout of one second, while four processes compete for the VM's only CPU.
pub(super) fn probe_busy_app(cluster: &Cluster) -> anyhow::Result<()> {
    let app = "echo >/tmp/live; for n in 1 2 3 4; do while :; do :; done & done; exec httpd -f -v -p 8080 -h /tmp";
    let container = json!({
        "name": "main", "image": IMAGE, "command": ["sh", "-c", app],
        "resources": {"limits": {"cpu": "800m", "memory": "64Mi"}},
        "startupProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "failureThreshold": 120},
        "livenessProbe": {"httpGet": {"port": 8080, "path": "/live"}, "periodSeconds": 1},
    });

    Site::run_empty(cluster, "busy", |site| {
        site.apply("v1", "Pod", json!({"name": POD}), pod_spec(container))?;
        cluster.kubectl_wait(&format!("wait -n {} pod/{POD} --for=condition=Ready", site.namespace))?;

        wait_until("the app has been probed", || {
            let log = cluster.kubectl(&format!("logs -n {} {POD}", site.namespace))?;
            ensure!(log.matches("response:200").count() >= MIN_PROBES, "{log}");
            Ok(())
        })?;

        let cpus = cluster.exec(site.namespace, POD, "nproc")?;
        ensure!(cpus.trim() == "1", "the VM has {cpus} CPUs");

        let events = cluster.kubectl(&format!("events -n {} --types=Warning", site.namespace))?;
        ensure!(!events.contains("Liveness probe"), "{events}");
        Ok(())
    })
}

/// Runs a Job that exits with full buffers. Its server starts to read only when the sandbox is being stopped.
pub(super) fn deliver_last_data(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.on("control", "rm -f /var/log/sink /run/sink-reads")?;
    cluster.start_program("sink", ["python3", "-uc", SCRIPT, "sink"])?;

    let result = Site::run_empty(cluster, "last-data", upload_and_exit);
    cluster.stop_program("sink")?;
    result
}

fn upload_and_exit(site: &Site<'_>) -> anyhow::Result<()> {
    let cluster = site.cluster;
    let sink = json!({"external": "sink.lab.test", "port": 7000, "addresses": ["10.88.0.1/32"]});
    allow(site, json!({"from": {"workload": "default"}, "to": sink}))?;

    let template = json!({"spec": pod_spec(python("upload"))});
    site.apply("batch/v1", "Job", json!({"name": POD}), json!({"backoffLimit": 0, "template": template}))?;

    wait_until("the Job uploads", || {
        ensure!(cluster.log("sink").contains("accepted"), "the sink has no connection");
        Ok(())
    })?;

    let uid = query(cluster, &format!("pods -n {}", site.namespace), ".items[0].metadata.uid")?.concat();
    let filter = format!(r#"labels."io.kubernetes.pod.uid"=={uid},labels."io.cri-containerd.kind"==sandbox"#);
    let sandbox = cluster.on(NODES[0], &format!("ctr --namespace k8s.io containers list --quiet '{filter}'"))?;
    ensure!(sandbox.lines().count() == 1, "the Job has these sandboxes: {sandbox}");

    // This waits on the node, where the delay is in the time of the relay's timeout.
    let stopping = format!("StopPodSandbox for ..{}", sandbox.trim());
    let wait = format!("until grep -q '{stopping}' /var/log/containerd; do sleep 0.1; done");
    cluster.on(NODES[0], &format!("timeout 120 sh -c \"{wait}\"; sleep {}", STOP_DELAY.as_secs()))?;
    cluster.on("control", "touch /run/sink-reads")?;

    cluster.kubectl_wait(&format!("wait -n {} job/{POD} --for=condition=Complete", site.namespace))?;
    let sent = cluster.kubectl(&format!("logs -n {} job/{POD}", site.namespace))?;
    let received = wait_until("the upload has ended", || {
        let log = cluster.log("sink");
        Ok(log.split_once("received ").context("the sink still reads")?.1.to_owned())
    })?;

    ensure!(received == sent, "the Job sent {sent} bytes, and the sink received {received}");
    Ok(())
}

fn allow(site: &Site<'_>, rule: Value) -> anyhow::Result<()> {
    site.apply("nova.io/v1alpha1", "Policy", json!({"name": POD}), json!({"rules": [rule]}))
}

fn python(function: &str) -> Value {
    json!({"name": "main", "image": "localhost/python:1", "command": ["python3", "-uc", SCRIPT, function]})
}

fn pod_spec(container: Value) -> Value {
    json!({
        "runtimeClassName": "nova", "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
        "containers": [container],
    })
}

fn field(site: &Site<'_>, path: &str) -> anyhow::Result<String> {
    Ok(query(site.cluster, &format!("pod {POD} -n {}", site.namespace), path)?.concat())
}
