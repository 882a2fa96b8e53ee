//! What the driver counts.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use nova_daemon::metrics::MetricsSnapshot;
use nova_daemon::part::Component;
use tonic::Code;

/// How a call can end.
const STATUS_CODES: [Code; 5] =
    [Code::Ok, Code::InvalidArgument, Code::AlreadyExists, Code::FailedPrecondition, Code::Internal];

/// What a kubelet asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum VolumeOp {
    Publish,
    Unpublish,
}

/// The driver's numbers.
pub(crate) struct DriverMetrics {
    calls: Mutex<HashMap<(VolumeOp, Code), u64>>,
    /// Why the kubelet has not taken the driver in; none: it has.
    unregistered: Mutex<Option<String>>,
}

impl Default for DriverMetrics {
    /// All that can happen is there from the start, so that a first time is seen as a change.
    fn default() -> Self {
        let series = [VolumeOp::Publish, VolumeOp::Unpublish].into_iter().flat_map(|call| STATUS_CODES.map(|code| ((call, code), 0)));
        let unregistered = Some("the kubelet has not asked for the driver yet".to_owned());
        Self { calls: Mutex::new(series.collect()), unregistered: Mutex::new(unregistered) }
    }
}

impl DriverMetrics {
    pub(crate) fn count(&self, call: VolumeOp, code: Code) {
        *self.calls.lock().unwrap_or_else(PoisonError::into_inner).entry((call, code)).or_default() += 1;
    }

    /// Keeps why the kubelet does not take the driver in, or that it has.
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

    fn problem(&self) -> Option<String> {
        self.unregistered().clone()
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        for ((call, code), count) in &*self.calls.lock().unwrap_or_else(PoisonError::into_inner) {
            let call = match call {
                VolumeOp::Publish => "publish",
                VolumeOp::Unpublish => "unpublish",
            };
            let labels: [(&str, &dyn std::fmt::Display); 2] = [("call", &call), ("code", &format!("{code:?}"))];
            snapshot.counter("nova_csi_calls_total", "Volumes that the kubelet asked for or gave back.", &labels, *count);
        }
        let is_registered = self.unregistered().is_none().into();
        snapshot.gauge("nova_csi_registered", "Whether the kubelet has taken the driver in.", &[], is_registered);
    }
}
