//! A bounded log of pod lifecycle events, used by operators, the demo and ordering tests.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::lock;

/// Capacity of the event log.
const MAX_EVENTS: usize = 1000;

/// A step in the pod lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// The pod's IP is held by another pod or is in cooldown.
    WaitingForIp,
    DirectoriesCreated,
    GuestStarted,
    /// A guest started by a previous agent process was adopted.
    Adopted,
    /// `PENDING` was sent to the supervisors.
    Pending,
    /// The local route was added. Only occurs when the agent manages routes.
    RouteAdded,
    /// OVS flows now allow outbound connections and their replies.
    FlowsAdded,
    /// A supervisor reported `HEALTHY`.
    Healthy,
    /// OVS flows now allow inbound connections.
    FlowsOpened,
    /// `READY` was sent to the supervisors.
    Ready,
    /// A supervisor reported `SERVING`, so the pod counts as running.
    Running,
    /// The placement was updated without a restart.
    Updated,
    /// `DRAINING` was sent to the supervisors.
    Draining,
    /// OVS flows now block new inbound connections.
    FlowsLimited,
    /// Every slot reported `DRAINED`.
    Drained,
    /// The drain timeout and its margin elapsed.
    DrainTimedOut,
    /// The endpoint was removed from the supervisors.
    Removed,
    FlowsRemoved,
    RouteRemoved,
    /// The app ended by itself. [`Event::detail`] holds its exit code.
    Exited,
    /// The guest and its helper processes exited.
    GuestStopped,
    /// The pod's IP entered cooldown.
    IpCooling,
    /// A step failed. [`Event::detail`] holds the cause.
    Failed,
}

/// A pod lifecycle event.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Event {
    /// Unix time in milliseconds.
    pub at_ms: u64,
    pub pod_uid: String,
    /// Pod generation at the time of the event.
    pub generation: u64,
    pub step: Step,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// A ring buffer of the most recent events.
#[derive(Debug, Default)]
pub struct History {
    events: Mutex<VecDeque<Event>>,
}

impl History {
    /// Records and logs an event.
    pub fn record(&self, pod_uid: &str, generation: u64, step: Step, detail: impl Into<String>) {
        let detail = detail.into();
        tracing::info!(pod = pod_uid, generation, step = ?step, detail, "pod");
        let event = Event { at_ms: now_ms(), pod_uid: pod_uid.to_owned(), generation, step, detail };

        let mut events = lock(&self.events);
        if events.len() == MAX_EVENTS {
            events.pop_front();
        }
        events.push_back(event);
    }

    /// Returns the retained events, oldest first.
    pub fn events(&self) -> Vec<Event> {
        lock(&self.events).iter().cloned().collect()
    }
}

/// Returns the current Unix time in milliseconds.
pub fn now_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
