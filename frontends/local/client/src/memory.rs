//! Explains why the kernel has killed a process of a workload.

use nova_local_api::Workload;
use nova_proto::spec::Runtime;

/// The memory limit that a workload has reached, with the setting that raises it.
#[derive(Debug, thiserror::Error)]
pub enum OutOfMemoryError {
    #[error("{name} ran out of memory, so a process was killed: raise its limit of {mib} MiB with {setting}")]
    Limit { name: String, mib: u64, setting: &'static str },
    #[error("{name} ran out of memory, so a process was killed: raise the default limit with {setting}")]
    DefaultLimit { name: String, setting: &'static str },
    #[error("a process of {name} was killed because the host ran out of memory: stop other programs")]
    Host { name: String },
}

impl OutOfMemoryError {
    /// Finds the limit that applies to `workload`.
    pub fn new(workload: &Workload) -> Self {
        let name = workload.name.clone();
        let setting = if workload.project.is_some() { "mem_limit" } else { "`nova run --memory`" };

        match workload.guest.memory_mib {
            Some(mib) => Self::Limit { name, mib, setting },
            None if workload.runtime() == Runtime::Container => Self::Host { name },
            None => Self::DefaultLimit { name, setting },
        }
    }
}
