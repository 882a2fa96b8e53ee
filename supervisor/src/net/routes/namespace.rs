//! Checks of the network namespace that keep a supervisor from taking over a machine's own network.

use std::{fs, io};

use super::RouteError;

/// Inode of the initial user namespace: fixed in the kernel's ABI (`PROC_USER_INIT_INO`).
const INITIAL_USER_NAMESPACE: &str = "user:[4026531837]";
/// Inode of the initial pid namespace (`PROC_PID_INIT_INO`).
const INITIAL_PID_NAMESPACE: &str = "pid:[4026531836]";
/// The kernel registers this file in the initial network namespace only.
const INITIAL_NETNS_SYSCTL: &str = "/proc/sys/net/core/netdev_budget";
/// The kernel registers this file in every network namespace.
const PER_NETNS_SYSCTL: &str = "/proc/sys/net/core/somaxconn";

/// What can be seen of the network namespace this process is in. Gathered while the process may still look at pid 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NamespaceEvidence {
    /// A file exists that only the initial namespace has; `None`: such files cannot be seen here.
    has_initial_sysctl: Option<bool>,
    /// The machine's pid 1 is in the same namespace; `None`: it cannot be seen, or the pid 1 seen is a container's.
    shared_with_host_init: Option<bool>,
    /// We are in a user namespace of our own: the kernel itself refuses any change of the initial network namespace.
    own_user_namespace: bool,
}

impl NamespaceEvidence {
    pub(super) fn gather() -> Self {
        Self {
            has_initial_sysctl: exists(PER_NETNS_SYSCTL).filter(|visible| *visible).and_then(|_| exists(INITIAL_NETNS_SYSCTL)),
            shared_with_host_init: shares_netns_with_host_init(),
            own_user_namespace: link_target("/proc/self/ns/user").is_some_and(|user| user != INITIAL_USER_NAMESPACE),
        }
    }

    /// One sign of the initial namespace is enough to refuse, and without any sign of another one it is refused, too.
    pub(super) fn is_isolated(self) -> bool {
        if self.has_initial_sysctl == Some(true) || self.shared_with_host_init == Some(true) {
            return false;
        }
        self.has_initial_sysctl == Some(false) || self.shared_with_host_init == Some(false) || self.own_user_namespace
    }
}

/// Refuses the machine's own network namespace.
///
/// # Errors
/// [`RouteError::InitialNamespace`], also when nothing shows which namespace this is.
pub fn ensure_isolated_namespace() -> Result<(), RouteError> {
    if NamespaceEvidence::gather().is_isolated() { Ok(()) } else { Err(RouteError::InitialNamespace) }
}

/// Refuses a network namespace that forwards packets. What cannot be read does not exist in this kernel.
///
/// # Errors
/// [`RouteError::Forwarding`].
pub fn ensure_forwarding_disabled() -> Result<(), RouteError> {
    let forwards = ["/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding"]
        .into_iter()
        .any(|path| fs::read_to_string(path).is_ok_and(|value| value.trim() != "0"));
    if forwards { Err(RouteError::Forwarding) } else { Ok(()) }
}

/// The pid 1 that a container sees is not the machine's, so it proves nothing.
fn shares_netns_with_host_init() -> Option<bool> {
    if link_target("/proc/self/ns/pid")? != INITIAL_PID_NAMESPACE {
        return None;
    }
    Some(link_target("/proc/1/ns/net")? == link_target("/proc/self/ns/net")?)
}

fn link_target(path: &str) -> Option<String> {
    fs::read_link(path).ok().map(|target| target.to_string_lossy().into_owned())
}

/// `None` when it cannot be told.
fn exists(path: &str) -> Option<bool> {
    match fs::metadata(path) {
        Ok(_) => Some(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Some(false),
        Err(_) => None,
    }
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
        assert!(is_isolated(None, None, true), "rootless: pid 1 is unreadable, the kernel guards the initial namespace");
        assert!(is_isolated(Some(false), None, true));
    }
}
