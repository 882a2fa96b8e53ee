//! Converts replica addresses. An invalid name or address is logged and skipped, and affects no other.

use std::fmt::Display;

use nova_model::{Replicas, parse_pod_ip};
use nova_proto::control as proto;
use nova_proto::control::endpoint_update::Op;

use crate::endpoint::replicas::ReplicaTable;

/// Applies the replica addresses in `op`, if it has any.
pub(crate) fn apply_replicas(op: &Op, table: &ReplicaTable) {
    let mut errors = Errors::default();
    match op {
        Op::Snapshot(snapshot) => {
            table.replace(convert(&snapshot.replicas, &mut errors), convert(&snapshot.assigned, &mut errors))
        }
        Op::Replicas(proto::ReplicaUpdate { upsert, remove, assigned }) => {
            let removed: Vec<_> = remove.iter().filter_map(|name| errors.check(name, name.parse())).collect();
            table.update(&removed, convert(upsert, &mut errors), convert(assigned, &mut errors));
        }
        Op::Upsert(_) | Op::Remove(_) | Op::Services(_) | Op::NodeAddresses(_) | Op::Reload(_) => {}
    }

    errors.log("replica entries");
}

fn convert(entries: &[proto::Replicas], errors: &mut Errors) -> Replicas {
    let convert_entry = |proto::Replicas { workload, addresses }: &proto::Replicas| {
        let key = errors.check(workload, workload.parse())?;
        Some((key, addresses.iter().filter_map(|text| errors.check(workload, parse_pod_ip(text))).collect()))
    };
    entries.iter().filter_map(convert_entry).collect()
}

/// The errors of one message, which share one log line.
#[derive(Default)]
pub(super) struct Errors {
    count: usize,
    first: Option<String>,
}

impl Errors {
    pub(super) fn log(self, kind: &str) {
        if let Self { count, first: Some(first) } = self {
            tracing::warn!(count, first, "skipped invalid {kind}; check the node agent with `nova-conform`");
        }
    }

    pub(super) fn check<T>(&mut self, name: &str, result: Result<T, impl Display>) -> Option<T> {
        if let Err(error) = &result {
            self.count += 1;
            self.first.get_or_insert_with(|| format!("{name:?}: {error}"));
        }
        result.ok()
    }
}
