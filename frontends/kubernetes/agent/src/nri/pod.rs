//! Checks a pod's sandbox. Admission refuses the same pods earlier, but static pods do not pass through it.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sched::{CloneFlags, setns};
use nova_agent::guest::{Sandbox, SandboxKind};
use nova_kube_api::names::RUNC_CLASS;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

use super::api;

/// The running sandbox of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PodSandbox {
    pub(crate) ip: IpAddr,
    pub(crate) sandbox: Sandbox,
}

/// The reason that a sandbox cannot run under nova.
#[derive(Debug, thiserror::Error)]
pub(super) enum SandboxError {
    #[error("the host's network would bypass the supervisor: remove hostNetwork")]
    HostNetwork,
    #[error("the pod shares a namespace with the node: remove {0}")]
    HostNamespace(&'static str),
    #[error("the pod has no IPv4 address: nova needs an IPv4 or dual-stack pod network")]
    NoAddress,
    #[error("the sandbox has stopped")]
    Stopped,
    #[error(
        "interface {0} would bypass the supervisor: set cni_conf_dir = \"/etc/cni/nova.d\" for this containerd handler"
    )]
    Interface(String),
    #[error("cannot list the interfaces of the sandbox: {0}")]
    Inspect(#[from] io::Error),
}

/// Checks the namespaces that containerd reports for `pod`.
pub(super) fn admit(pod: &api::PodSandbox, allow_host_namespaces: bool) -> Result<PodSandbox, SandboxError> {
    let netns = netns(pod)?;
    for (kind, field) in [("pid", "hostPID"), ("ipc", "hostIPC")] {
        if !allow_host_namespaces && namespace(pod, kind).is_none() {
            return Err(SandboxError::HostNamespace(field));
        }
    }

    let ip = pod.ips.iter().find_map(|ip| ip.parse::<Ipv4Addr>().ok()).ok_or(SandboxError::NoAddress)?;
    let kind = match pod.runtime_handler.as_str() {
        RUNC_CLASS => SandboxKind::Runc { netns, cgroup_parent: pod.linux.cgroup_parent.clone().into() },
        _ => SandboxKind::Kata,
    };

    let sandbox = Sandbox::new(pod.id.clone(), kind, pod.pid).ok_or(SandboxError::Stopped)?;
    Ok(PodSandbox { ip: ip.into(), sandbox })
}

/// Checks that a new sandbox has no live interface but `lo`. `nova-init` repeats this, also inside a VM.
pub(super) fn check_interfaces(pod: &api::PodSandbox) -> Result<(), SandboxError> {
    let path = netns(pod)?;

    // Only this thread enters the namespace.
    let thread = std::thread::Builder::new().spawn(move || find_live_interface(&path))?;
    let interface = thread.join().map_err(|_| io::Error::other("the thread panicked"))??;

    match interface {
        Some(name) => Err(SandboxError::Interface(name)),
        None => Ok(()),
    }
}

/// Moves the calling thread into `netns`, and returns an interface other than `lo` that is up.
fn find_live_interface(netns: &Path) -> io::Result<Option<String>> {
    // The path is the host's, and usually leads through the absolute symlink /var/run.
    let host_root = File::open("/proc/1/root")?;
    let file = openat2(host_root, netns, OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT)?;
    setns(file, CloneFlags::CLONE_NEWNET)?;

    for interface in getifaddrs()? {
        if interface.flags.contains(InterfaceFlags::IFF_UP) && !interface.flags.contains(InterfaceFlags::IFF_LOOPBACK) {
            return Ok(Some(interface.interface_name));
        }
    }
    Ok(None)
}

fn netns(pod: &api::PodSandbox) -> Result<PathBuf, SandboxError> {
    namespace(pod, "network").map(PathBuf::from).ok_or(SandboxError::HostNetwork)
}

/// Returns the path of one of the sandbox's namespaces, or `None` if it uses the host's.
fn namespace<'a>(pod: &'a api::PodSandbox, kind: &str) -> Option<&'a str> {
    pod.linux.namespaces.iter().find(|namespace| namespace.kind == kind).map(|namespace| namespace.path.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod_without(missing: &str) -> api::PodSandbox {
        let kinds = ["network", "pid", "ipc"].into_iter().filter(|kind| *kind != missing);
        let namespaces = kinds.map(|kind| api::LinuxNamespace { kind: kind.into(), path: "/ns".into() }).collect();
        api::PodSandbox {
            runtime_handler: RUNC_CLASS.into(),
            linux: api::LinuxPodSandbox { cgroup_parent: "/kubepods/pod1".into(), namespaces },
            pid: std::process::id(),
            ips: vec!["fd00::5".into(), "10.0.0.5".into()],
            ..Default::default()
        }
    }

    #[test]
    fn refuses_sandbox_in_host_namespaces() {
        assert!(matches!(admit(&pod_without("network"), true), Err(SandboxError::HostNetwork)));
        for kind in ["pid", "ipc"] {
            assert!(matches!(admit(&pod_without(kind), false), Err(SandboxError::HostNamespace(_))));
            assert!(admit(&pod_without(kind), true).is_ok());
        }
    }

    #[test]
    fn describes_only_running_sandboxes() {
        let PodSandbox { ip, sandbox } = admit(&pod_without(""), false).unwrap();
        let kind = SandboxKind::Runc { netns: "/ns".into(), cgroup_parent: "/kubepods/pod1".into() };
        assert_eq!((ip.to_string().as_str(), sandbox.kind), ("10.0.0.5", kind));
        // Synchronize also lists stopped sandboxes.
        assert!(matches!(admit(&api::PodSandbox { pid: 0, ..pod_without("") }, false), Err(SandboxError::Stopped)));
    }
}
