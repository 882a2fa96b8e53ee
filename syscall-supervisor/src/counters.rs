//! Syscall counters for all guests.

use std::collections::HashMap;
use std::fmt::Display;
use std::time::Duration;

use nova_audit::{SyscallReason, Verdict};
use nova_daemon::metrics::{DecisionLatency, MetricsSnapshot, WorkloadCounters};
use nova_proto::ids::WorkloadKey;

use crate::event::{self, SyscallOutcome};

/// Counters of syscalls, decisions and rejected connections.
#[derive(Default)]
pub(crate) struct SyscallCounters {
    syscalls: WorkloadCounters<CounterKey, u64>,
    rejected_connections: WorkloadCounters<&'static str, u64>,
    decisions: DecisionLatency,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct CounterKey {
    arch: u32,
    /// `None` for unknown syscalls. This bounds label cardinality, since a guest can send any 32-bit number.
    number: Option<u32>,
    verdict: Verdict,
    reason: SyscallReason,
}

impl SyscallCounters {
    /// Counts `count` syscalls with the given outcome.
    pub(crate) fn add(&self, workload: &WorkloadKey, arch: u32, number: u32, outcome: &SyscallOutcome, count: u64) {
        let is_known = !event::syscall_name(arch, number).starts_with(|first: char| first.is_ascii_digit());
        let (arch, number) = if is_known { (arch, Some(number)) } else { (0, None) };
        let key = CounterKey { arch, number, verdict: outcome.verdict, reason: outcome.reason };
        self.syscalls.update(&workload.to_string(), key, |total| *total += count);
    }

    pub(crate) fn count_rejected_connection(&self, workload: &WorkloadKey, reason: SyscallReason) {
        self.rejected_connections.update(&workload.to_string(), reason.as_str(), |total| *total += 1);
    }

    pub(crate) fn observe_decision(&self, duration: Duration) {
        self.decisions.observe(duration);
    }

    /// Adds the counters of `workloads` to the metrics snapshot.
    pub(crate) fn collect_metrics(&self, metrics: &mut MetricsSnapshot, workloads: impl Iterator<Item = WorkloadKey>) {
        let workloads: HashMap<_, _> = workloads.map(|workload| (workload.to_string(), workload)).collect();
        let help = "Time taken to decide a syscall, excluding any wait for approval.";
        self.decisions.collect_metrics(metrics, "nova_syscall_decision_duration_seconds", help);

        for (workload, counts) in self.rejected_connections.sum(|workload| workloads.contains_key(workload)) {
            let WorkloadKey { tenant, name } = &workloads[&*workload];
            for (reason, count) in counts {
                let labels: [(&str, &dyn Display); 3] = [("workload", name), ("tenant", tenant), ("reason", &reason)];
                let help = "Rejected guest connections.";
                metrics.counter("nova_syscall_rejected_connections_total", help, &labels, count);
            }
        }

        for (workload, counts) in self.syscalls.sum(|workload| workloads.contains_key(workload)) {
            let WorkloadKey { tenant, name } = &workloads[&*workload];
            let mut by_name: HashMap<(String, &str, &str), u64> = HashMap::new();
            for (CounterKey { arch, number, verdict, reason }, count) in counts {
                let call = number.map_or_else(|| "other".to_owned(), |number| event::syscall_name(arch, number));
                *by_name.entry((call, verdict.as_str(), reason.as_str())).or_default() += count;
            }

            for ((call, verdict, reason), count) in by_name {
                let labels: [(&str, &dyn Display); 5] = [
                    ("workload", name),
                    ("tenant", tenant),
                    ("call", &call),
                    ("verdict", &verdict),
                    ("reason", &reason),
                ];

                let help = "Syscalls that guests forwarded for a decision or denied themselves.";
                metrics.counter("nova_syscalls_total", help, &labels, count);
            }
        }
    }
}
