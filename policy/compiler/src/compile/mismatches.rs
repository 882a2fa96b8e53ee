//! Keeps the warnings about rules that do not fit their callee, for the bundles of the workloads at either end.
//!
//! Such a rule leaves no other trace in a bundle, so `explain` and `replay` would advise adding it.

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::report::DiagnosticCode;
use nova_engine::data::RuleMismatch;
use nova_proto::ids::WorkloadKey;

use super::fleet::{Fleet, Replica};
use super::groups::{Groups, Mismatch};
use super::prepare::PreparedRule;

/// Maximum warnings of one workload. They are not charged to a tenant, so that they cannot displace a rule.
const MAX_PER_WORKLOAD: usize = 8;
/// Maximum bytes of a warning, which may list every port of the callee.
const MAX_WARNING_LEN: usize = 200;

type Warnings = BTreeSet<RuleMismatch>;

/// The first few warnings of each end.
#[derive(Clone, Default)]
pub(super) struct Mismatches {
    /// By the index of the callers' group.
    by_callers: BTreeMap<usize, Warnings>,
    by_callee: BTreeMap<WorkloadKey, Warnings>,
}

impl Mismatches {
    pub(super) fn new(rules: &[PreparedRule], groups: &Groups) -> Self {
        let mut all = Self::default();
        for prepared in rules {
            let Some(callees) = prepared.callees else { continue };
            for mismatch in &groups.all[callees].mismatches {
                all.add(prepared, mismatch);
            }
        }
        all
    }

    /// Returns the warnings for the local `replicas` of the workload with this index.
    pub(super) fn for_workload(&self, index: usize, replicas: &[&Replica], groups: &Groups) -> Vec<RuleMismatch> {
        let is_caller = |group: &&usize| replicas.iter().any(|replica| groups.all[**group].selects(&replica.workload));
        let as_caller =
            groups.containing(index).iter().filter(is_caller).filter_map(|group| self.by_callers.get(group));
        let as_callee = replicas.first().and_then(|replica| self.by_callee.get(&replica.workload.key()));

        let all: BTreeSet<_> = as_caller.chain(as_callee).flatten().collect();
        all.into_iter().take(MAX_PER_WORKLOAD).cloned().collect()
    }

    /// Returns the indexes of the workloads whose warnings differ from those in `previous`.
    pub(super) fn changed_workloads(&self, previous: &Self, groups: &Groups, fleet: &Fleet) -> Vec<usize> {
        let mut changed = Vec::new();
        for group in changed_keys(&previous.by_callers, &self.by_callers) {
            changed.extend(&groups.all[*group].members);
        }

        for WorkloadKey { tenant, name } in changed_keys(&previous.by_callee, &self.by_callee) {
            changed.extend(fleet.find(tenant.as_str(), name.as_str()));
        }
        changed
    }

    fn add(&mut self, prepared: &PreparedRule, mismatch: &Mismatch) {
        let Some(callee) = &mismatch.callee else { return };

        let mut warning = match mismatch.code {
            // Another tenant's ports are not for the caller's nodes.
            _ if !prepared.grants_ingress => format!("it has no suitable port of {callee}"),
            // Only this remedy depends on nothing but the callee.
            Some(DiagnosticCode::UnknownPort) => format!("{}; {}", mismatch.message, mismatch.remedy),
            _ => mismatch.message.clone(),
        };
        warning.truncate(warning.floor_char_boundary(MAX_WARNING_LEN));

        let entry = RuleMismatch { rule: prepared.rule.entry.id.clone(), callee: callee.to_string(), warning };
        if let Some(callers) = prepared.callers.filter(|_| prepared.grants_egress) {
            insert_bounded(self.by_callers.entry(callers).or_default(), entry.clone());
        }
        if prepared.grants_ingress {
            insert_bounded(self.by_callee.entry(callee.clone()).or_default(), entry);
        }
    }
}

fn insert_bounded(warnings: &mut Warnings, entry: RuleMismatch) {
    warnings.insert(entry);
    if warnings.len() > MAX_PER_WORKLOAD {
        warnings.pop_last();
    }
}

fn changed_keys<'a, K: Ord>(
    old: &'a BTreeMap<K, Warnings>,
    new: &'a BTreeMap<K, Warnings>,
) -> impl Iterator<Item = &'a K> {
    old.keys().chain(new.keys()).filter(|key| old.get(key) != new.get(key))
}
