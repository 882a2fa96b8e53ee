//! The parameters with which the node agent starts a pod's guest.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

use nix::sys::signal::Signal;
use nova_proto::container::{ALL_CAPABILITIES, ContainerOptions, MountOptions};
use nova_proto::guest::SyntheticRange;
use nova_proto::spec::{HealthcheckSpec, Runtime};

use crate::ValueError;

/// The lowest memory limit of an image, as under Docker.
pub const MIN_CONTAINER_MEMORY_MIB: u64 = 6;
/// The names in capabilities(7), without `CAP_`.
const CAPABILITIES: &str = "\
    AUDIT_CONTROL AUDIT_READ AUDIT_WRITE BLOCK_SUSPEND BPF CHECKPOINT_RESTORE CHOWN DAC_OVERRIDE \
    DAC_READ_SEARCH FOWNER FSETID IPC_LOCK IPC_OWNER KILL LEASE LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE MKNOD NET_ADMIN \
    NET_BIND_SERVICE NET_BROADCAST NET_RAW PERFMON SETFCAP SETGID SETPCAP SETUID SYSLOG SYS_ADMIN SYS_BOOT SYS_CHROOT \
    SYS_MODULE SYS_NICE SYS_PACCT SYS_PTRACE SYS_RAWIO SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG WAKE_ALARM";
/// `SIGRTMIN` and `SIGRTMAX`, as glibc and Docker number them.
const REALTIME_SIGNALS: (u8, u8) = (34, 64);

/// Parameters with which the node agent starts a placement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Launch {
    /// Command and arguments. With an image, they replace its `CMD`.
    pub command: Vec<String>,
    /// Memory size of the microVM, in MiB. A small node lowers the default of an image.
    pub memory_mib: u32,
    /// Additional environment variables for the app.
    pub env: BTreeMap<String, String>,
    /// The runtime that the pod asks for.
    pub runtime: Runtime,
    /// When the pod is started again after its app has ended.
    pub restart: RestartPolicy,
    /// The range to which the guest resolves host names, unless it is the default.
    pub synthetic_range: Option<SyntheticRange>,
    /// The OCI image to run, if the app is not one of the node's programs.
    pub image: Option<ImageLaunch>,
}

/// An OCI image, and the settings that override its configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageLaunch {
    /// Name or ID of the image in the node's store.
    pub name: String,
    /// Replaces `ENTRYPOINT` and discards `CMD`.
    pub entrypoint: Option<Vec<String>>,
    /// Replaces `WORKDIR`.
    pub workdir: Option<String>,
    /// Replaces `USER`.
    pub user: Option<String>,
    /// The memory size that the pod asks for, in MiB. Without a microVM, there is no default.
    pub memory_limit_mib: Option<u32>,
    /// Whether the standard streams are a pseudo-terminal.
    pub tty: bool,
    /// Whether standard input stays open.
    pub stdin: bool,
    /// Whether the first boot waits for a client to attach.
    pub attach: bool,
    /// Additional mounts. If symlinks give several the same target, the last one applies.
    pub mounts: Vec<Mount>,
    /// Replaces `STOPSIGNAL`.
    pub stop_signal: Option<u8>,
    /// Overrides of `HEALTHCHECK`.
    pub healthcheck: HealthcheckSpec,
    /// Whether syscalls are recorded instead of checked against a profile.
    pub record_syscalls: bool,
    /// Whether the microVM may be emulated if KVM does not work.
    pub allow_emulation: bool,
    /// The settings that do not depend on the image.
    pub options: ContainerOptions,
}

/// A mount in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The contents of the mount.
    pub source: MountSource,
    /// Absolute path in the container.
    pub target: PathBuf,
    /// Whether the container cannot write to it.
    pub read_only: bool,
    /// Whether a new volume must be usable by several guests at once.
    pub is_shared: bool,
    /// The settings of a volume or tmpfs.
    pub options: MountOptions,
}

/// The contents of a [`Mount`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MountSource {
    /// A directory or file on the node, by absolute path.
    Host(PathBuf),
    /// A named volume.
    Volume(String),
    /// An empty tmpfs.
    Tmpfs,
    /// The guest's `/dev/null`.
    Null,
    /// The pod's own directory in the agent's state directory.
    Workspace,
}

/// Docker's restart policies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RestartPolicy {
    /// Never restart.
    #[default]
    No,
    /// Restart unless the exit code is 0, at most this many times.
    OnFailure(Option<u32>),
    /// Always restart. A drained pod also starts when the agent does.
    Always,
    /// Always restart, unless the pod was drained.
    UnlessStopped,
}

impl FromStr for RestartPolicy {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        match text {
            "no" => Ok(Self::No),
            "always" => Ok(Self::Always),
            "unless-stopped" => Ok(Self::UnlessStopped),
            "on-failure" => Ok(Self::OnFailure(None)),
            _ => match text.strip_prefix("on-failure:").and_then(|retries| retries.parse().ok()) {
                Some(retries) => Ok(Self::OnFailure(Some(retries).filter(|retries| *retries > 0))),
                None => Err(ValueError::Syntax("no, on-failure[:RETRIES], always or unless-stopped")),
            },
        }
    }
}

/// Parses a signal as Docker does: `15`, `TERM`, `SIGTERM` or `SIGRTMIN+3`.
pub fn parse_signal(text: &str) -> Result<u8, ValueError> {
    let upper = text.to_ascii_uppercase();
    let (min, max) = REALTIME_SIGNALS;
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let number = match (name, name.split_once(['+', '-'])) {
        ("RTMIN", _) => Some(min),
        ("RTMAX", _) => Some(max),
        (_, Some(("RTMIN", offset))) if name.contains('+') => offset.parse().ok().and_then(|n| min.checked_add(n)),
        (_, Some(("RTMAX", offset))) if name.contains('-') => offset.parse().ok().and_then(|n| max.checked_sub(n)),
        _ => Signal::from_str(&format!("SIG{name}")).map(|signal| signal as u8).ok().or_else(|| text.parse().ok()),
    };
    number.filter(|number| (1..=max).contains(number)).ok_or(ValueError::Syntax("the name or number of a signal"))
}

/// Parses a capability as Docker does, and returns `ALL` or a name such as `CAP_CHOWN`.
pub fn parse_capability(text: &str) -> Result<String, ValueError> {
    let upper = text.to_ascii_uppercase();
    match upper.strip_prefix("CAP_").unwrap_or(&upper) {
        ALL_CAPABILITIES => Ok(ALL_CAPABILITIES.to_owned()),
        name if CAPABILITIES.split(' ').any(|known| known == name) => Ok(format!("CAP_{name}")),
        _ => Err(ValueError::Syntax("the name of a capability")),
    }
}

/// Validates a volume name by Docker's rules. The suffix `.ext4` is reserved for the volumes' disks.
pub fn parse_volume_name(text: &str) -> Result<String, ValueError> {
    let is_valid = text.len() <= 200
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'))
        && !text.ends_with(".ext4");
    let expected = "a letter or digit followed by letters, digits, '-', '.' and '_', not ending in .ext4";
    if is_valid { Ok(text.to_owned()) } else { Err(ValueError::Syntax(expected)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_restart_policies() {
        for (text, policy) in [
            ("no", RestartPolicy::No),
            ("on-failure", RestartPolicy::OnFailure(None)),
            ("on-failure:3", RestartPolicy::OnFailure(Some(3))),
            ("always", RestartPolicy::Always),
            ("unless-stopped", RestartPolicy::UnlessStopped),
        ] {
            assert_eq!(text.parse::<RestartPolicy>().unwrap(), policy);
        }
    }

    #[test]
    fn parses_signals() {
        for (text, number) in [("15", 15), ("quit", 3), ("SIGWINCH", 28), ("SIGRTMIN+3", 37), ("RTMAX-1", 63)] {
            assert_eq!(parse_signal(text), Ok(number), "{text}");
        }
        for text in ["", "0", "65", "SIG15", "SIGRTMIN+31", "RTMIN-1", "TERMINATE"] {
            assert!(parse_signal(text).is_err(), "{text}");
        }
    }
}
