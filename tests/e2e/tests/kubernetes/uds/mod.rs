//! Tests Unix socket delivery on a real kubelet: the chart, the CSI driver, its broker, a rootless supervisor and
//! clients.
//!
//! ```text
//! client --mTLS--> nova-supervisor --request--> nova-uds-csi (DaemonSet) --connect--> app socket
//! in the pod's directory
//! ```

mod admission;
mod cluster;
mod supervisor;

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, bail, ensure};
use nova_e2e::kubernetes::{Cluster, IMAGE, TIMEOUT};
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::lab::spawn::run;
use nova_e2e::lab::wait_for;
use nova_proto::uds::{DRIVER, ROOT};
use serde_json::{Value, json};

use self::supervisor::{SOCKET, Supervisor};

/// Group that owns the app sockets.
const GROUP: u32 = 2000;
const EVENTS: &str = "/api/v1/namespaces/default/events";

/// State shared by all cases.
struct Fixture {
    node: Cluster,
    supervisor: Supervisor,
}

type Case = fn(&mut Fixture) -> anyhow::Result<()>;

/// Test cases, run in this order on one node.
const CASES: [(&str, Case); 10] = [
    ("the API server accepts the chart", accepts_manifests),
    ("without the driver, a pod stays pending with an event that names it", waits_for_driver),
    ("the driver registers and the pending pod starts", registers_driver),
    ("a client reaches an app's Unix socket through a rootless supervisor", serves_over_unix_socket),
    ("a pod's directory is mounted nosymfollow in every mount namespace", mounts_with_nosymfollow),
    ("a pod without fsGroup stays pending with an event that gives the remedy", requires_fs_group),
    ("replacing the driver and restarting the kubelet lose no request", survives_restarts_without_loss),
    ("apps stay reachable when the kubelet cannot reach the API and rejects the driver", survives_api_outage),
    ("after a reboot the pod is served again", survives_reboot),
    ("a deleted pod is cleaned up, even if the driver was down", cleans_up_deleted_pod),
];

#[test]
#[ignore = "needs root and Kubernetes"]
fn delivery_on_kubelet() -> anyhow::Result<()> {
    let stage = Artifacts::from_env()?;
    let mut fixture = start(&stage)?;
    for (name, case) in CASES {
        println!("{name}");
        case(&mut fixture).context(name)?;
    }
    admission::rejects_invalid_objects(&fixture.node).context(admission::CASE)
}

fn start(stage: &Artifacts) -> anyhow::Result<Fixture> {
    let ipam = json!({"type": "host-local", "ranges": [[{"subnet": "10.64.3.0/26"}]]});
    let network = json!({"cniVersion": "1.0.0", "name": "nova", "plugins": [{"type": "nova-cni", "ipam": ipam}]});
    Ok(Fixture { supervisor: Supervisor::new(stage, cluster::BROKER)?, node: Cluster::one_node(stage, &network)? })
}

/// Returns a typical unprivileged pod that serves on a socket in one of the driver's volumes. It also prints its
/// mounts.
fn app_pod(node: &Cluster, group: Option<u32>) -> Value {
    let command = format!("cat /proc/mounts; exec nova-lab app --listen unix:/sockets/{SOCKET}");
    let mut pod = json!({
        "securityContext": {"runAsNonRoot": true, "runAsUser": 1000, "runAsGroup": 1000},
        "containers": [{
            "name": "app", "image": IMAGE, "command": ["sh", "-c", command],
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": "uds", "mountPath": "/sockets"}],
        }],
        "volumes": [{"name": "uds", "csi": {"driver": DRIVER}}],
    });

    if let Some(group) = group {
        pod["securityContext"]["fsGroup"] = json!(group);
    }

    node.mount_binaries(&mut pod);
    pod
}

fn accepts_manifests(fixture: &mut Fixture) -> anyhow::Result<()> {
    cluster::apply(&fixture.node)
}

fn waits_for_driver(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.node.create_pod("first", app_pod(&fixture.node, Some(GROUP)))?;
    stays_pending(
        &fixture.node,
        "first",
        &format!("driver name {DRIVER} not found in the list of registered CSI drivers"),
    )
}

/// Waits until mounting the pod's volume has failed twice with `expected` in the message. The pod must have no address
/// yet, because networking is set up after volumes.
fn stays_pending(node: &Cluster, name: &str, expected: &str) -> anyhow::Result<()> {
    wait_for(&format!("mounting the volume of pod {name} fails twice"), TIMEOUT, || {
        let events = node.request("GET", &format!("{EVENTS}?fieldSelector=involvedObject.name={name}"), None)?;
        let is_match = |event: &&Value| {
            event["reason"] == "FailedMount"
                && event["message"].as_str().is_some_and(|message| message.contains(expected))
        };

        let events: Vec<&Value> = events["items"].as_array().into_iter().flatten().collect();
        let count: u64 = events.iter().copied().filter(is_match).filter_map(|event| event["count"].as_u64()).sum();
        ensure!(count > 1, "{count} matching events in {events:#?}");
        Ok(())
    })?;

    let status = node.pod(name)?.context("pod not found")?["status"].take();
    ensure!(status["phase"] == "Pending" && status["podIP"].is_null(), "{status}");
    Ok(())
}

fn registers_driver(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.node.start_controllers("daemonset,serviceaccount")?;
    fixture.node.start_scheduler()?;
    cluster::wait_registered(&fixture.node)?;
    fixture.node.wait_running("first").map(drop)
}

fn serves_over_unix_socket(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.supervisor.start(&fixture.node)?;
    fixture.supervisor.serve(&fixture.node, &fixture.node.wait_running("first")?)
}

fn mounts_with_nosymfollow(fixture: &mut Fixture) -> anyhow::Result<()> {
    let node = &fixture.node;
    let uid = uid(&node.wait_running("first")?)?;
    let dir = format!("{ROOT}/{uid}");
    let supervisor = fs::read_to_string(node.path("/run/supervisor.pid"))?.trim().to_owned();

    for (label, pid) in
        [("the node", "1".to_owned()), ("the driver", find_pid(node, "nova-uds-csi")?), ("the supervisor", supervisor)]
    {
        let table = mounts(node, &pid)?;
        let flags: Vec<&str> = table.lines().filter_map(|line| flags_at(line, &dir)).collect();
        println!("{label} has {flags:?}");
        ensure!(matches!(flags.as_slice(), [flags] if flags.contains("nosymfollow")), "{label}: {flags:?}");
    }

    // The container runtime remounts the directory for the app with its own mount flags. Filesystem options are
    // preserved.
    let logs = node.logs("first")?;
    let app_mount = logs.lines().find(|line| line.contains(" /sockets tmpfs ")).with_context(|| logs.clone())?;
    for option in ["mode=2770", "gid=2000", "size=1024k", "nr_inodes=64"] {
        ensure!(app_mount.contains(option), "{option}: {app_mount}");
    }

    Ok(())
}

/// Returns the mount flags if this `mountinfo` line is for `dir`.
fn flags_at<'a>(line: &'a str, dir: &str) -> Option<&'a str> {
    let mut fields = line.split(' ').skip(4);
    (fields.next() == Some(dir)).then(|| fields.next()).flatten()
}

fn mounts(node: &Cluster, pid: &str) -> anyhow::Result<String> {
    let file = format!("/proc/{pid}/mountinfo");
    fs::read_to_string(node.path(&file)).context(file)
}

/// Returns the PID of the process named `name` on the node.
fn find_pid(node: &Cluster, name: &str) -> anyhow::Result<String> {
    let processes = fs::read_dir(node.path("/proc"))?.flatten();
    let is_match = |path: &PathBuf| fs::read_to_string(path.join("comm")).is_ok_and(|comm| comm.trim_end() == name);
    let found =
        processes.map(|entry| entry.path()).find(is_match).with_context(|| format!("process {name} not found"))?;
    Ok(found.file_name().context("path has no PID")?.to_string_lossy().into_owned())
}

fn uid(pod: &Value) -> anyhow::Result<String> {
    pod["metadata"]["uid"].as_str().map(str::to_owned).context("pod has no UID")
}

fn requires_fs_group(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.node.create_pod("without", app_pod(&fixture.node, None))?;
    stays_pending(&fixture.node, "without", "securityContext.fsGroup")?;
    fixture.node.delete_pod("without")
}

fn survives_restarts_without_loss(fixture: &mut Fixture) -> anyhow::Result<()> {
    let node = &fixture.node;
    let supervisor = &fixture.supervisor;

    let pod = node.wait_running("first")?;
    let stop = AtomicBool::new(false);
    let (restarted, outcome) = std::thread::scope(|scope| {
        let load = scope.spawn(|| supervisor.run_load(node, &pod, &stop));
        let restarted = restart_components(node);
        stop.store(true, Ordering::Relaxed);
        (restarted, load.join())
    });

    restarted?;
    let outcome = outcome.map_err(|_| anyhow::anyhow!("client thread panicked"))??;
    println!("load during two driver replacements and a kubelet restart: {outcome:?}");
    ensure!(outcome.succeeded > 100 && outcome.lost() == 0, "{outcome:?}");

    // The restarted kubelet has republished the existing volume. A second mount stacked on the first would block the
    // pod's termination.
    let uid = uid(&pod)?;
    let table = mounts(node, "1")?;
    for mount_point in
        [format!("{ROOT}/{uid}"), format!("/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~csi/uds/mount")]
    {
        let count = table.lines().filter(|line| flags_at(line, &mount_point).is_some()).count();
        ensure!(count == 1, "{count} mounts at {mount_point}:\n{table}");
    }

    Ok(())
}

/// Replaces the driver, restarts the kubelet and replaces the driver again. A test pod checks that volumes can still be
/// created and removed.
fn restart_components(node: &Cluster) -> anyhow::Result<()> {
    let try_pod = || {
        node.create_pod("other", app_pod(node, Some(GROUP)))?;
        node.wait_running("other")?;
        node.delete_pod("other")
    };

    cluster::replace_driver(node, || Ok(()))?;
    node.restart_kubelet()?;
    try_pod()?;
    cluster::replace_driver(node, || Ok(()))?;
    try_pod()
}

fn survives_api_outage(fixture: &mut Fixture) -> anyhow::Result<()> {
    let node = &fixture.node;
    let pod = fixture.node.wait_running("first")?;
    let program = Artifacts::from_env()?.binary("nova-uds-csi");
    let ready = || node.command(&program).arg("--ready").output().context("failed to query driver readiness");

    // The first service IP is in the API server's certificate, but is not yet assigned to an interface.
    run(node.command("sed").args(["--in-place", "s/10.88.0.1/10.96.0.1/", "/run/kubernetes/kubelet.kubeconfig"]))?;
    node.restart_kubelet()?;

    wait_for("the kubelet rejects the driver", TIMEOUT, || {
        let output = ready()?;
        ensure!(String::from_utf8_lossy(&output.stdout).contains("the kubelet rejected the driver"), "{output:?}");
        Ok(())
    })?;

    fixture.supervisor.serve(node, &pod)?;
    run(node.command("ip").args(["address", "add", "10.96.0.1/32", "dev", "lo"]))?;

    wait_for("the kubelet registers the driver", TIMEOUT, || {
        let output = ready()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    })
}

fn survives_reboot(fixture: &mut Fixture) -> anyhow::Result<()> {
    let container_id = |pod: &Value| pod["status"]["containerStatuses"][0]["containerID"].clone();
    let before = fixture.node.wait_running("first")?;

    // After the reboot, the kubelet finds this pod's volume on disk with nothing mounted on it.
    fixture.node.create_pod("forgotten", app_pod(&fixture.node, Some(GROUP)))?;
    let forgotten = uid(&fixture.node.wait_running("forgotten")?)?;
    fixture.node.request("DELETE", "/api/v1/namespaces/default/pods/forgotten?gracePeriodSeconds=0", None)?;
    fixture.node.reboot()?;
    fixture.node.start_controllers("daemonset,serviceaccount")?;
    fixture.node.start_scheduler()?;

    let after = wait_for("the pod runs again", TIMEOUT, || {
        let after = fixture.node.wait_running("first")?;
        ensure!(container_id(&before) != container_id(&after), "the API still shows the old container");
        Ok(after)
    })?;

    fixture.supervisor.start(&fixture.node)?;
    fixture.supervisor.serve(&fixture.node, &after)?;
    wait_for_cleanup(&fixture.node, &forgotten)
}

fn cleans_up_deleted_pod(fixture: &mut Fixture) -> anyhow::Result<()> {
    let uid = uid(&fixture.node.wait_running("first")?)?;
    ensure!(!leftovers(&fixture.node, &uid)?.is_empty(), "leak detection is broken: found nothing for a running pod");
    cluster::replace_driver(&fixture.node, || fixture.node.delete_pod("first"))?;
    wait_for_cleanup(&fixture.node, &uid)
}

fn wait_for_cleanup(node: &Cluster, uid: &str) -> anyhow::Result<()> {
    wait_for("the pod's directories and mounts are removed", TIMEOUT, || match leftovers(node, uid)? {
        remaining if remaining.is_empty() => Ok(()),
        remaining => bail!("{remaining:#?}"),
    })
}

/// Returns the directories and mounts of a pod that exist on the node.
fn leftovers(node: &Cluster, uid: &str) -> anyhow::Result<Vec<String>> {
    let dirs = [format!("{ROOT}/{uid}"), format!("/var/lib/kubelet/pods/{uid}")];
    let table = mounts(node, "1")?;
    let mounted = table.lines().filter(|line| line.contains(uid)).map(str::to_owned);
    Ok(dirs.into_iter().filter(|dir| node.path(dir).exists()).chain(mounted).collect())
}
