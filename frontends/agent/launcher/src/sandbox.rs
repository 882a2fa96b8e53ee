//! Places the helpers of a runc pod in the pod's cgroup and network namespace.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

use super::{Launch, LinkMount, Network};

const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// Name of the helpers' cgroup. With cgroup v2, processes cannot be in the pod's own cgroup, because it has children.
const LEAF: &str = "nova";

/// The namespaces of a runc pod's `nova-init`. It keeps the host's PID namespace, so containers cannot see it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SandboxView {
    pub(super) netns: PathBuf,
    /// Directory in which the child's `/run` is staged.
    pub(super) stage: PathBuf,
    pub(super) link: LinkMount,
    /// The only other directories in that `/run`, by their names in `/run/nova`. The relays of all pods have the same UID.
    pub(super) mounts: Vec<(String, PathBuf)>,
}

impl Launch {
    /// Describes a child that runs in the network namespace `netns`, and sees only `link` and `mounts` in `/run/nova`.
    pub fn in_sandbox(
        command: Vec<String>,
        netns: &Path,
        stage: PathBuf,
        link: LinkMount,
        mounts: impl IntoIterator<Item = (&'static str, PathBuf)>,
    ) -> Self {
        let mounts = mounts.into_iter().map(|(name, dir)| (name.to_owned(), dir)).collect();
        Self::new(command, Network::OfSandbox(SandboxView { netns: netns.to_owned(), stage, link, mounts }))
    }

    /// Runs the child in a leaf of the cgroup `parent`.
    #[must_use]
    pub fn in_cgroup(self, parent: &Path) -> Self {
        Self { cgroup: Some(parent.to_owned()), ..self }
    }
}

/// Moves this process to a leaf of `parent`. The kubelet names that cgroup by its path with either cgroup driver.
pub(super) fn enter_cgroup(parent: &Path) -> anyhow::Result<()> {
    let groups = find_cgroups(Path::new(CGROUP_ROOT), parent);
    ensure!(!groups.is_empty(), "the pod's cgroup {} does not exist in {CGROUP_ROOT}", parent.display());

    for group in groups {
        let leaf = group.join(LEAF);
        let context = || format!("cannot enter the cgroup {}", leaf.display());
        fs::create_dir_all(&leaf).with_context(context)?;
        fs::write(leaf.join("cgroup.procs"), "0").with_context(context)?;
    }
    Ok(())
}

/// Returns the directory of `cgroup` in the v2 hierarchy at `root`, or in each v1 hierarchy below it.
fn find_cgroups(root: &Path, cgroup: &Path) -> Vec<PathBuf> {
    let hierarchies = if root.join("cgroup.controllers").exists() {
        vec![root.to_owned()]
    } else {
        // A new v1 cpuset has no CPUs and accepts no process. The kubelet sets none for pods.
        let entries = fs::read_dir(root).into_iter().flatten().flatten();
        entries.filter(|entry| entry.file_name() != "cpuset").map(|entry| entry.path()).collect()
    };

    let relative = cgroup.strip_prefix("/").unwrap_or(cgroup);
    hierarchies.iter().map(|hierarchy| hierarchy.join(relative)).filter(|group| group.is_dir()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_pod_cgroup_in_v1_and_v2() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let pod = Path::new("/kubepods.slice/kubepods-pod1.slice");
        let create = |hierarchy: &str| {
            let group = root.join(hierarchy).join(pod.strip_prefix("/").unwrap());
            fs::create_dir_all(&group).unwrap();
            group
        };

        let memory = create("memory");
        let _cpuset = create("cpuset");
        let unified = create("");
        fs::create_dir(root.join("rdma")).unwrap();
        assert_eq!(find_cgroups(root, pod), [memory]);

        fs::write(root.join("cgroup.controllers"), "").unwrap();
        assert_eq!(find_cgroups(root, pod), [unified]);
    }
}
