//! Delivery to Unix sockets on a real kubelet: the manifests, the driver, its broker, a supervisor that is not root, and callers.
//!
//! ```text
//! caller --mTLS--> nova-supervisor --asks--> nova-uds-csi (a DaemonSet's pod) --connects--> app's socket in its pod's folder
//! ```

mod admission;
mod site;
mod supervisor;

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, bail, ensure};
use nova_e2e::kubernetes::{IMAGE, Node, PATIENCE};
use nova_e2e::lab::spawn::run;
use nova_e2e::lab::stage::Stage;
use nova_e2e::lab::wait_for;
use nova_proto::uds::{DRIVER, ROOT};
use serde_json::{Value, json};

use self::supervisor::{SOCKET, Supervisor};

/// The group of the apps' sockets.
const GROUP: u32 = 2000;
const EVENTS: &str = "/api/v1/namespaces/default/events";

/// What all cases share.
struct Lab {
    node: Node,
    supervisor: Supervisor,
}

type Case = fn(&mut Lab) -> anyhow::Result<()>;

/// In this order, on one node.
const CASES: [(&str, Case); 10] = [
    ("the API server takes the manifests", takes_manifests),
    ("while no driver is there, a pod waits and its event names it", waits_for_driver),
    ("the driver registers itself, and the pod that waited starts", registers),
    ("a caller reaches an app's Unix socket through a supervisor that is not root", serves),
    ("in all mount namespaces no link in a pod's folder is followed", carries_flag),
    ("a pod without a group waits, and its event says what to write", refuses_without_group),
    ("replacing the driver and restarting the kubelet lose no request", loses_nothing),
    ("a kubelet that does not reach the API refuses the driver, and apps are called all the same", outlives_api),
    ("after a reboot the pod is served again", survives_reboot),
    ("of a deleted pod nothing is left, also when the driver was away", leaves_nothing),
];

#[test]
#[ignore = "kubernetes: needs root, kubelet and containerd"]
fn delivery_on_kubelet() -> anyhow::Result<()> {
    let stage = Stage::from_env()?;
    let mut lab = start(&stage)?;
    for (name, case) in CASES {
        println!("{name}");
        case(&mut lab).context(name)?;
    }
    admission::refuses(&lab.node, &stage).context(admission::CASE)
}

fn start(stage: &Stage) -> anyhow::Result<Lab> {
    let ipam = json!({"type": "host-local", "ranges": [[{"subnet": "10.64.3.0/26"}]]});
    let network = json!({"cniVersion": "1.0.0", "name": "nova", "plugins": [{"type": "nova-cni", "ipam": ipam}]});
    Ok(Lab { supervisor: Supervisor::new(stage, site::BROKER)?, node: Node::start(stage, &network)? })
}

/// A pod as its author would write it: without any right, and with one volume of the driver, in which it serves. It prints its mounts.
fn app(node: &Node, group: Option<u32>) -> Value {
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
    node.give_programs(&mut pod);
    pod
}

fn takes_manifests(lab: &mut Lab) -> anyhow::Result<()> {
    site::apply(&lab.node)
}

fn waits_for_driver(lab: &mut Lab) -> anyhow::Result<()> {
    lab.node.create_pod("first", app(&lab.node, Some(GROUP)))?;
    stays_pending(&lab.node, "first", &format!("driver name {DRIVER} not found in the list of registered CSI drivers"))
}

/// Waits until a pod's volume was refused with these words, and then again. The pod has no address yet: its network comes after its volumes.
fn stays_pending(node: &Node, name: &str, words: &str) -> anyhow::Result<()> {
    wait_for(&format!("pod {name} is refused its volume twice"), PATIENCE, || {
        let events = node.call("GET", &format!("{EVENTS}?fieldSelector=involvedObject.name={name}"), None)?;
        let is_meant = |event: &&Value| {
            event["reason"] == "FailedMount" && event["message"].as_str().is_some_and(|message| message.contains(words))
        };
        let events: Vec<&Value> = events["items"].as_array().into_iter().flatten().collect();
        let times: u64 = events.iter().copied().filter(is_meant).filter_map(|event| event["count"].as_u64()).sum();
        ensure!(times > 1, "{times} times in {events:#?}");
        Ok(())
    })?;
    let status = node.pod(name)?.context("the pod")?["status"].take();
    ensure!(status["phase"] == "Pending" && status["podIP"].is_null(), "{status}");
    Ok(())
}

fn registers(lab: &mut Lab) -> anyhow::Result<()> {
    lab.node.start_controllers()?;
    site::wait_registered(&lab.node)?;
    lab.node.wait_running("first").map(drop)
}

fn serves(lab: &mut Lab) -> anyhow::Result<()> {
    lab.supervisor.start(&lab.node)?;
    lab.supervisor.serve(&lab.node, &lab.node.wait_running("first")?)
}

fn carries_flag(lab: &mut Lab) -> anyhow::Result<()> {
    let node = &lab.node;
    let uid = uid(&node.wait_running("first")?)?;
    let folder = format!("{ROOT}/{uid}");
    let supervisor = fs::read_to_string(node.path("/run/supervisor.pid"))?.trim().to_owned();
    for (who, process) in
        [("the node", "1".to_owned()), ("the driver", process(node, "nova-uds-csi")?), ("the supervisor", supervisor)]
    {
        let table = mounts(node, &process)?;
        let flags: Vec<&str> = table.lines().filter_map(|line| flags_at(line, &folder)).collect();
        println!("{who} has {flags:?}");
        ensure!(matches!(flags.as_slice(), [flags] if flags.contains("nosymfollow")), "{who}: {flags:?}");
    }
    // The runtime mounts the folder again for the app, with flags of its own. What holds for the file system stays.
    let printed = node.logs("first")?;
    let own = printed.lines().find(|line| line.contains(" /sockets tmpfs ")).with_context(|| printed.clone())?;
    for limit in ["mode=2770", "gid=2000", "size=1024k", "nr_inodes=64"] {
        ensure!(own.contains(limit), "{limit}: {own}");
    }
    Ok(())
}

/// The flags of what is mounted exactly there.
fn flags_at<'a>(line: &'a str, folder: &str) -> Option<&'a str> {
    let mut fields = line.split(' ').skip(4);
    (fields.next() == Some(folder)).then(|| fields.next()).flatten()
}

fn mounts(node: &Node, process: &str) -> anyhow::Result<String> {
    let file = format!("/proc/{process}/mountinfo");
    fs::read_to_string(node.path(&file)).context(file)
}

/// The process of this name on the node.
fn process(node: &Node, name: &str) -> anyhow::Result<String> {
    let processes = fs::read_dir(node.path("/proc"))?.flatten();
    let is_meant = |path: &PathBuf| fs::read_to_string(path.join("comm")).is_ok_and(|comm| comm.trim_end() == name);
    let found = processes.map(|entry| entry.path()).find(is_meant).with_context(|| format!("no {name} runs"))?;
    Ok(found.file_name().context("a process id")?.to_string_lossy().into_owned())
}

fn uid(pod: &Value) -> anyhow::Result<String> {
    pod["metadata"]["uid"].as_str().map(str::to_owned).context("the uid of the pod")
}

fn refuses_without_group(lab: &mut Lab) -> anyhow::Result<()> {
    lab.node.create_pod("without", app(&lab.node, None))?;
    stays_pending(&lab.node, "without", "securityContext.fsGroup")?;
    lab.node.delete_pod("without")
}

fn loses_nothing(lab: &mut Lab) -> anyhow::Result<()> {
    let (node, supervisor) = (&lab.node, &lab.supervisor);
    let pod = node.wait_running("first")?;
    let is_over = AtomicBool::new(false);
    let (disturbed, outcome) = std::thread::scope(|scope| {
        let calls = scope.spawn(|| supervisor.keep_calling(node, &pod, &is_over));
        let disturbed = disturb(node);
        is_over.store(true, Ordering::Relaxed);
        (disturbed, calls.join())
    });
    disturbed?;
    let outcome = outcome.map_err(|_| anyhow::anyhow!("a caller broke"))??;
    println!("while the driver was replaced twice and the kubelet once: {outcome:?}");
    ensure!(outcome.answered > 100 && outcome.lost() == 0, "{outcome:?}");
    // The kubelet has asked again for what was mounted. A second mount on top of the first would keep the pod from ending.
    let (uid, table) = (uid(&pod)?, mounts(node, "1")?);
    for place in [format!("{ROOT}/{uid}"), format!("/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~csi/uds/mount")] {
        let times = table.lines().filter(|line| flags_at(line, &place).is_some()).count();
        ensure!(times == 1, "{times} mounts at {place}:\n{table}");
    }
    Ok(())
}

/// Replaces the driver, then the kubelet, then the driver again. Each time a pod shows that volumes can still be made and removed.
fn disturb(node: &Node) -> anyhow::Result<()> {
    let try_pod = || {
        node.create_pod("other", app(node, Some(GROUP)))?;
        node.wait_running("other")?;
        node.delete_pod("other")
    };
    site::replace_driver(node, || Ok(()))?;
    node.restart_kubelet()?;
    try_pod()?;
    site::replace_driver(node, || Ok(()))?;
    try_pod()
}

fn outlives_api(lab: &mut Lab) -> anyhow::Result<()> {
    let (node, pod) = (&lab.node, lab.node.wait_running("first")?);
    let program = Stage::from_env()?.host("nova-uds-csi");
    let ready = || node.command(&program).arg("--ready").output().context("the driver is asked");
    // The first address of services is in the certificate of the API server, and no interface has it yet.
    run(node.command("sed").args(["--in-place", "s/10.88.0.1/10.96.0.1/", "/run/kubernetes/kubelet.kubeconfig"]))?;
    node.restart_kubelet()?;
    wait_for("the kubelet refuses the driver", PATIENCE, || {
        let said = ready()?;
        ensure!(String::from_utf8_lossy(&said.stdout).contains("the kubelet refuses the driver"), "{said:?}");
        Ok(())
    })?;
    lab.supervisor.serve(node, &pod)?;
    run(node.command("ip").args(["address", "add", "10.96.0.1/32", "dev", "lo"]))?;
    wait_for("the kubelet takes the driver in", PATIENCE, || {
        let said = ready()?;
        ensure!(said.status.success(), "{said:?}");
        Ok(())
    })
}

fn survives_reboot(lab: &mut Lab) -> anyhow::Result<()> {
    let container = |pod: &Value| pod["status"]["containerStatuses"][0]["containerID"].clone();
    let before = lab.node.wait_running("first")?;
    // Of this one the next kubelet finds a volume on its disk that nobody has mounted.
    lab.node.create_pod("forgotten", app(&lab.node, Some(GROUP)))?;
    let forgotten = uid(&lab.node.wait_running("forgotten")?)?;
    lab.node.call("DELETE", "/api/v1/namespaces/default/pods/forgotten?gracePeriodSeconds=0", None)?;
    lab.node.reboot()?;
    lab.node.start_controllers()?;
    let after = wait_for("the pod runs again", PATIENCE, || {
        let after = lab.node.wait_running("first")?;
        ensure!(container(&before) != container(&after), "the API shows the container of before");
        Ok(after)
    })?;
    lab.supervisor.start(&lab.node)?;
    lab.supervisor.serve(&lab.node, &after)?;
    wait_gone(&lab.node, &forgotten)
}

fn leaves_nothing(lab: &mut Lab) -> anyhow::Result<()> {
    let uid = uid(&lab.node.wait_running("first")?)?;
    ensure!(!left(&lab.node, &uid)?.is_empty(), "this test looks for the wrong things");
    site::replace_driver(&lab.node, || lab.node.delete_pod("first"))?;
    wait_gone(&lab.node, &uid)
}

fn wait_gone(node: &Node, uid: &str) -> anyhow::Result<()> {
    wait_for("nothing is left of the pod", PATIENCE, || match left(node, uid)? {
        left if left.is_empty() => Ok(()),
        left => bail!("{left:#?}"),
    })
}

/// Folders and mounts of a pod on the node.
fn left(node: &Node, uid: &str) -> anyhow::Result<Vec<String>> {
    let folders = [format!("{ROOT}/{uid}"), format!("/var/lib/kubelet/pods/{uid}")];
    let table = mounts(node, "1")?;
    let mounted = table.lines().filter(|line| line.contains(uid)).map(str::to_owned);
    Ok(folders.into_iter().filter(|folder| node.path(folder).exists()).chain(mounted).collect())
}
