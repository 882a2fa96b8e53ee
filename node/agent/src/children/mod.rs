//! Processes that the agent starts, and what it writes down of them so that the next agent finds them.
//!
//! ```text
//! <run dir>/state/pods/<pod>.json            what is placed, generation, boot token, what the guest was told at boot, its processes
//! <run dir>/state/addresses/<address>.json   who has an address, or until when it rests, see `ipam`
//! <run dir>/state/supervisors/<name>.json    the processes of a supervisor; only with `--keep`
//! <run dir>/state/processes/                 a mark for each process that outlives the agent, see `marks`
//! ```
//!
//! Without `--keep` the next agent finds no process, but it must know which generations there were, since supervisors take no older one, and
//! which routes and flows are left.
//!
//! A process is known by its id and the time at which it started, so that nobody else's is taken for it.

mod cids;
mod marks;
mod options;
mod owned;
mod process;
mod records;
mod users;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::history::now_ms;

pub use cids::CidAllocator;
pub use marks::ProcessMarkers;
pub use options::{ChildOptions, IdRange};
pub use owned::ManagedProcess;
pub use process::ProcessRecord;
pub use records::RecordStore;
pub use users::UidAllocator;

/// What the next agent must know of a pod. It holds the boot token, so it is neither shown nor readable for others.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PodRecord {
    /// Its last generation.
    pub generation: u64,
    /// What shall become of it; none: it is to go.
    pub placed: Option<DesiredPlacement>,
    /// Its boot, while its guest runs.
    pub boot: Option<BootRecord>,
    /// The processes of its guest.
    pub processes: Vec<ProcessRecord>,
}

impl PodRecord {
    /// Whether it says nothing, because nobody could read it.
    fn is_blank(&self) -> bool {
        self.generation == 0 && self.placed.is_none() && self.boot.is_none() && self.processes.is_empty()
    }
}

/// What shall become of a pod.
#[derive(Clone, Serialize, Deserialize)]
pub struct DesiredPlacement {
    /// Its placement, as a file of its own.
    pub placement: Value,
    /// Whether an operator has drained it.
    pub is_drained: bool,
}

/// One boot of a guest.
#[derive(Clone, Serialize, Deserialize)]
pub struct BootRecord {
    /// The placement that supervisors were told last, as a file of its own.
    pub placement: Value,
    /// 32 hexadecimal digits; none: the guest does not go on under the next agent.
    pub token: Option<String>,
    /// The state that supervisors were told last, as the protocol numbers it.
    pub told: i32,
    /// Its address, if the route to it is ours.
    pub routed: Option<IpAddr>,
    /// The sandbox that it is in, if somebody else has started that.
    pub sandbox: Option<String>,
    /// User of its VMM, if it has one of its own.
    pub vmm_user: Option<u32>,
    /// Its CID, if supervisors know it by that.
    pub cid: Option<u32>,
    /// How guests and supervisors reach each other: the guest can only go on as long as that holds.
    pub link: Value,
}

/// What all pods share of this.
#[derive(Debug)]
pub struct ChildRegistry {
    /// Whether they outlive us.
    pub outlive_agent: bool,
    /// Marks of those that do.
    pub markers: ProcessMarkers,
    /// What is written down of each pod.
    pub pods: RecordStore<PodRecord>,
    /// Users of the VMMs.
    pub users: UidAllocator,
    /// CIDs of the guests, where supervisors know them by that.
    pub cids: CidAllocator,
}

impl ChildRegistry {
    /// Begins with what an agent before us has left in `run_dir`, which it returns.
    ///
    /// # Errors
    /// When it cannot be read or written.
    pub fn open(run_dir: &Path, options: &ChildOptions) -> io::Result<(Self, BTreeMap<String, PodRecord>)> {
        let (pods, mut previous) = RecordStore::<PodRecord>::open(&run_dir.join("state/pods"), true)?;
        for record in previous.values_mut().filter(|record| record.is_blank()) {
            // Supervisors may know its last generation. The time is above whatever was counted; in seconds, so that it fits into files.
            record.generation = now_ms() / 1000;
        }
        let (markers, users) = (ProcessMarkers::new(run_dir), UidAllocator::new(options.vmm_users, std::env::current_exe()?));
        Ok((Self { outlive_agent: options.keep, markers, pods, users, cids: CidAllocator::default() }, previous))
    }

    /// The guest of a pod is about to start, and has no CID yet. What is left of a former boot that failed is on its way out.
    pub(crate) fn on_guest_start(&self, pod_uid: &str, generation: u64) {
        self.cids.release(pod_uid);
        self.pods.update(pod_uid, |pod| {
            pod.generation = generation;
            pod.processes.retain(ProcessRecord::is_running);
        });
    }

    /// The guest of a pod has ended.
    pub(crate) fn on_guest_exit(&self, pod_uid: &str) {
        self.pods.update(pod_uid, |pod| {
            pod.boot = None;
            pod.processes.clear();
        });
    }

    /// A pod has gone. Its record stays if somebody still wants it, as after the end of the whole agent.
    pub(crate) fn on_pod_removed(&self, pod_uid: &str) {
        self.pods.remove_if(pod_uid, |pod| pod.placed.is_none());
    }
}
