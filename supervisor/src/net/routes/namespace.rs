//! Network namespace checks that stop a supervisor from taking over the host's network.

use std::fs;

use super::RouteError;

/// Inode of the initial user namespace: fixed in the kernel's ABI (`PROC_USER_INIT_INO`).
const INITIAL_USER_NAMESPACE: &str = "user:[4026531837]";
/// Inode of the initial pid namespace (`PROC_PID_INIT_INO`).
const INITIAL_PID_NAMESPACE: &str = "pid:[4026531836]";
/// A sysctl that exists only in the initial network namespace.
const INITIAL_NETNS_SYSCTL: &str = "/proc/sys/net/core/netdev_budget";
/// A sysctl that exists in every network namespace.
const PER_NETNS_SYSCTL: &str = "/proc/sys/net/core/somaxconn";

/// Indicators of whether this process is in the initial network namespace.
///
/// Must be gathered while the process still has permission to inspect PID 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NamespaceEvidence {
    /// Whether a sysctl specific to the initial namespace exists. `None` if sysctls are not visible.
    has_initial_sysctl: Option<bool>,
    /// Whether the host's PID 1 shares this namespace. `None` if PID 1 is inaccessible or belongs to a container.
    shared_with_host_init: Option<bool>,
    /// Whether the process is in a non-initial user namespace, from which the kernel forbids changes to the initial
    /// network namespace.
    own_user_namespace: bool,
}

impl NamespaceEvidence {
    pub(super) fn gather() -> Self {
        let has_sysctls = fs::exists(PER_NETNS_SYSCTL).unwrap_or(false);
        Self {
            has_initial_sysctl: if has_sysctls { fs::exists(INITIAL_NETNS_SYSCTL).ok() } else { None },
            shared_with_host_init: shares_netns_with_host_init(),
            own_user_namespace: link_target("/proc/self/ns/user").is_some_and(|user| user != INITIAL_USER_NAMESPACE),
        }
    }

    /// Returns `true` if nothing indicates the initial namespace and at least one indicator rules it out.
    pub(super) fn is_isolated(self) -> bool {
        if self.has_initial_sysctl == Some(true) || self.shared_with_host_init == Some(true) {
            return false;
        }
        self.has_initial_sysctl == Some(false) || self.shared_with_host_init == Some(false) || self.own_user_namespace
    }
}

/// Verifies that this process is not in the host's network namespace.
///
/// # Errors
/// Returns [`RouteError::InitialNamespace`] if it is, or if that cannot be determined.
pub fn ensure_isolated_namespace() -> Result<(), RouteError> {
    if NamespaceEvidence::gather().is_isolated() { Ok(()) } else { Err(RouteError::InitialNamespace) }
}

/// Verifies that IP forwarding is disabled in this network namespace.
///
/// An unreadable sysctl is treated as absent from this kernel.
pub fn ensure_forwarding_disabled() -> Result<(), RouteError> {
    let forwards = ["/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding"]
        .into_iter()
        .any(|path| fs::read_to_string(path).is_ok_and(|value| value.trim() != "0"));
    if forwards { Err(RouteError::Forwarding) } else { Ok(()) }
}

/// Returns `None` inside a PID namespace, where PID 1 is not the host's init.
fn shares_netns_with_host_init() -> Option<bool> {
    if link_target("/proc/self/ns/pid")? != INITIAL_PID_NAMESPACE {
        return None;
    }
    Some(link_target("/proc/1/ns/net")? == link_target("/proc/self/ns/net")?)
}

fn link_target(path: &str) -> Option<String> {
    fs::read_link(path).ok().map(|target| target.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_isolated(file: Option<bool>, init: Option<bool>, own_user_namespace: bool) -> bool {
        NamespaceEvidence { has_initial_sysctl: file, shared_with_host_init: init, own_user_namespace }.is_isolated()
    }

    #[test]
    fn rejects_any_initial_namespace_indicator() {
        for own_user_namespace in [false, true] {
            assert!(!is_isolated(Some(true), Some(false), own_user_namespace));
            assert!(!is_isolated(Some(false), Some(true), own_user_namespace));
            assert!(!is_isolated(Some(true), None, own_user_namespace));
        }
    }

    #[test]
    fn rejects_unknown_namespace() {
        assert!(!is_isolated(None, None, false));
    }

    #[test]
    fn accepts_any_isolation_indicator() {
        assert!(is_isolated(Some(false), None, false), "container: pid 1 proves nothing");
        assert!(is_isolated(None, Some(false), false), "no sysctls mounted");
        assert!(is_isolated(None, None, true), "rootless: pid 1 is unreadable, and the kernel guards the namespace");
        assert!(is_isolated(Some(false), None, true));
    }
}
