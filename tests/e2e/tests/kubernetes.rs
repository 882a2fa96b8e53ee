//! Pods on a real kubelet and containerd whose only network is `nova-cni`. Their containers are those of runc: what Kata makes of a
//! network namespace without interfaces needs Kata itself.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use nova_e2e::kubernetes::{IMAGE, Node, TIMEOUT};
use nova_e2e::lab::stage::Artifacts;
use nova_e2e::lab::wait_for;
use serde_json::{Value, json};

use crate::scenario::check_all;

/// The only address that pods can have here: the next pod runs only if the last one gave it back.
const ADDRESS: &str = "10.64.3.11";

type Case = fn(&mut Node) -> anyhow::Result<()>;

/// In this order, on one node.
const CASES: [(&str, Case); 5] = [
    ("a pod has the address that the CNI plugin gave it, and no interface", has_address_and_no_interface),
    ("the address of a deleted pod is given again", reuses_released_address),
    ("a pod keeps running when the kubelet restarts", survives_kubelet_restart),
    ("a pod has an address again after a reboot", survives_reboot),
    ("without the IPAM plugin the pod's event says what is missing", reports_missing_plugin),
];

#[test]
#[ignore = "kubernetes: needs root, kubelet and containerd"]
fn pods_with_nova_cni() -> anyhow::Result<()> {
    let sysctls = read_sysctls();
    let mut node = start()?;
    check_all(CASES.map(|(name, case)| (name, case(&mut node))))?;
    check_cleanup(node, &sysctls).context("the node leaves nothing behind")
}

fn start() -> anyhow::Result<Node> {
    let range = json!([{"subnet": "10.64.3.0/26", "rangeStart": ADDRESS, "rangeEnd": ADDRESS}]);
    let plugin = json!({"type": "nova-cni", "ipam": {"type": "host-local", "ranges": [range]}});
    Node::start(&Artifacts::from_env()?, &json!({"cniVersion": "1.0.0", "name": "nova", "plugins": [plugin]}))
}

/// A pod that prints its interfaces and their addresses. Tunnels that the kernel puts into every namespace are down.
fn pod() -> Value {
    let command = ["sh", "-c", "ip -oneline address show up; exec sleep 2147483647"];
    json!({"containers": [{"name": "app", "image": IMAGE, "imagePullPolicy": "Never", "command": command}]})
}

fn wait_running_with_address(node: &Node, name: &str) -> anyhow::Result<Value> {
    let pod = node.wait_running(name)?;
    ensure!(pod["status"]["podIP"] == ADDRESS, "the API shows {}", pod["status"]);
    Ok(pod)
}

fn has_address_and_no_interface(node: &mut Node) -> anyhow::Result<()> {
    node.create_pod("first", pod())?;
    wait_running_with_address(node, "first")?;
    let logs = wait_for("the pod prints", TIMEOUT, || {
        let logs = node.logs("first")?;
        if logs.contains("127.0.0.1") { Ok(logs) } else { bail!("{logs:?}") }
    })?;
    ensure!(logs.lines().all(|line| line.split_whitespace().nth(1) == Some("lo")), "{logs}");
    Ok(())
}

fn reuses_released_address(node: &mut Node) -> anyhow::Result<()> {
    node.delete_pod("first")?;
    node.create_pod("second", pod())?;
    wait_running_with_address(node, "second").map(drop)
}

fn container_id(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]["containerID"]
}

fn survives_kubelet_restart(node: &mut Node) -> anyhow::Result<()> {
    let before = wait_running_with_address(node, "second")?;
    node.restart_kubelet()?;
    // The API shows what the old kubelet said. A pod on the node's own network needs the new one, and no address.
    let mut other = pod();
    other["hostNetwork"] = json!(true);
    node.create_pod("other", other)?;
    node.wait_running("other")?;
    node.delete_pod("other")?;
    let after = wait_running_with_address(node, "second")?;
    ensure!(container_id(&before) == container_id(&after), "another container runs");
    Ok(())
}

fn survives_reboot(node: &mut Node) -> anyhow::Result<()> {
    let before = wait_running_with_address(node, "second")?;
    node.reboot()?;
    wait_for("the pod runs again", TIMEOUT, || {
        let after = wait_running_with_address(node, "second")?;
        ensure!(container_id(&before) != container_id(&after), "the API shows the container of before");
        Ok(())
    })
}

fn reports_missing_plugin(node: &mut Node) -> anyhow::Result<()> {
    node.delete_pod("second")?;
    let (plugin, moved) = (node.path("/run/cni/bin/host-local"), node.path("/run/cni/host-local"));
    std::fs::rename(&plugin, &moved)?;
    node.create_pod("third", pod())?;
    let event = node.wait_event("third", "FailedCreatePodSandBox");
    std::fs::rename(&moved, &plugin)?;
    let event = event?;
    ensure!(event.contains("IPAM plugin host-local"), "{event}");
    node.delete_pod("third")
}

/// What the kubelet would like to set for the whole machine.
fn read_sysctls() -> Vec<Option<String>> {
    let read = |name| std::fs::read_to_string(Path::new("/proc/sys").join(name)).ok();
    ["kernel/panic", "kernel/panic_on_oops", "vm/overcommit_memory", "vm/panic_on_oom"].map(read).into()
}

fn check_cleanup(node: Node, sysctls_before: &[Option<String>]) -> anyhow::Result<()> {
    let dir = node.dir()?;
    let name = dir.file_name().context("a folder with a name")?;
    let leftovers = || -> anyhow::Result<Vec<PathBuf>> {
        let hierarchies = std::fs::read_dir("/sys/fs/cgroup")?.flatten().map(|entry| entry.path());
        let cgroups = hierarchies.chain([PathBuf::from("/sys/fs/cgroup")]).map(|hierarchy| hierarchy.join(name));
        Ok(cgroups.chain([dir.clone()]).chain(node_processes(&dir)?).filter(|path| path.exists()).collect())
    };
    ensure!(leftovers()?.len() > 5, "this test looks for the wrong things: {:?}", leftovers()?);
    drop(node);
    ensure!(leftovers()?.is_empty(), "{:?}", leftovers()?);
    ensure!(read_sysctls() == sysctls_before, "settings of this machine have changed");
    Ok(())
}

/// Processes that were started for the node: its folder is in their environment.
fn node_processes(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let name = dir.as_os_str().as_encoded_bytes();
    let mentions_dir = |process: &PathBuf| {
        let environment = std::fs::read(process.join("environ")).unwrap_or_default();
        environment.windows(name.len()).any(|window| window == name)
    };
    Ok(std::fs::read_dir("/proc")?.flatten().map(|entry| entry.path()).filter(mentions_dir).collect())
}
