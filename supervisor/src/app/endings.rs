//! Warnings about CAs of pods that end soon, or have ended, and what to do about it.

use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::part::Part;

use crate::endpoint::Endpoint;
use crate::endpoint::table::EndpointTable;
use crate::identity::{Ending, PodCas};

/// Watches the CAs of all pods.
pub(super) struct PodCaEndings {
    pod_cas: Arc<PodCas>,
    endpoints: Arc<EndpointTable>,
}

impl PodCaEndings {
    pub(super) fn new(pod_cas: &Arc<PodCas>, endpoints: &Arc<EndpointTable>) -> Self {
        Self { pod_cas: Arc::clone(pod_cas), endpoints: Arc::clone(endpoints) }
    }
}

impl Part for PodCaEndings {
    fn name(&self) -> String {
        "interception".to_owned()
    }

    fn warnings(&self, now: SystemTime) -> Vec<String> {
        // Guests trust the operator's root, so they trust each new CA below it.
        if self.pod_cas.has_operator_root() {
            return Vec::new();
        }
        self.endpoints.load().iter().filter_map(|endpoint| warning(endpoint, now)).collect()
    }
}

fn warning(endpoint: &Arc<Endpoint>, now: SystemTime) -> Option<String> {
    let time = |time| humantime::format_rfc3339_seconds(time).to_string();
    let ending = endpoint.pod_ca.ending(now)?;
    let spec = endpoint.spec();
    let what = format!("the CA that intercepts for {} ({})", spec.workload.id, spec.pod_uid);
    Some(match ending {
        Ending::Over => format!("{what} is over, and its guest has not installed another: restart the pod"),
        Ending::Last { ends } => {
            format!("{what} ends at {}, and its guest has not installed another: restart the pod", time(ends))
        }
        Ending::Followed { ends, by } => format!(
            "{what} ends at {}: programs in it that started before {} must be restarted by then",
            time(ends),
            time(by)
        ),
    })
}
