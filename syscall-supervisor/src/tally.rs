//! What is counted of all guests.

use std::collections::{HashMap, HashSet};
use std::fmt::Display;

use nova_daemon::metrics::{WorkloadCounters, MetricsSnapshot};

use crate::event::{self, SyscallOutcome, Verdict};

/// Calls by workload, call, verdict and reason.
#[derive(Default)]
pub(crate) struct SyscallCounters(WorkloadCounters<CounterKey, u64>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct CounterKey {
    arch: u32,
    /// `None`: no call that is known here. A guest may make up four billion of them.
    number: Option<u32>,
    verdict: Verdict,
    reason: &'static str,
}

impl SyscallCounters {
    /// Counts calls that were decided.
    pub(crate) fn add(&self, workload: &str, (arch, number): (u32, u32), outcome: &SyscallOutcome, count: u64) {
        let is_known = !event::syscall_name(arch, number).starts_with(|first: char| first.is_ascii_digit());
        let (arch, number) = if is_known { (arch, Some(number)) } else { (0, None) };
        self.0.add(workload, CounterKey { arch, number, verdict: outcome.verdict, reason: outcome.reason }, count);
    }

    /// Writes the numbers of these workloads.
    pub(crate) fn collect_metrics(&self, metrics: &mut MetricsSnapshot, workloads: &HashSet<String>) {
        for (workload, counts) in self.0.sum(|workload| workloads.contains(workload)) {
            let mut by_name: HashMap<(String, &str, &str), u64> = HashMap::new();
            for (CounterKey { arch, number, verdict, reason }, count) in counts {
                let call = number.map_or_else(|| "other".to_owned(), |number| event::syscall_name(arch, number));
                *by_name.entry((call, verdict.as_str(), reason)).or_default() += count;
            }
            for ((call, verdict, reason), count) in by_name {
                let labels: [(&str, &dyn Display); 4] =
                    [("workload", &workload), ("call", &call), ("verdict", &verdict), ("reason", &reason)];
                metrics.counter("nova_syscalls_total", "Calls that guests asked about, or refused.", &labels, count);
            }
        }
    }
}
