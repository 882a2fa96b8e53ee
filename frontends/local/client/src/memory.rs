//! Explains why the kernel has killed a process of a workload.

use nova_local_api::Workload;
use nova_proto::spec::Runtime;

/// The memory limit that a workload has reached, with the flag that raises it.
#[derive(Debug, thiserror::Error)]
pub enum OutOfMemoryError {
    #[error("{name} ran out of memory, so a process was killed: raise its limit of {mib} MiB with `nova run --memory`")]
    Limit { name: String, mib: u64 },
    #[error("{name} ran out of memory, so a process was killed: raise the default limit with `nova run --memory`")]
    DefaultLimit { name: String },
    #[error("a process of {name} was killed because the host ran out of memory: stop other programs")]
    Host { name: String },
}

impl OutOfMemoryError {
    /// Finds the limit that applies to `workload`.
    pub fn new(workload: &Workload) -> Self {
        let name = workload.name.clone();

        match workload.guest.memory_mib {
            Some(mib) => Self::Limit { name, mib },
            None if workload.runtime() == Runtime::Container => Self::Host { name },
            None => Self::DefaultLimit { name },
        }
    }
}
