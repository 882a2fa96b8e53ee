//! Denies `AF_VSOCK` to containers, with a seccomp profile.
//!
//! vsock ignores network namespaces, and kata-agent runs any program for any process on the node that connects to it.
//! Ordinary pods therefore get the profile too. A running container cannot be given one, so they get it whether or not
//! Kata has been installed on the node yet.

use std::collections::BTreeMap;

use nova_kube_api::names::{KATA_CLASS, is_nova_class};
use prost::{DecodeError, Message};

use super::api::{
    ContainerSummary, LinuxContainer, LinuxContainerAdjustment, LinuxSeccomp, LinuxSeccompArg, LinuxSyscall,
    PodSandbox, SynchronizeRequest,
};
use crate::context::VsockGuardOptions;

/// `SecurityProfile.ProfileType.UNCONFINED`
const UNCONFINED: i32 = 1;
const AF_VSOCK: u64 = 40;
/// Prefix of kata-deploy's handlers. Their containers have no access to the node's vsock.
const KATA_HANDLER_PREFIX: &str = "kata";

/// Finds the ordinary containers that started while the plugin was absent. Synchronize may list a container and its pod
/// in different messages.
#[derive(Default)]
pub(super) struct UnguardedScan {
    /// `namespace/name` of the pods that the guard covers, by sandbox ID.
    pods: BTreeMap<String, String>,
    containers: Vec<ContainerSummary>,
}

/// Returns the profile for a container of a nova pod, unless it has its own.
pub(super) fn adjust_nova(pod: &PodSandbox, container: &LinuxContainer) -> Option<LinuxContainerAdjustment> {
    if has_profile(container) {
        return None;
    }

    // NRI 0.11 cannot set `errnoRet`, and Kata 4.1 then makes a denied call return 0. libuv would take stdin for its
    // ring, so `nova-init` disables io_uring in the VM instead. SCMP_ACT_TRACE and SCMP_ACT_NOTIFY would return ENOSYS,
    // but the container could override them with a notification filter of its own.
    if pod.runtime_handler == KATA_CLASS { Some(deny_vsock(&["socketcall"])) } else { Some(deny_vsock_on_node()) }
}

/// Returns the profile for an encoded container of any other pod, if it needs one.
pub(super) fn adjust_ordinary(
    options: &VsockGuardOptions,
    pod: &PodSandbox,
    container: &[u8],
) -> Result<Option<LinuxContainerAdjustment>, DecodeError> {
    if !covers_pod(options, pod) {
        return Ok(None);
    }

    let container = ContainerSummary::decode(container)?;
    Ok(covers_container(&container.linux).then(deny_vsock_on_node))
}

impl UnguardedScan {
    pub(super) fn add(&mut self, options: &VsockGuardOptions, request: &SynchronizeRequest) {
        for pod in request.pods.iter().filter(|pod| covers_pod(options, pod)) {
            self.pods.insert(pod.id.clone(), format!("{}/{}", pod.namespace, pod.name));
        }

        let covered = request.containers.iter().filter(|container| covers_container(&container.linux));
        self.containers.extend(covered.cloned());
    }

    /// Logs a warning for each pod that has such a container.
    pub(super) fn report(mut self) {
        for container in self.containers.iter().filter(|container| runs_unfiltered(container.pid)) {
            if let Some(pod) = self.pods.remove(&container.pod_sandbox_id) {
                tracing::warn!("pod {pod} started without the vsock guard, and can reach Kata VMs: recreate it");
            }
        }
    }
}

fn runs_unfiltered(pid: u32) -> bool {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{pid}/status")) else { return false };
    status.lines().any(|line| line == "Seccomp:\t0")
}

fn covers_pod(options: &VsockGuardOptions, pod: &PodSandbox) -> bool {
    let is_ordinary = !is_nova_class(&pod.runtime_handler) && !pod.runtime_handler.starts_with(KATA_HANDLER_PREFIX);
    let is_exempt = options.vsock_guard_exempt.contains(&pod.namespace);
    let has_default_profile = options.seccomp_handlers.contains(&pod.runtime_handler);
    options.vsock_guard && is_ordinary && !is_exempt && !has_default_profile
}

fn covers_container(container: &LinuxContainer) -> bool {
    // NRI does not report the flag, but only a privileged container may use devices of every type. Its mounts are no
    // evidence, because any container can replace them with volumes.
    let is_privileged = container.resources.devices.iter().any(|rule| rule.allow && rule.kind.is_empty());
    !is_privileged && !has_profile(container)
}

/// containerd does not pass a container's own profile to plugins, so it could only be replaced, not extended.
fn has_profile(container: &LinuxContainer) -> bool {
    container.seccomp_profile.as_ref().is_some_and(|profile| profile.profile_type != UNCONFINED)
}

fn deny_vsock_on_node() -> LinuxContainerAdjustment {
    deny_vsock(&["socketcall", "io_uring_setup"])
}

/// Returns a profile that denies only `AF_VSOCK` and `indirect_calls`, which create sockets without `socket(2)`.
fn deny_vsock(indirect_calls: &[&str]) -> LinuxContainerAdjustment {
    // The kernel ignores the upper half of the argument.
    let family =
        LinuxSeccompArg { index: 0, value: u32::MAX.into(), value_two: AF_VSOCK, op: "SCMP_CMP_MASKED_EQ".into() };

    // Calls of an architecture that is not listed kill the process.
    let compat = if cfg!(target_arch = "aarch64") { "SCMP_ARCH_ARM" } else { "SCMP_ARCH_X86" };
    let seccomp_policy = LinuxSeccomp {
        default_action: "SCMP_ACT_ALLOW".into(),
        architectures: vec![compat.into()],
        syscalls: vec![deny(&["socket"], vec![family]), deny(indirect_calls, Vec::new())],
    };
    LinuxContainerAdjustment { seccomp_policy }
}

fn deny(names: &[&str], args: Vec<LinuxSeccompArg>) -> LinuxSyscall {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    LinuxSyscall { names, action: "SCMP_ACT_ERRNO".into(), args }
}

#[cfg(test)]
mod tests {
    use super::super::api::{LinuxDeviceCgroup, LinuxResources, SecurityProfile};
    use super::*;

    fn is_guarded(pod: &PodSandbox, linux: LinuxContainer) -> bool {
        let options = VsockGuardOptions {
            vsock_guard: true,
            vsock_guard_exempt: vec!["storage".into()],
            seccomp_handlers: vec!["hardened".into()],
        };
        let container = ContainerSummary { linux, ..Default::default() };
        adjust_ordinary(&options, pod, &container.encode_to_vec()).unwrap().is_some()
    }

    fn with_device_rule(allow: bool, kind: &str) -> LinuxContainer {
        let devices = vec![LinuxDeviceCgroup { allow, kind: kind.into() }];
        LinuxContainer { resources: LinuxResources { devices }, ..Default::default() }
    }

    #[test]
    fn guards_unprivileged_containers() {
        let pod = PodSandbox::default();
        assert!(is_guarded(&pod, with_device_rule(false, "")));
        assert!(is_guarded(&pod, with_device_rule(true, "c")));
        assert!(!is_guarded(&pod, with_device_rule(true, "")));
    }

    #[test]
    fn guard_skips_exempt_pods() {
        let exempt = PodSandbox { namespace: "storage".into(), ..Default::default() };
        assert!(!is_guarded(&exempt, LinuxContainer::default()));

        let in_vm = PodSandbox { runtime_handler: "kata-qemu".into(), ..Default::default() };
        assert!(!is_guarded(&in_vm, LinuxContainer::default()));

        let hardened = PodSandbox { runtime_handler: "hardened".into(), ..Default::default() };
        assert!(!is_guarded(&hardened, LinuxContainer::default()));

        let disabled = VsockGuardOptions::default();
        assert_eq!(adjust_ordinary(&disabled, &PodSandbox::default(), &[]), Ok(None));
    }

    #[test]
    fn never_replaces_a_seccomp_profile() {
        let pod = PodSandbox::default();
        for (profile_type, is_replaced) in [(None, true), (Some(UNCONFINED), true), (Some(0), false), (Some(2), false)]
        {
            let seccomp_profile = profile_type.map(|profile_type| SecurityProfile { profile_type });
            let container = LinuxContainer { seccomp_profile, ..Default::default() };
            assert_eq!(adjust_nova(&pod, &container).is_some(), is_replaced);
            assert_eq!(is_guarded(&pod, container), is_replaced);
        }
    }
}
