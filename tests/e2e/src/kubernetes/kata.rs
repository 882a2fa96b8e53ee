//! A two-node cluster whose first node has Kata Containers.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{Cluster, NODE_NAME, NODES, enter, output, two_nodes_command};
use crate::lab::artifacts::Artifacts;

/// Factor by which the clocks of an emulated node are slowed, so that the default timeouts of Kubernetes and nova suit
/// it.
const SLOWDOWN: u32 = 10;

/// Whether this process uses an emulated node. Waits have no reference to their cluster.
static IS_EMULATED: AtomicBool = AtomicBool::new(false);

/// PID 1 of the control plane, if this process uses a cluster with Kata.
static CONTROL_PLANE: OnceLock<String> = OnceLock::new();

/// Prints the Kata pods that have failed, and those whose sandbox has failed to start three times.
const FAILED_PODS: &str = r#"
    kubectl get pods,events --all-namespaces --output=json | jq --raw-output '
        [.items[] | select(.spec.runtimeClassName == "nova" and .metadata.deletionTimestamp == null)] as $pods |
        [.items[] | select(.reason == "FailedCreatePodSandBox")] as $errors |
        $pods[] | . as $pod | [$errors[] | select(.involvedObject.uid == $pod.metadata.uid)] as $own |
        if .status.phase == "Failed" then "pod \(.metadata.name) has failed"
        elif .status.podIP == null and ([$own[].count] | add) >= 3 then "pod \(.metadata.name): \($own[-1].message)"
        else empty end'"#;

/// The node that has Kata.
#[derive(Debug, Clone)]
pub struct KataNode {
    /// The directory `opt/kata` of Kata's release tarball.
    pub installation: PathBuf,
    /// The image of the VM that the node runs in. Without one, the node uses this machine's KVM and vsock.
    pub vm_image: Option<PathBuf>,
}

impl KataNode {
    pub(super) fn is_vm(&self) -> bool {
        self.vm_image.is_some()
    }
}

/// Returns the real time in which `duration` passes on the slowest node.
pub fn scaled(duration: Duration) -> Duration {
    if IS_EMULATED.load(Ordering::Relaxed) { duration * SLOWDOWN } else { duration }
}

/// Returns why a Kata pod will not run, if one will not. A wait for it would take up to 50 minutes to time out.
pub(super) fn failed_pod() -> Option<String> {
    let mut command = enter(CONTROL_PLANE.get()?, "bash");
    let report = output(command.args(["-euo", "pipefail", "-c", FAILED_PODS]));

    // The wait itself reports an API server that is down.
    report.inspect_err(|error| println!("{error:#}")).ok().filter(|report| !report.is_empty())
}

impl Cluster {
    /// Like [`Self::two_nodes`], with Kata on the first node.
    pub fn two_nodes_with_kata(stage: &Artifacts, node: KataNode) -> anyhow::Result<Self> {
        let mut command = two_nodes_command(stage)?;
        command.env("KATA", &node.installation);
        if let Some(image) = &node.vm_image {
            command.env("VM_IMAGE", image).env("SLOWDOWN", SLOWDOWN.to_string());
        }

        Ok(Self::start(stage, &mut command)?.with_kata(node))
    }

    /// Declares that the first node of a running cluster has Kata.
    #[must_use]
    pub fn with_kata(mut self, node: KataNode) -> Self {
        IS_EMULATED.fetch_or(node.is_vm(), Ordering::Relaxed);
        CONTROL_PLANE.get_or_init(|| self.init_pids[0].clone());
        self.kata = Some(node);
        self
    }

    /// Returns whether the first node has Kata.
    pub fn has_kata(&self) -> bool {
        self.kata.is_some()
    }

    /// Returns the RuntimeClass under test, which is Kata's if a node has it.
    pub fn class(&self) -> &'static str {
        self.class_on(NODE_NAME)
    }

    /// Returns the RuntimeClass for a pod that is bound to `node`.
    pub fn class_on(&self, node: &str) -> &'static str {
        if self.has_kata() && node == NODE_NAME { "nova" } else { "nova-runc" }
    }

    /// Returns the nodes that can run [`Self::class`].
    pub fn class_nodes(&self) -> &'static [&'static str] {
        if self.has_kata() { &NODES[..1] } else { &NODES }
    }
}
