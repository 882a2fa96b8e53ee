//! Leaves the agent's container, so that children survive it. The pod shares the host's PID namespace, where PID 1
//! leads to the other namespaces.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use nix::sched::{CloneFlags, setns, unshare};

const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The children's cgroup, which is created beside the kubelet's `kubepods`.
const CGROUP_NAME: &str = "nova";

/// Runs `work` on a thread in the host's mount namespace, and waits for it.
pub(crate) fn run<T: Send>(work: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
    let on_host = || {
        // Threads share their root directory, and setns(2) refuses to change a shared one.
        unshare(CloneFlags::CLONE_FS).context("failed to unshare the root directory")?;
        enter("mnt")?;
        Ok(work())
    };
    std::thread::scope(|scope| scope.spawn(on_host).join()).map_err(|_| anyhow!("a thread on the host panicked"))?
}

/// Moves this process, which must be single-threaded, out of the container's namespaces and cgroups. The container
/// runtime kills everything in those cgroups when the container stops.
pub(crate) fn leave_container() -> anyhow::Result<()> {
    for namespace in ["ipc", "uts", "mnt"] {
        enter(namespace)?;
    }

    for cgroup in children_cgroups()? {
        // A hierarchy may exist without being mounted on this host.
        if cgroup.parent().is_some_and(Path::exists) {
            join(&cgroup).with_context(|| format!("failed to join the cgroup {}", cgroup.display()))?;
        }
    }

    Ok(())
}

/// Returns the children's cgroup in each hierarchy. The calling thread must be in the host's mount namespace, and
/// enters its cgroup namespace.
pub(crate) fn children_cgroups() -> anyhow::Result<Vec<PathBuf>> {
    enter("cgroup")?;
    let own = fs::read_to_string("/proc/thread-self/cgroup").context("failed to read /proc/thread-self/cgroup")?;
    let is_hybrid = Path::new(CGROUP_ROOT).join("unified").exists();
    Ok(own.lines().filter_map(|line| children_cgroup(line, is_hybrid)).collect())
}

fn enter(namespace: &str) -> anyhow::Result<()> {
    let path = format!("/proc/1/ns/{namespace}");
    let context = || format!("failed to enter {path}: the agent needs a privileged container with hostPID");

    let file = File::open(&path).with_context(context)?;
    setns(file, CloneFlags::empty()).map_err(io::Error::from).with_context(context)
}

/// Returns the children's cgroup in the hierarchy that a line of `/proc/self/cgroup` describes, or `None` if the
/// kubelet does not manage that hierarchy.
fn children_cgroup(line: &str, is_hybrid: bool) -> Option<PathBuf> {
    let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
    let mount = if controllers.is_empty() && is_hybrid { "unified" } else { controllers.trim_start_matches("name=") };
    // With the systemd driver, the directory is `kubepods.slice` or `<root>-kubepods.slice`.
    let (parent, _) = path[..path.find("kubepods")?].rsplit_once('/')?;
    Some(Path::new(CGROUP_ROOT).join(mount).join(parent.trim_start_matches('/')).join(CGROUP_NAME))
}

fn join(cgroup: &Path) -> io::Result<()> {
    fs::create_dir_all(cgroup)?;

    // A cgroup v1 cpuset accepts no process until it has processors and memory nodes.
    if cgroup.join("tasks").exists() && cgroup.join("cpuset.cpus").exists() {
        for file in ["cpuset.cpus", "cpuset.mems"] {
            fs::write(cgroup.join(file), fs::read(cgroup.with_file_name(file))?)?;
        }
    }

    fs::write(cgroup.join("cgroup.procs"), "0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_cgroup_is_beside_kubepods() {
        for (line, is_hybrid, expected) in [
            ("0::/kubepods.slice/kubepods-burstable.slice/cri-containerd-1.scope", false, Some("nova")),
            ("0::/kubelet.slice/kubelet-kubepods.slice/pod1/2", false, Some("kubelet.slice/nova")),
            ("0::/kubepods/pod1/2", true, Some("unified/nova")),
            ("4:cpu,cpuacct:/node-1/kubepods/besteffort/pod1/2", true, Some("cpu,cpuacct/node-1/nova")),
            ("1:name=systemd:/kubepods/pod1/2", true, Some("systemd/nova")),
            ("7:rdma:/", true, None),
        ] {
            assert_eq!(children_cgroup(line, is_hybrid), expected.map(|path| Path::new(CGROUP_ROOT).join(path)));
        }
    }
}
