//! Runs pods on a real kubelet and containerd with `nova-cni` as the only network plugin.
//!
//! The containers use runc. Testing how Kata handles a network namespace without interfaces would require Kata itself.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use nova_e2e::kubernetes::{Cluster, IMAGE, TIMEOUT};
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::lab::wait_for;
use serde_json::{Value, json};

use crate::scenario::check_all;

/// The only address in the pod range, so a new pod runs only if the previous one released it.
const ADDRESS: &str = "10.64.3.11";

type Case = fn(&mut Cluster) -> anyhow::Result<()>;

/// Test cases, run in this order on one node.
const CASES: [(&str, Case); 5] = [
    ("a pod has the CNI-assigned address and no interface", has_address_and_no_interface),
    ("a deleted pod's address is reused", reuses_released_address),
    ("a pod keeps running when the kubelet restarts", survives_kubelet_restart),
    ("a pod gets an address again after a reboot", survives_reboot),
    ("a missing IPAM plugin is reported in a pod event", reports_missing_plugin),
];

#[test]
#[ignore = "needs root and Kubernetes"]
fn pods_with_nova_cni() -> anyhow::Result<()> {
    let sysctls = read_sysctls();
    let mut node = start()?;
    check_all(CASES.map(|(name, case)| (name, case(&mut node))))?;
    check_cleanup(node, &sysctls).context("node cleanup")
}

fn start() -> anyhow::Result<Cluster> {
    let range = json!([{"subnet": "10.64.3.0/26", "rangeStart": ADDRESS, "rangeEnd": ADDRESS}]);
    let plugin = json!({"type": "nova-cni", "ipam": {"type": "host-local", "ranges": [range]}});
    Cluster::one_node(&Artifacts::from_env()?, &json!({"cniVersion": "1.0.0", "name": "nova", "plugins": [plugin]}))
}

/// Returns a pod spec that prints its active interfaces. The tunnel devices that the kernel adds to every namespace are
/// down.
fn pod() -> Value {
    let command = ["sh", "-c", "ip -oneline address show up; exec sleep 2147483647"];
    json!({"containers": [{"name": "app", "image": IMAGE, "imagePullPolicy": "Never", "command": command}]})
}

fn wait_running_with_address(node: &Cluster, name: &str) -> anyhow::Result<Value> {
    let pod = node.wait_running(name)?;
    ensure!(pod["status"]["podIP"] == ADDRESS, "unexpected pod status: {}", pod["status"]);
    Ok(pod)
}

fn has_address_and_no_interface(node: &mut Cluster) -> anyhow::Result<()> {
    node.create_pod("first", pod())?;
    wait_running_with_address(node, "first")?;

    let logs = wait_for("the pod prints its interfaces", TIMEOUT, || {
        let logs = node.logs("first")?;
        if logs.contains("127.0.0.1") { Ok(logs) } else { bail!("{logs:?}") }
    })?;
    ensure!(logs.lines().all(|line| line.split_whitespace().nth(1) == Some("lo")), "{logs}");
    Ok(())
}

fn reuses_released_address(node: &mut Cluster) -> anyhow::Result<()> {
    node.delete_pod("first")?;
    node.create_pod("second", pod())?;
    wait_running_with_address(node, "second").map(drop)
}

fn container_id(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]["containerID"]
}

fn survives_kubelet_restart(node: &mut Cluster) -> anyhow::Result<()> {
    let before = wait_running_with_address(node, "second")?;
    node.restart_kubelet()?;

    // The API may still show status from the old kubelet. A host-network pod needs no address, and running one proves
    // that the new kubelet is up.
    let mut other = pod();
    other["hostNetwork"] = json!(true);
    node.create_pod("other", other)?;
    node.wait_running("other")?;
    node.delete_pod("other")?;
    let after = wait_running_with_address(node, "second")?;
    ensure!(container_id(&before) == container_id(&after), "the container was restarted");
    Ok(())
}

fn survives_reboot(node: &mut Cluster) -> anyhow::Result<()> {
    let before = wait_running_with_address(node, "second")?;
    node.reboot()?;
    wait_for("the pod runs again", TIMEOUT, || {
        let after = wait_running_with_address(node, "second")?;
        ensure!(container_id(&before) != container_id(&after), "the API still shows the old container");
        Ok(())
    })
}

fn reports_missing_plugin(node: &mut Cluster) -> anyhow::Result<()> {
    node.delete_pod("second")?;
    let plugin = node.path("/opt/cni/bin/host-local");
    let moved = node.path("/opt/cni/host-local");
    std::fs::rename(&plugin, &moved)?;
    node.create_pod("third", pod())?;
    let event = node.wait_event("third", "FailedCreatePodSandBox");
    std::fs::rename(&moved, &plugin)?;
    let event = event?;
    ensure!(event.contains("plugin host-local not found"), "{event}");
    node.delete_pod("third")
}

/// Returns the host-wide sysctls that the kubelet tries to set.
fn read_sysctls() -> Vec<Option<String>> {
    let read = |name| std::fs::read_to_string(Path::new("/proc/sys").join(name)).ok();
    ["kernel/panic", "kernel/panic_on_oops", "vm/overcommit_memory", "vm/panic_on_oom"].map(read).into()
}

fn check_cleanup(node: Cluster, sysctls_before: &[Option<String>]) -> anyhow::Result<()> {
    let dir = node.dir()?;
    let name = dir.file_name().context("node directory has no name")?;
    let leftovers = || -> anyhow::Result<Vec<PathBuf>> {
        let hierarchies = std::fs::read_dir("/sys/fs/cgroup")?.flatten().map(|entry| entry.path());
        let cgroups = hierarchies.chain([PathBuf::from("/sys/fs/cgroup")]).map(|hierarchy| hierarchy.join(name));
        Ok(cgroups.chain([dir.clone()]).chain(node_processes(&dir)?).filter(|path| path.exists()).collect())
    };
    ensure!(leftovers()?.len() > 5, "leak detection is broken, found only {:?}", leftovers()?);

    drop(node);
    ensure!(leftovers()?.is_empty(), "{:?}", leftovers()?);
    ensure!(read_sysctls() == sysctls_before, "host sysctls were changed");
    Ok(())
}

/// Returns the node's processes, identified by its directory in their environment.
fn node_processes(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let name = dir.as_os_str().as_encoded_bytes();
    let mentions_dir = |process: &PathBuf| {
        let environment = std::fs::read(process.join("environ")).unwrap_or_default();
        environment.windows(name.len()).any(|window| window == name)
    };
    Ok(std::fs::read_dir("/proc")?.flatten().map(|entry| entry.path()).filter(mentions_dir).collect())
}
