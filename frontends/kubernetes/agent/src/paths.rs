//! Directories and users on a node. Both roots have the same path on the host and in the agent's container.

use std::path::{Path, PathBuf};

/// UID and GID of the shared supervisors. The IDs are far above those of users and of pods' user namespaces, but below
/// 2^31, the limit of `net.ipv4.ping_group_range`.
pub(crate) const SUPERVISOR_UID: u32 = 2_100_000_000;
/// GID that may read the audit logs, and the UID of the chart's Collector.
pub(crate) const AUDIT_READER_ID: u32 = SUPERVISOR_UID + 2;
/// First and last UID of dedicated supervisors.
pub(crate) const DEDICATED_UIDS: (u32, u32) = (SUPERVISOR_UID + 1000, SUPERVISOR_UID + 1999);

/// Network namespace of the supervisors.
pub(crate) const NETNS: &str = "/run/netns/nova";

/// Root of the files that vanish at reboot. It is on tmpfs.
pub(crate) const RUN: &str = "/run/nova";
/// Run directory of the embedded `nova-agent`: process records, pod directories and the children's logs.
pub(crate) const AGENT_RUN: &str = "/run/nova/agent";
pub(crate) const CNI_SOCKET: &str = "/run/nova/cni.sock";
pub(crate) const CONTROL_SOCKET: &str = "/run/nova/control.sock";
/// Parent of the pods' socket directories.
pub(crate) const GUESTS: &str = "/run/nova/guests";
/// Generated configuration files. World-readable.
pub(crate) const CONFIG: &str = "/run/nova/config";
/// Bundles. Each has a directory of its own, because a supervisor's sandbox grants access by directory.
pub(crate) const BUNDLES: &str = "/run/nova/bundles";
/// The read-only mounts that Kata shares with its guests.
pub(crate) const READ_ONLY: &str = "/run/nova/read-only";
/// Trust anchors, SVIDs and credentials.
pub(crate) const SECRETS: &str = "/run/nova/secrets";

/// Root of the files that survive a reboot.
pub(crate) const STATE: &str = "/var/lib/nova";
/// Symlink to the directory with the binaries of this release.
pub(crate) const CURRENT_RELEASE: &str = "/var/lib/nova/current";
/// Copies of API objects, for starting while the API server is down. Only root can read them.
pub(crate) const CACHE: &str = "/var/lib/nova/cache";
/// The file offsets of the chart's Collector.
pub(crate) const AUDIT_EXPORT_STATE: &str = "/var/lib/nova/audit-export";
/// The syscall recordings of pods, as `<pod UID>.jsonl`.
pub(crate) const RECORDINGS: &str = "/var/lib/nova/recordings";
/// State of dedicated supervisors, in `<workload>.<tenant>/`.
pub(crate) const DEDICATED_STATE: &str = "/var/lib/nova/dedicated";

/// Names of the shared supervisors, by slot.
pub(crate) const INSTANCES: [&str; 2] = ["a", "b"];

/// Returns the admin socket of a shared supervisor. The admin commands find it by default.
pub(crate) fn admin_socket(instance: &str) -> PathBuf {
    Path::new(RUN).join(instance).join("admin.sock")
}
/// Name of the syscall supervisor's directories in [`RUN`] and [`STATE`].
pub(crate) const SYSCALLS: &str = "syscalls";

/// Returns the directory with a shared supervisor's bundle store and audit log.
pub(crate) fn instance_state(instance: &str) -> PathBuf {
    Path::new(STATE).join(instance)
}

/// Returns the syscall supervisor's audit log.
pub(crate) fn syscall_audit_file() -> PathBuf {
    instance_state(SYSCALLS).join("audit.jsonl")
}

/// Returns the bundle of the dedicated supervisor with this name, or of the shared supervisors.
pub(crate) fn bundle(dedicated: Option<&str>) -> PathBuf {
    Path::new(BUNDLES).join(dedicated.unwrap_or("shared")).join("bundle.tar.gz")
}

/// Returns the name of a dedicated supervisor, which is also that of its directories.
pub(crate) fn dedicated_name(tenant: &str, workload: &str) -> String {
    format!("{workload}.{tenant}")
}

/// Returns the directory with a dedicated supervisor's admin socket, bundle store and audit log.
pub(crate) fn dedicated_state(name: &str) -> PathBuf {
    nova_agent::dedicated_state_dir(Path::new(DEDICATED_STATE), name)
}
