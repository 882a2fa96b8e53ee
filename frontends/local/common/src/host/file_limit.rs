//! The node's hard limit on open files, which its supervisors and guests inherit.

use std::fs;

use nova_local_api::WorkloadSpec;
use rustix::process::{Resource, getrlimit};

const REMEDY: &str = "raise `ulimit -Hn` and run `nova node stop`";

/// A hard `RLIMIT_NOFILE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileLimit(u64);

/// A workload asks for more connections than the node has descriptors for.
#[derive(Debug, thiserror::Error)]
#[error(
    "{workload} cannot have {requested} connections, because the node may open only {files} files: lower \
     --max-connections to {budget}, or {REMEDY}"
)]
pub struct FileLimitError {
    workload: String,
    requested: u64,
    files: u64,
    budget: u64,
}

impl FileLimit {
    /// Returns the limit of this process, which a node that it starts inherits.
    pub fn current() -> Self {
        Self(getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX))
    }

    /// Returns the number of descriptors.
    pub fn get(self) -> u64 {
        self.0
    }

    /// Reads the limit of a process from `proc_pid_limits(5)`. Returns `None` if the process is not visible.
    pub fn of_process(pid: u32) -> Option<Self> {
        let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
        let values = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
        let hard = values.split_whitespace().nth(1)?;
        hard.parse().ok().map(Self)
    }

    /// Checks that the workload can reach its connection limit on an otherwise empty node.
    ///
    /// # Errors
    /// Fails with the highest connection limit that would fit.
    pub fn check(self, workload: &WorkloadSpec) -> Result<(), FileLimitError> {
        let Some(requested) = workload.max_connections else { return Ok(()) };
        let budget = self.connection_budget();

        if requested > budget {
            return Err(FileLimitError { workload: workload.name.clone(), requested, files: self.0, budget });
        }
        Ok(())
    }

    /// Returns a warning if the shares that are reserved for other workloads can keep this one from its limit.
    pub fn warning(self, workload: &WorkloadSpec) -> Option<String> {
        let unreserved = self.connection_budget() / 2;
        if workload.is_dedicated || workload.max_connections? <= unreserved {
            return None;
        }

        let name = &workload.name;
        Some(format!("warning: beside other workloads, {name} may get only {unreserved} connections: {REMEDY}"))
    }

    /// A supervisor spends three quarters of its descriptors on connections, at two each.
    fn connection_budget(self) -> u64 {
        self.0 / 8 * 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: FileLimit = FileLimit(20_000);

    fn workload(max_connections: u64) -> WorkloadSpec {
        WorkloadSpec { max_connections: Some(max_connections), ..WorkloadSpec::default() }
    }

    #[test]
    fn reads_hard_limit() {
        assert_eq!(FileLimit::of_process(std::process::id()), Some(FileLimit::current()));
    }

    #[test]
    fn suggests_value_that_fits() {
        let error = LIMIT.check(&workload(7501)).unwrap_err().to_string();
        assert!(error.contains("--max-connections to 7500"), "{error}");
        LIMIT.check(&workload(7500)).unwrap();
    }

    #[test]
    fn warns_of_reserved_shares() {
        assert_eq!(LIMIT.warning(&workload(3750)), None);
        assert!(LIMIT.warning(&workload(3751)).unwrap().contains("only 3750"));
    }
}
