//! Applies snapshots and single endpoint updates to the table.

use std::collections::HashSet;

use nova_proto::ids::PodUid;

use super::{Action, AssignmentTable, pod_uid};
use crate::control::update::{EndpointKey, EndpointResult};

impl AssignmentTable {
    pub(super) fn apply_snapshot(&mut self, epoch: u64, rows: Vec<EndpointResult>, actions: &mut Vec<Action>) {
        self.parked.clear();
        // A rejected row counts as present, so that an invalid change does not remove the existing endpoint.
        let present: HashSet<&str> = rows.iter().map(pod_uid).collect();
        let mut missing: Vec<EndpointKey> = self
            .entries
            .iter()
            .filter(|(pod, _)| !present.contains(pod.as_str()))
            .map(|(_, entry)| EndpointKey::from_spec(entry.newest()))
            .collect();
        missing.sort_by(|a, b| a.pod.cmp(&b.pod));
        for key in missing {
            self.remove(&key, actions);
        }
        if epoch > self.epoch {
            self.epoch = epoch;
            self.history.clear();
        }
        for row in rows {
            self.row(row, actions);
        }
    }

    pub(super) fn row(&mut self, row: EndpointResult, actions: &mut Vec<Action>) {
        match row {
            Ok(spec) => self.upsert(spec, actions),
            Err(rejection) => {
                if rejection.reason.is_for_other_instance() {
                    self.relinquish(&rejection.pod, actions);
                }
                actions.push(Action::Report(rejection.into()));
            }
        }
    }

    /// Terminates the pod's endpoint, if any, after it has moved to another instance. That instance needs the address
    /// and must be the only holder of the private key.
    fn relinquish(&mut self, pod: &str, actions: &mut Vec<Action>) {
        let Ok(pod) = PodUid::new(pod) else { return };
        self.parked.remove(&pod);
        if let Some(key) = self.entries.get(&pod).map(|entry| EndpointKey::from_spec(entry.newest())) {
            self.remove(&key, actions);
        }
    }
}
