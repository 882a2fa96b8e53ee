//! The reasons for which a setting is refused or has no effect. Callers put the setting's name before them.

/// A setting that cannot work, or a restriction that would not be enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("host networking would bypass the policy; publish ports, and allow host.docker.internal:PORT")]
    HostNetwork,
    #[error("privileged mode would bypass the sandbox; remove it, or use --nested for user namespaces")]
    Privileged,
    #[error("workloads cannot use the host's devices or GPUs; remove it")]
    Devices,
    #[error("the Docker socket would give the workload control of the host; remove the mount")]
    DockerSocket,
    #[error("a workload cannot share a namespace with the host or another workload; remove it")]
    SharedNamespace,
    #[error("the host's /proc and /sys would expose its processes and devices; remove the mount")]
    KernelFiles,
    #[error("a socket of the host would bypass the policy; use TCP, and allow host.docker.internal:PORT")]
    Socket,
    #[error("custom security profiles and labels are not enforced; remove it, and see `nova profile`")]
    SecurityProfile,
    #[error("only sysctls of the network and IPC namespaces can be set; remove it")]
    Sysctl,
    #[error("workloads cannot be pinned to CPUs or memory nodes; limit the number of CPUs instead")]
    CpuSet,
    #[error("limits on disk I/O are not enforced; remove it")]
    IoLimit,
    #[error("storage quotas are not enforced; remove it, and put NOVA_HOME on its own file system")]
    StorageLimit,
    #[error("the limits of another cgroup are not enforced; set memory and CPU limits instead")]
    CgroupParent,
}

/// A privilege or a hint that is accepted with a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Ignored {
    #[error("has no effect: the host's name servers resolve all allowed names")]
    Dns,
    #[error("has no effect: the workload stays confined; --nested permits user namespaces")]
    Unconfined,
    #[error("has no effect: all workloads have the same weight")]
    Weight,
    #[error("has no effect: memory is limited, but not reserved")]
    MemoryReservation,
    #[error("has no effect: a workload gets no swap beyond its memory limit")]
    Swap,
    #[error("has no effect: the kernel chooses the process to kill when memory runs out")]
    Oom,
    #[error("has no effect: output goes to a rotated log, which `nova logs` prints")]
    Logging,
    #[error("has no effect: later mounts do not pass between the host and a workload")]
    Propagation,
    #[error("has no effect: workloads accept only TCP")]
    InboundUdp,
}

/// The value of a setting is malformed or refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Refused(#[from] Refusal),
}

pub(super) fn invalid(message: impl Into<String>) -> SettingError {
    SettingError::Invalid(message.into())
}
