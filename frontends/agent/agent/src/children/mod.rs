//! Child processes of the agent, and the persistent state that lets the next agent adopt them.
//!
//! | Path under `<run dir>/state` | Contents |
//! |---|---|
//! | `pods/<pod>.json` | Placement, generation, boot token, boot configuration, processes and outcome |
//! | `addresses/<address>.json` | Owner of an address, or the end of its cooldown |
//! | `supervisors/<name>.json` | A supervisor's processes (only with `--keep`) |
//! | `processes/` | A marker file for each process that outlives the agent |
//!
//! Without `--keep` there are no processes to adopt. The next agent still needs the generations, because supervisors
//! reject older ones, and the routes and flows that are left over.
//!
//! A process is identified by its PID and start time, which guards against PID reuse.

mod cids;
mod managed;
mod options;
mod process;
mod records;
mod strays;
mod users;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::history::now_ms;

pub use cids::{CidAllocator, CidError};
pub use managed::ManagedProcess;
pub use options::{ChildOptions, IdRange, ParseIdRangeError};
pub use process::{ProcessMarkers, ProcessRecord};
pub use records::RecordStore;
pub use users::{UidAllocator, UidError};

/// Persistent state of a pod. It contains the boot token, so it does not implement `Debug` and is stored privately.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PodRecord {
    /// The most recent generation.
    pub generation: u64,
    /// Desired state, or `None` if the pod is to be removed.
    pub placed: Option<DesiredPlacement>,
    /// The current boot, while the guest is running.
    pub boot: Option<BootRecord>,
    /// The guest's processes.
    pub processes: Vec<ProcessRecord>,
    /// The end of the last boot, until the next one.
    pub ended: Option<EndRecord>,
    /// Number of restarts by the restart policy.
    pub restart_count: u32,
}

/// Persistent state of a boot that has ended. Its values stay untyped here, like the placement.
#[derive(Clone, Serialize, Deserialize)]
pub struct EndRecord {
    pub placement: Value,
    pub outcome: Value,
    pub failure: Value,
    /// Whether a drain ended it.
    pub was_drained: bool,
}

impl PodRecord {
    /// Returns whether the record is empty, as it is when its file was unreadable.
    fn is_blank(&self) -> bool {
        self.generation == 0 && self.placed.is_none() && self.boot.is_none() && self.processes.is_empty()
    }
}

/// The desired state of a pod.
#[derive(Clone, Serialize, Deserialize)]
pub struct DesiredPlacement {
    /// The stored placement. It stays untyped here, so that an unreadable one does not discard the rest of the record.
    pub placement: Value,
    /// Whether an operator has drained the pod.
    pub is_drained: bool,
}

/// Persistent state of one boot of a guest.
#[derive(Clone, Serialize, Deserialize)]
pub struct BootRecord {
    /// The stored placement that was last published to supervisors.
    pub placement: Value,
    /// The boot token as 32 hex digits, or `None` if the guest does not outlive the agent.
    pub token: Option<String>,
    /// The endpoint state last published to supervisors, as its protobuf enum value.
    pub published_state: i32,
    /// The pod's address, if the agent manages its route.
    pub routed: Option<IpAddr>,
    /// The sandbox ID, if the sandbox was started externally.
    pub sandbox: Option<String>,
    /// The VMM's dedicated UID, if it has one.
    pub vmm_user: Option<u32>,
    /// The guest's CID, if supervisors identify it by CID.
    pub cid: Option<u32>,
    /// The link settings between guest and supervisors. The guest can be adopted only if they are unchanged.
    pub link: Value,
}

/// Child process bookkeeping shared by all pods.
#[derive(Debug)]
pub struct ChildRegistry {
    /// Whether children outlive the agent (`--keep`).
    pub outlive_agent: bool,
    /// Marker files of the children that outlive the agent.
    pub markers: ProcessMarkers,
    pub pods: RecordStore<PodRecord>,
    pub users: UidAllocator,
    pub cids: CidAllocator,
}

impl ChildRegistry {
    /// Opens the state in `run_dir`, also returning the pod records left by a previous agent.
    pub fn open(
        run_dir: &Path,
        options: &ChildOptions,
        helper: PathBuf,
    ) -> io::Result<(Self, BTreeMap<String, PodRecord>)> {
        let (pods, mut previous) = RecordStore::<PodRecord>::open(&run_dir.join("state/pods"), true)?;
        for record in previous.values_mut().filter(|record| record.is_blank()) {
            // The last generation is lost, but supervisors may remember it. The Unix time exceeds any counted
            // generation, and in seconds it still fits the file formats.
            record.generation = now_ms() / 1000;
        }

        let markers = ProcessMarkers::new(run_dir);
        let users = UidAllocator::new(options.vmm_users, helper);
        Ok((Self { outlive_agent: options.keep, markers, pods, users, cids: CidAllocator::default() }, previous))
    }

    /// Records a new boot, releasing the previous CID and forgetting processes that have exited.
    pub(crate) fn on_guest_start(&self, pod_uid: &str, generation: u64) {
        self.cids.release(pod_uid);
        self.pods.update(pod_uid, |pod| {
            pod.generation = generation;
            pod.processes.retain(ProcessRecord::is_running);
        });
    }

    /// Clears the boot state of a pod whose guest has exited.
    pub(crate) fn on_guest_exit(&self, pod_uid: &str) {
        self.pods.update(pod_uid, |pod| {
            pod.boot = None;
            pod.processes.clear();
        });
    }

    /// Removes the record of a stopped pod unless it is still placed here, as it is during agent shutdown.
    pub(crate) fn on_pod_removed(&self, pod_uid: &str) {
        self.pods.remove_if(pod_uid, |pod| pod.placed.is_none());
    }
}
