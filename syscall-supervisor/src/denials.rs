//! Denial totals since startup, including removed guests, grouped by workload, syscall, program and reason.

use std::collections::{BTreeMap, VecDeque};
use std::time::SystemTime;

use nova_audit::{SyscallEvent, Verdict};
use nova_profile::store::AppIdentity;
use nova_proto::ids::WorkloadKey;

use crate::journal::{EventStats, Journal};

/// Maximum groups per workload. When full, the least recently updated is evicted.
const MAX_GROUPS_PER_WORKLOAD: usize = 256;
/// Maximum workloads tracked after their guest was removed. When full, the earliest removed is evicted.
const MAX_REMOVED_WORKLOADS: usize = 1000;

/// The grouping key: workload, syscall, program and reason.
pub(crate) type DenialKey = (WorkloadKey, String, String, String);

/// The total for one group of denials.
#[derive(Clone)]
pub(crate) struct DenialTotal {
    /// The app of the latest denial.
    pub(crate) app: AppIdentity,
    /// The time of the latest denial.
    pub(crate) last_seen: SystemTime,
    /// ID of the latest audit record.
    pub(crate) id: String,
    pub(crate) count: u64,
}

#[derive(Clone, Default)]
pub(crate) struct DenialTotals {
    totals: BTreeMap<DenialKey, DenialTotal>,
    removed_workloads: VecDeque<WorkloadKey>,
}

impl DenialTotals {
    /// Adds the denials in a guest's journal.
    pub(crate) fn add(&mut self, app: &AppIdentity, journal: &Journal) {
        let workload = &app.key();
        let denied = journal.filter_map_events(|stats| {
            let EventStats { event, id, count, last_seen, .. } = stats;
            let SyscallEvent { kind, call, verdict, reason, .. } = event;
            let call = if call.is_empty() { kind.as_str() } else { call };
            let key = || (workload.clone(), call.to_owned(), event.program().to_owned(), reason.to_string());
            let app = || app.with_image(stats.image.clone());
            let total = || DenialTotal { app: app(), last_seen: *last_seen, id: id.clone(), count: *count };
            (*verdict == Verdict::Deny).then(|| (key(), total()))
        });

        for (key, added) in denied {
            let count = self.totals.get(&key).map_or(0, |total| total.count).saturating_add(added.count);
            let newest = self.totals.remove(&key).filter(|total| total.last_seen > added.last_seen).unwrap_or(added);
            self.totals.insert(key, DenialTotal { count, ..newest });
        }

        self.evict_oldest(workload);
    }

    /// Like [`DenialTotals::add`], for a guest that has been removed.
    pub(crate) fn add_removed(&mut self, app: &AppIdentity, journal: &Journal) {
        self.add(app, journal);
        self.removed_workloads.retain(|workload| *workload != app.key());
        self.removed_workloads.push_back(app.key());
        if self.removed_workloads.len() > MAX_REMOVED_WORKLOADS {
            let evicted = self.removed_workloads.pop_front();
            self.totals.retain(|(workload, ..), _| Some(workload) != evicted.as_ref());
        }
    }

    /// Returns the workloads that have had a guest removed.
    pub(crate) fn removed_workloads(&self) -> impl Iterator<Item = &WorkloadKey> {
        self.removed_workloads.iter()
    }

    /// Returns all groups, most recently updated first.
    pub(crate) fn newest_first(self) -> Vec<(DenialKey, DenialTotal)> {
        let mut totals: Vec<_> = self.totals.into_iter().collect();
        totals.sort_by_key(|(_, total)| std::cmp::Reverse(total.last_seen));
        totals
    }

    fn evict_oldest(&mut self, workload: &WorkloadKey) {
        let groups = self.totals.iter().filter(|((owner, ..), _)| owner == workload);
        let mut groups: Vec<_> = groups.map(|(key, total)| (total.last_seen, key.clone())).collect();
        groups.sort();
        let excess = groups.len().saturating_sub(MAX_GROUPS_PER_WORKLOAD);
        for (_, key) in groups.into_iter().take(excess) {
            self.totals.remove(&key);
        }
    }
}
