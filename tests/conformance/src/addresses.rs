//! Checks the address table of each stream. An agent that sends none conforms, but gets a warning.

use std::collections::BTreeMap;

use nova_proto::control::AddressUpdate;
use nova_proto::control::endpoint_update::Op;
use nova_supervisor::control::convert;

const NO_ADDRESSES: &str = "the agent sent neither addresses nor subnets. Workloads on other nodes then cannot be called \
    by address, and `cidr` rules reach and admit them without mTLS. Send an AddressUpdate";
const INCOMPLETE: &str = "the agent never completed its address table, so supervisors would refuse every decision by \
    address. Set ends_table in the table's last AddressUpdate";

/// Follows the address tables of all slots.
#[derive(Debug, Default)]
pub(crate) struct AddressChecker {
    streams: BTreeMap<u32, StreamState>,
    has_seen_addresses: bool,
    has_seen_complete_table: bool,
}

#[derive(Debug)]
struct StreamState {
    /// Whether the first snapshot announced a table.
    is_announced: bool,
    progress: Progress,
    in_cluster: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    NotBegun,
    Begun,
    Ended,
}

impl AddressChecker {
    pub(crate) fn reset_stream(&mut self, slot: u32) {
        self.streams.remove(&slot);
    }

    /// Describes the first error in the addresses that `op` sends to `slot`, if any.
    pub(crate) fn violation(&mut self, slot: u32, op: &Op) -> Option<String> {
        let is_announced = matches!(op, Op::Snapshot(snapshot) if snapshot.sends_addresses);
        let new_stream = StreamState { is_announced, progress: Progress::NotBegun, in_cluster: false };
        let stream = self.streams.entry(slot).or_insert(new_stream);
        stream.in_cluster |= matches!(op, Op::Snapshot(snapshot) if snapshot.cluster.is_some());

        match op {
            Op::Addresses(update) => {
                let has_subnets = update.subnets.as_ref().is_some_and(|subnets| !subnets.cidrs.is_empty());
                self.has_seen_addresses |= has_subnets || update.upsert_pods.iter().any(|pod| !pod.ips.is_empty());
                self.has_seen_complete_table |= update.ends_table;
                stream.apply(update).err()
            }
            Op::Reload(_) => Some(format!("slot {slot} received a Reload, but did not set accepts_reload")),
            Op::Snapshot(_) | Op::Upsert(_) | Op::Remove(_) | Op::NodeAddresses(_) => None,
        }
    }

    /// Returns the warning for a run that ends now, if any.
    pub(crate) fn warning(&self) -> Option<&'static str> {
        if !self.has_seen_addresses {
            return Some(NO_ADDRESSES);
        }
        (!self.has_seen_complete_table).then_some(INCOMPLETE)
    }
}

impl StreamState {
    fn apply(&mut self, update: &AddressUpdate) -> Result<(), String> {
        if !self.is_announced {
            return Err("the stream's first snapshot did not set sends_addresses".to_owned());
        }

        if update.begins_table {
            self.progress = Progress::Begun;
        }
        if self.progress == Progress::NotBegun {
            return Err("the stream's first AddressUpdate did not set begins_table".to_owned());
        }

        if update.ends_table && std::mem::replace(&mut self.progress, Progress::Ended) == Progress::Ended {
            return Err("an AddressUpdate set ends_table, but no new table had begun".to_owned());
        }

        convert::address_error(update.clone(), self.in_cluster).map_or(Ok(()), Err)
    }
}
