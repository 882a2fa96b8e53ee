//! Docker's settings of a container, and the bounds within which a guest applies them.

use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Docker's default capabilities, except `CAP_MKNOD` and `CAP_NET_RAW`, which would expose the guest's devices and the
/// relay's traffic. No container gets any other.
pub const SAFE_CAPABILITIES: [&str; 12] = [
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_NET_BIND_SERVICE",
    "CAP_SETFCAP",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
];
/// The name that stands for every capability.
pub const ALL_CAPABILITIES: &str = "ALL";
/// The default of `fs.nr_open`. Some programs allocate memory for, or close, every possible descriptor.
pub const MAX_OPEN_FILES: u64 = 1 << 20;
/// The name of the host's loopback address, as under Docker. A second name would lead around the rules for the first.
pub const HOST_ALIAS: &str = "host.docker.internal";

/// Prefixes of the sysctls of an IPC namespace.
const IPC_SYSCTLS: [&str; 4] = ["kernel.msg", "kernel.sem", "kernel.shm", "fs.mqueue."];
/// Prefixes of the network sysctls that only tune or restrict the guest's own sockets.
const SOCKET_SYSCTLS: [&str; 9] = [
    "net.core.somaxconn",
    "net.ipv4.icmp_echo_",
    "net.ipv4.ip_local_",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_",
    "net.ipv6.bindv6only",
    "net.ipv6.conf.all.disable_ipv6",
    "net.ipv6.conf.lo.disable_ipv6",
];

/// A limit of `setrlimit(2)`, in the units of that call. 2^64 - 1 means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    /// The resource.
    pub name: UlimitName,
    /// The limit that the kernel enforces.
    pub soft: u64,
    /// The value to which a process may raise it.
    pub hard: u64,
}

/// The resource of a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display, strum::EnumString)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
#[allow(missing_docs, reason = "the variants are the RLIMIT_ constants of setrlimit(2)")]
pub enum UlimitName {
    As,
    Core,
    Cpu,
    Data,
    Fsize,
    Locks,
    Memlock,
    Msgqueue,
    Nice,
    Nofile,
    Nproc,
    Rss,
    Rtprio,
    Rttime,
    Sigpending,
    Stack,
}

impl UlimitName {
    /// Returns the highest limit that any container gets.
    pub fn ceiling(self) -> u64 {
        match self {
            Self::Nofile => MAX_OPEN_FILES,
            // A higher priority would evade the CPU limit and starve the relay.
            Self::Nice | Self::Rtprio => 0,
            _ => u64::MAX,
        }
    }
}

/// The handling of a sysctl.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SysctlKind {
    /// It is set in the container's IPC namespace.
    Ipc,
    /// It is set in the guest's network namespace.
    Socket,
    /// It is not set, because capture depends on the guest's routing and interfaces.
    Network,
}

impl SysctlKind {
    /// Classifies a name such as `net.core.somaxconn`. Returns `None` if it is malformed or affects the whole kernel.
    pub fn from_name(name: &str) -> Option<Self> {
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
        // Choosing an algorithm loads a kernel module.
        let loads_module = name.ends_with("congestion_control");

        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) {
            None
        } else if has_prefix(&IPC_SYSCTLS) {
            Some(Self::Ipc)
        } else if has_prefix(&SOCKET_SYSCTLS) && !loads_module {
            Some(Self::Socket)
        } else {
            name.starts_with("net.").then_some(Self::Network)
        }
    }
}

/// An additional line of `/etc/hosts`. It grants no access.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ExtraHost {
    /// The host name.
    pub name: String,
    /// Its address. Without one, the name leads to `host.docker.internal`, like Docker's `host-gateway`.
    pub address: Option<IpAddr>,
}

/// The settings of a mount that apply to only one kind of source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct MountOptions {
    /// Whether a new volume stays empty, instead of receiving the image's files.
    pub nocopy: bool,
    /// An existing path in the volume, which is mounted instead of all of it.
    pub subpath: Option<PathBuf>,
    /// The options of a tmpfs.
    pub tmpfs: TmpfsOptions,
}

/// The options of `tmpfs(5)`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct TmpfsOptions {
    /// Capacity in bytes. If it is absent or 0, the guest's default applies.
    pub size: Option<u64>,
    /// Maximum number of files.
    pub nr_inodes: Option<u64>,
    /// Permissions of the root directory. The default is `0o1777`.
    pub mode: Option<u32>,
    /// Owner of the root directory.
    pub uid: Option<u32>,
    /// Group of the root directory.
    pub gid: Option<u32>,
    /// Whether its files can be executed.
    pub exec: bool,
    /// Whether setuid and setgid bits take effect.
    pub suid: bool,
}
