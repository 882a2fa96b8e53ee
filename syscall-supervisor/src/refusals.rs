//! What was refused since this process started, also of guests that have ended: summed up by workload, call, program and reason.

use std::collections::{BTreeMap, VecDeque};
use std::time::SystemTime;

use crate::endpoints::AppIdentity;
use crate::event::{AuditEvent, Verdict};
use crate::journal::Journal;

/// Sums of one workload that are kept. One more drives out the one that grew last longest ago.
const MAX_GROUPS_PER_WORKLOAD: usize = 256;
/// Workloads without a guest that are remembered. One more drives out the one that ended first.
const MAX_REMOVED_WORKLOADS: usize = 1000;

/// Workload, call, program and reason.
pub(crate) type DenialKey = (String, String, String, String);

/// Refusals that are the same.
#[derive(Clone)]
pub(crate) struct DenialTotal {
    /// Whose the last one was.
    pub(crate) app: AppIdentity,
    /// When that was.
    pub(crate) last_seen: SystemTime,
    /// Its audit line.
    pub(crate) id: String,
    /// How many there were.
    pub(crate) count: u64,
}

/// All sums.
#[derive(Clone, Default)]
pub(crate) struct DenialTotals {
    totals: BTreeMap<DenialKey, DenialTotal>,
    removed_workloads: VecDeque<String>,
}

impl DenialTotals {
    /// Adds what a guest was refused so far.
    pub(crate) fn add(&mut self, app: &AppIdentity, journal: &Journal) {
        let workload = app.workload.as_str();
        let denied = journal.filter_map_events(|stats| {
            let AuditEvent { kind, call, verdict, reason, .. } = &stats.event;
            let call = if call.is_empty() { kind } else { call };
            let key = || (workload.to_owned(), call.clone(), stats.event.program().to_owned(), reason.clone());
            let total = || DenialTotal { app: app.clone(), last_seen: stats.last_seen, id: stats.id.clone(), count: stats.count };
            (verdict == Verdict::Deny.as_str()).then(|| (key(), total()))
        });
        for (key, added) in denied {
            let count = self.totals.get(&key).map_or(0, |total| total.count).saturating_add(added.count);
            let newest = self.totals.remove(&key).filter(|total| total.last_seen > added.last_seen).unwrap_or(added);
            self.totals.insert(key, DenialTotal { count, ..newest });
        }
        self.evict_oldest(workload);
    }

    /// The same for a guest that has ended.
    pub(crate) fn add_removed(&mut self, app: &AppIdentity, journal: &Journal) {
        self.add(app, journal);
        self.removed_workloads.retain(|workload| workload != app.workload.as_str());
        self.removed_workloads.push_back(app.workload.to_string());
        if self.removed_workloads.len() > MAX_REMOVED_WORKLOADS {
            let evicted = self.removed_workloads.pop_front();
            self.totals.retain(|(workload, ..), _| Some(workload) != evicted.as_ref());
        }
    }

    /// Workloads that have had a guest.
    pub(crate) fn removed_workloads(&self) -> impl Iterator<Item = &String> {
        self.removed_workloads.iter()
    }

    /// All sums, the one that grew last first.
    pub(crate) fn newest_first(self) -> Vec<(DenialKey, DenialTotal)> {
        let mut totals: Vec<_> = self.totals.into_iter().collect();
        totals.sort_by_key(|(_, total)| std::cmp::Reverse(total.last_seen));
        totals
    }

    fn evict_oldest(&mut self, workload: &str) {
        let groups = self.totals.iter().filter(|((owner, ..), _)| owner == workload);
        let mut groups: Vec<(SystemTime, DenialKey)> = groups.map(|(key, total)| (total.last_seen, key.clone())).collect();
        groups.sort();
        let excess = groups.len().saturating_sub(MAX_GROUPS_PER_WORKLOAD);
        for (_, key) in groups.into_iter().take(excess) {
            self.totals.remove(&key);
        }
    }
}
