//! A two-node cluster whose first node has Kata Containers.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{Cluster, NODE_NAME, NODES, two_nodes_command};
use crate::lab::artifacts::Artifacts;

/// Factor by which the clocks of an emulated node are slowed, so that the default timeouts of Kubernetes and nova suit
/// it.
const SLOWDOWN: u32 = 10;

/// Whether this process uses an emulated node. Waits have no reference to their cluster.
static IS_EMULATED: AtomicBool = AtomicBool::new(false);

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
