//! What the driver counts.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use nova_daemon::metrics::Sheet;
use nova_daemon::part::Part;
use tonic::Code;

/// How a call can end.
const ENDS: [Code; 5] =
    [Code::Ok, Code::InvalidArgument, Code::AlreadyExists, Code::FailedPrecondition, Code::Internal];

/// What a kubelet asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Call {
    Publish,
    Unpublish,
}

/// The driver's numbers.
pub(crate) struct Tally {
    calls: Mutex<HashMap<(Call, Code), u64>>,
    /// Why the kubelet has not taken the driver in; none: it has.
    unregistered: Mutex<Option<String>>,
}

impl Default for Tally {
    /// All that can happen is there from the start, so that a first time is seen as a change.
    fn default() -> Self {
        let all = [Call::Publish, Call::Unpublish].into_iter().flat_map(|call| ENDS.map(|end| ((call, end), 0)));
        let unregistered = Some("the kubelet has not asked for the driver yet".to_owned());
        Self { calls: Mutex::new(all.collect()), unregistered: Mutex::new(unregistered) }
    }
}

impl Tally {
    pub(crate) fn count(&self, call: Call, end: Code) {
        *self.calls.lock().unwrap_or_else(PoisonError::into_inner).entry((call, end)).or_default() += 1;
    }

    /// Keeps why the kubelet does not take the driver in, or that it has.
    pub(crate) fn note_registration(&self, problem: Option<String>) {
        *self.unregistered() = problem;
    }

    fn unregistered(&self) -> MutexGuard<'_, Option<String>> {
        self.unregistered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Part for Tally {
    fn name(&self) -> String {
        "driver".to_owned()
    }

    fn is_needed(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<String> {
        self.unregistered().clone()
    }

    fn measure(&self, sheet: &mut Sheet) {
        for ((call, end), count) in &*self.calls.lock().unwrap_or_else(PoisonError::into_inner) {
            let call = match call {
                Call::Publish => "publish",
                Call::Unpublish => "unpublish",
            };
            let labels: [(&str, &dyn std::fmt::Display); 2] = [("call", &call), ("code", &format!("{end:?}"))];
            sheet.counter("nova_csi_calls_total", "Volumes that the kubelet asked for or gave back.", &labels, *count);
        }
        let is_registered = self.unregistered().is_none().into();
        sheet.gauge("nova_csi_registered", "Whether the kubelet has taken the driver in.", &[], is_registered);
    }
}
