//! Driver metrics and registration status.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use nova_daemon::component::Component;
use nova_daemon::metrics::MetricsSnapshot;
use nova_proto::admin::Problem;
use tonic::Code;

/// The gRPC codes that a request can return.
const STATUS_CODES: [Code; 5] =
    [Code::Ok, Code::InvalidArgument, Code::AlreadyExists, Code::FailedPrecondition, Code::Internal];

/// A CSI volume operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum VolumeOp {
    Publish,
    Unpublish,
}

/// Request counters and the registration state.
pub(crate) struct DriverMetrics {
    calls: Mutex<HashMap<(VolumeOp, Code), u64>>,
    /// The reason the driver is not registered, or `None` once it is.
    unregistered: Mutex<Option<String>>,
}

impl Default for DriverMetrics {
    /// Initializes every series to zero, so that the first increment is visible as a change.
    fn default() -> Self {
        let mut calls = HashMap::new();
        for call in [VolumeOp::Publish, VolumeOp::Unpublish] {
            for code in STATUS_CODES {
                calls.insert((call, code), 0);
            }
        }

        let unregistered = Some("the kubelet has not discovered the driver yet".to_owned());
        Self { calls: Mutex::new(calls), unregistered: Mutex::new(unregistered) }
    }
}

impl DriverMetrics {
    pub(crate) fn count(&self, call: VolumeOp, code: Code) {
        *self.calls.lock().unwrap_or_else(PoisonError::into_inner).entry((call, code)).or_default() += 1;
    }

    /// Records a registration failure, or success if `problem` is `None`.
    pub(crate) fn record_registration(&self, problem: Option<String>) {
        *self.unregistered() = problem;
    }

    fn unregistered(&self) -> MutexGuard<'_, Option<String>> {
        self.unregistered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Component for DriverMetrics {
    fn name(&self) -> String {
        "driver".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<Problem> {
        self.unregistered().as_ref().map(Problem::other)
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        for ((call, code), count) in &*self.calls.lock().unwrap_or_else(PoisonError::into_inner) {
            let call = match call {
                VolumeOp::Publish => "publish",
                VolumeOp::Unpublish => "unpublish",
            };
            let labels: [(&str, &dyn std::fmt::Display); 2] = [("call", &call), ("code", &format!("{code:?}"))];
            let help = "Publish and unpublish requests from the kubelet.";
            snapshot.counter("nova_csi_calls_total", help, &labels, *count);
        }

        let is_registered = self.unregistered().is_none().into();
        snapshot.gauge("nova_csi_registered", "Whether the driver is registered with the kubelet.", &[], is_registered);
    }
}
