//! Resource limits.

use nova_agent::guest::{DEFAULT_IMAGE_CPUS, DEFAULT_PIDS_LIMIT};
use nova_model::spec::DEFAULT_IMAGE_MEMORY_MIB;
use nova_proto::container::ContainerOptions;
use nova_proto::spec::{GuestSpec, Runtime};

use crate::error::{ApiError, Result};

/// The limits of one workload. `None` stands for the default of `nova run`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Memory, in MiB.
    pub memory_mib: Option<u64>,
    /// CPU time, in thousandths of a CPU.
    pub millicpus: Option<u64>,
    /// Number of processes and threads.
    pub pids: Option<u64>,
    /// Time from each start until the workload is stopped, in seconds.
    pub timeout_s: Option<u64>,
}

/// One resource of a ceiling.
struct Bound {
    flag: &'static str,
    explicit: Option<u64>,
    /// The limit that the node applies to a workload that has none.
    default: Option<u64>,
}

impl Limits {
    /// Sets the limits of `guest`.
    pub fn apply(self, guest: &mut GuestSpec) {
        guest.memory_mib = self.memory_mib;
        guest.options.millicpus = self.millicpus;
        guest.options.pids_limit = self.pids;
        guest.options.timeout_s = self.timeout_s;
    }

    pub(crate) fn from_guest(guest: &GuestSpec) -> Self {
        let options = &guest.options;
        Self {
            memory_mib: guest.memory_mib,
            millicpus: options.millicpus,
            pids: options.pids_limit,
            timeout_s: options.timeout_s,
        }
    }

    /// Lowers `requested` to these limits, and adds a warning for each value that changes.
    pub(crate) fn clamp(self, requested: Self, isolation: Runtime, warnings: &mut Vec<String>) -> Self {
        let is_microvm = isolation == Runtime::Microvm;
        let default_memory = is_microvm.then_some(DEFAULT_IMAGE_MEMORY_MIB.into());
        let default_cpus = is_microvm.then_some(DEFAULT_IMAGE_CPUS * 1000);

        let memory = Bound { flag: "--memory", explicit: self.memory_mib, default: default_memory };
        let cpus = Bound { flag: "--cpus", explicit: self.millicpus, default: default_cpus };
        let pids = Bound { flag: "--pids-limit", explicit: self.pids, default: Some(DEFAULT_PIDS_LIMIT) };
        let timeout = Bound { flag: "--timeout", explicit: self.timeout_s, default: None };

        Self {
            memory_mib: memory.clamp(requested.memory_mib, warnings),
            millicpus: cpus.clamp(requested.millicpus, warnings),
            pids: pids.clamp(requested.pids, warnings),
            timeout_s: timeout.clamp(requested.timeout_s, warnings),
        }
    }

    /// Keeps a long stop timeout from extending the time limit.
    pub(crate) fn clamp_stop_timeout(self, options: &mut ContainerOptions, warnings: &mut Vec<String>) {
        if self.timeout_s.is_some() && options.stop_timeout() > ContainerOptions::default().stop_timeout() {
            options.stop_timeout_s = None;
            warnings.push("StopTimeout was lowered to the default, because of `nova serve --timeout`".to_owned());
        }
    }

    pub(super) fn check(self, guest: &GuestSpec, isolation: Runtime) -> Result<()> {
        let actual = Self::from_guest(guest);
        if self.clamp(actual, isolation, &mut Vec::new()) != actual {
            return Err(ApiError::forbidden("the container lacks the resource limits of `nova serve`"));
        }
        Ok(())
    }
}

impl Bound {
    fn clamp(&self, requested: Option<u64>, warnings: &mut Vec<String>) -> Option<u64> {
        match (requested, self.explicit.or(self.default)) {
            (Some(value), Some(max)) if value > max => {
                warnings.push(format!("a limit was lowered: to allow more, pass {} to `nova serve`", self.flag));
                self.explicit
            }
            _ => requested.or(self.explicit),
        }
    }
}
