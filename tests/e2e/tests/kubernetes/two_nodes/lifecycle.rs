//! The life of a pod under the Pod Security level `restricted`: probes, init containers, sidecars, restarts and
//! termination. `client` calls `app`, which calls `echo`.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, wait_until};
use serde_json::{Value, json};

use super::query;

const NS: &str = "lifecycle";
const NODE: &str = "node-2";
const CALL: &str = "python3 /app/lifecycle.py call";
const APP_PORTS: [u16; 4] = [8080, 3128, 8082, 8083];

pub(super) fn run(cluster: &Cluster) -> anyhow::Result<()> {
    let cases =
        [job, bind_addresses, isolation, interception, late_port, liveness, relay_failure, containerd, termination];
    let result = deploy(cluster).and_then(|()| cases.iter().try_for_each(|case| case(cluster)));
    let result = result.with_context(|| cluster.kubectl(&format!("events -n {NS}")).unwrap_or_default());
    cluster.kubectl(&format!("delete pods --all -n {NS} --grace-period=1"))?;
    cluster.kubectl(&format!("delete namespace {NS} --timeout=5m"))?;
    result
}

fn deploy(cluster: &Cluster) -> anyhow::Result<()> {
    let labels = json!({"pod-security.kubernetes.io/enforce": "restricted"});
    cluster.apply(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NS, "labels": labels}}))?;
    cluster.apply(object(
        "v1",
        "ConfigMap",
        "app",
        json!({"data": {"lifecycle.py": include_str!("apps/lifecycle.py")}}),
    ))?;
    wait_until("the ServiceAccount exists", || cluster.get(&format!("serviceaccount default -n {NS}")))?;
    cluster.apply(service("echo", json!([{"name": "http", "port": 80, "targetPort": 8080}])))?;
    expose_app(cluster, &APP_PORTS)?;
    let echo = "echo -n 'echo ' >/dev/shm/index.html; exec httpd -f -p 8080 -h /dev/shm";
    cluster.apply(pod("echo", "node-1", json!({"containers": [container("echo", echo)]})))?;
    cluster.apply(pod("client", "node-1", json!({"containers": [container("client", "exec sleep 1d")]})))?;
    wait_ready(cluster, "echo")?;
    let mut app = container("app", "exec python3 /app/lifecycle.py serve");
    app["env"] = json!([{"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}]);
    let probe = |kind: &str, action: Value, period, failures| json!({kind: action, "periodSeconds": period, "failureThreshold": failures, "timeoutSeconds": 30});
    app["startupProbe"] = probe("tcpSocket", json!({"port": 8083}), 1, 300);
    app["readinessProbe"] = probe("grpc", json!({"port": 9000}), 3, 10);
    app["livenessProbe"] = probe("httpGet", json!({"port": 8080, "path": "/healthz"}), 3, 2);
    app["livenessProbe"]["terminationGracePeriodSeconds"] = 1.into();
    let mut app = pod("app", NODE, json!({"containers": [app], "terminationGracePeriodSeconds": 300}));
    app["metadata"]["annotations"]["nova.io/ports"] = r#"[{"port": 8083, "loopback": true}]"#.into();
    cluster.apply(app)?;
    ["client", "app"].iter().try_for_each(|pod| wait_ready(cluster, pod))?;
    wait_serving(cluster)
}

/// Each container's first call must succeed, since nothing is retried.
fn job(cluster: &Cluster) -> anyhow::Result<()> {
    let mut sidecar =
        container("sidecar", &format!("{CALL} http://echo >/dev/shm/index.html; httpd -f -p 81 -h /dev/shm"));
    sidecar["restartPolicy"] = "Always".into();

    sidecar["startupProbe"] = json!({
        "exec": {"command": ["wget", "-qO-", "http://localhost:81"]},
        "periodSeconds": 1, "failureThreshold": 300, "timeoutSeconds": 30,
    });

    let main = container("main", &format!("{CALL} http://localhost:81 && {CALL} http://echo.{NS}.svc"));
    let init = container("init", &format!("{CALL} http://echo"));
    let spec = json!({"restartPolicy": "Never", "initContainers": [init, sidecar], "containers": [main]});
    let template = json!({"spec": pod("job", NODE, spec)["spec"]});
    cluster.apply(object("batch/v1", "Job", "job", json!({"spec": {"backoffLimit": 0, "template": template}})))?;
    let outcome = wait_until("the Job ends", || {
        query(cluster, &format!("job job -n {NS}"), ".status.conditions[*].type")?.pop().context("still running")
    })?;
    let log = cluster.kubectl(&format!("logs -n {NS} job/job --all-containers"))?;
    ensure!(!outcome.starts_with("Fail") && log.matches("echo ").count() == 3, "{outcome}: {log}");
    cluster.kubectl(&format!("wait -n {NS} job/job --for=condition=Complete --timeout=5m")).map(drop)
}

fn bind_addresses(cluster: &Cluster) -> anyhow::Result<()> {
    APP_PORTS.iter().try_for_each(|port| expect_response(cluster, &format!("app:{port}"), "running"))
}

/// The container sees neither the helpers nor their sockets, and cannot change nova's files.
fn isolation(cluster: &Cluster) -> anyhow::Result<()> {
    let script = "ls /sys/class/net /.nova; cat /proc/[0-9]*/comm | grep -c 'nova-\\(init\\|relay\\)' || true
                  find / -xdev -type s 2>/dev/null | wc -l; grep -c ' /.nova[/a-z]* [^ ]* ro,' /proc/mounts";
    let output = cluster.exec(NS, "client", script)?;
    let words: Vec<_> = output.split_whitespace().collect();
    ensure!(words == ["/.nova:", "bin", "trust", "/sys/class/net:", "eth0", "lo", "0", "0", "2"], "{output}");

    let uid = field(cluster, "app", ".metadata.uid")?;
    let cgroups = cluster.on(NODE, &format!("cat /proc/{}/cgroup", relay_pid(cluster, &uid)?))?;
    ensure!(cgroups.contains(&format!("pod{uid}/nova")), "{cgroups}");
    Ok(())
}

/// The client verifies the supervisor's certificate, and so receives the denial as an HTTP response.
fn interception(cluster: &Cluster) -> anyhow::Result<()> {
    let error = cluster.exec(NS, "client", &format!("{CALL} https://api.example.com/denied")).err();
    let error = format!("{:#}", error.context("the request was allowed")?);
    ensure!(error.contains("HTTP Error 403"), "{error}");
    Ok(())
}

fn late_port(cluster: &Cluster) -> anyhow::Result<()> {
    let before = field(cluster, "app", ".status.containerStatuses[0].containerID")?;
    expose_app(cluster, &[&APP_PORTS[..], &[8084]].concat())?;
    wait_until("the new port is served", || expect_response(cluster, "app:8084", "running"))?;
    ensure!(field(cluster, "app", ".status.containerStatuses[0].containerID")? == before, "the pod was restarted");
    Ok(())
}

fn liveness(cluster: &Cluster) -> anyhow::Result<()> {
    expect_restart(cluster, || expect_response(cluster, "app:8080/break", "running"))
}

/// The kubelet creates another sandbox for the same pod.
fn relay_failure(cluster: &Cluster) -> anyhow::Result<()> {
    let uid = field(cluster, "app", ".metadata.uid")?;
    let pid = relay_pid(cluster, &uid)?;

    // The kubelet waits for the old container, which ignores SIGTERM.
    let exit = "sleep 1; for pid in $(cat /sys/fs/cgroup/pids/kubepods/*/podUID/*/cgroup.procs); do
                  grep -qs python /proc/$pid/comm && touch /proc/$pid/root/dev/shm/exit; done; true";
    expect_restart(cluster, || {
        cluster.on(NODE, &format!("kill -KILL {pid}; {}", exit.replace("UID", &uid))).map(drop)
    })?;
    ensure!(relay_pid(cluster, &uid)? != pid);
    Ok(())
}

/// Restarts containerd, first without the handler's CNI directory.
fn containerd(cluster: &Cluster) -> anyhow::Result<()> {
    let edit = |script: &str| {
        let files = "$(grep -rl /etc/cni/nova.d /etc/containerd)";
        cluster.on(NODE, &format!("sed -i '{script}' {files} && systemctl restart containerd"))
    };

    edit("s/^ *cni_conf_dir.*nova.d.*/#&/")?;
    let refused = cluster.apply(pod("late", NODE, json!({"containers": [container("late", "exec sleep 1d")]})));
    let refused = refused.and_then(|()| wait_event(cluster, "late", "interface eth0 would bypass the supervisor"));
    edit("s/^#\\( *cni_conf_dir\\)/\\1/")?;
    refused?;
    expect_response(cluster, "app:8080/call", "echo running")?;

    // A sandbox that started while the plugin was reconnecting is replaced, so wait for a call.
    wait_until("the new pod can call", || cluster.exec(NS, "late", &format!("{CALL} http://echo"))).map(drop)
}

/// Follows the restart of containerd, which therefore does not report that the sandbox stops.
fn termination(cluster: &Cluster) -> anyhow::Result<()> {
    let uid = field(cluster, "app", ".metadata.uid")?;
    cluster.kubectl(&format!("delete pod app -n {NS} --wait=false"))?;
    wait_until("the app serves and calls after SIGTERM", || {
        expect_response(cluster, "app:8080/call", "echo terminating")
    })?;
    cluster.exec(NS, "app", "touch /dev/shm/exit").ok();
    let is_gone = format!("! test -e /run/nova/guests/{uid} && ! grep -qs {uid} /proc/[0-9]*/cgroup");
    wait_until("the pod's helpers and files are gone", || cluster.on(NODE, &is_gone)).map(drop)
}

fn expect_restart(cluster: &Cluster, cause: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let container = || field(cluster, "app", ".status.containerStatuses[0].containerID");
    let before = container()?;
    cause()?;
    wait_until("the container restarts", || (container()? != before).then_some(()).context("same container"))?;
    wait_serving(cluster)
}

fn wait_serving(cluster: &Cluster) -> anyhow::Result<()> {
    wait_until("the app serves and calls out", || expect_response(cluster, "app:8080/call", "echo running"))
}

fn expect_response(cluster: &Cluster, target: &str, expected: &str) -> anyhow::Result<()> {
    let response = cluster.exec(NS, "client", &format!("timeout 60 wget -qO- http://{target}"))?;
    ensure!(response.trim() == expected, "{target} responded {response:?}, not {expected:?}");
    Ok(())
}

fn wait_ready(cluster: &Cluster, pod: &str) -> anyhow::Result<()> {
    cluster.kubectl(&format!("wait -n {NS} pod/{pod} --for=condition=Ready --timeout=5m")).map(drop)
}

fn wait_event(cluster: &Cluster, pod: &str, text: &str) -> anyhow::Result<()> {
    wait_until(text, || {
        let events = cluster.kubectl(&format!("events -n {NS} --for=pod/{pod}"))?;
        events.contains(text).then_some(()).context(events)
    })
}

fn field(cluster: &Cluster, pod: &str, path: &str) -> anyhow::Result<String> {
    query(cluster, &format!("pod {pod} -n {NS}"), path)?.pop().with_context(|| format!("{pod} has no {path}"))
}

fn relay_pid(cluster: &Cluster, uid: &str) -> anyhow::Result<u32> {
    let procs = format!("$(cat /sys/fs/cgroup/pids/kubepods/*/pod{uid}/nova/cgroup.procs)");
    let script = format!("for pid in {procs}; do if grep -q nova-relay /proc/$pid/comm; then echo $pid; fi; done");
    Ok(cluster.on(NODE, &script)?.trim().parse()?)
}

/// Applies the Service `app` with `ports`, and the Policy.
fn expose_app(cluster: &Cluster, ports: &[u16]) -> anyhow::Result<()> {
    let port = |port| json!({"name": format!("http-{port}"), "port": port});
    cluster.apply(service("app", ports.iter().map(port).collect()))?;

    let from = json!({"workload": "default"});
    let rule = |(name, port): (&str, u16)| json!({"from": from, "to": {"service": name, "port": port}});
    let mut rules: Vec<_> =
        [("echo", 80)].into_iter().chain(ports.iter().map(|port| ("app", *port))).map(rule).collect();
    rules.push(json!({
        "id": "intercept", "from": from, "to": {"external": "api.example.com", "port": 443}, "tls": "intercept",
        "http": {"methods": ["GET"], "paths": ["/allowed"]},
    }));

    cluster.apply(object("nova.io/v1alpha1", "Policy", "lifecycle", json!({"spec": {"rules": rules}})))
}

fn service(name: &str, ports: Value) -> Value {
    // Terminating pods stay reachable through it.
    let spec = json!({"selector": {"app": name}, "ports": ports, "publishNotReadyAddresses": true});
    object("v1", "Service", name, json!({"spec": spec}))
}

fn pod(name: &str, node: &str, mut spec: Value) -> Value {
    spec["runtimeClassName"] = "nova-runc".into();
    spec["nodeName"] = node.into();
    spec["volumes"] = json!([{"name": "app", "configMap": {"name": "app"}}]);

    // The relay's own UID is nothing special.
    spec["securityContext"] =
        json!({"runAsNonRoot": true, "runAsUser": 64001, "seccompProfile": {"type": "RuntimeDefault"}});
    if spec["terminationGracePeriodSeconds"].is_null() {
        spec["terminationGracePeriodSeconds"] = 1.into();
    }

    object("v1", "Pod", name, json!({"spec": spec}))
}

fn container(name: &str, script: &str) -> Value {
    json!({
        "name": name, "image": "localhost/python:1", "command": ["sh", "-ec", script],
        "volumeMounts": [{"name": "app", "mountPath": "/app"}],
        "securityContext": {
            "readOnlyRootFilesystem": true, "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
        },
    })
}

fn object(version: &str, kind: &str, name: &str, mut object: Value) -> Value {
    object["apiVersion"] = version.into();
    object["kind"] = kind.into();
    object["metadata"] = json!({"name": name, "namespace": NS, "labels": {"app": name}});
    object
}
