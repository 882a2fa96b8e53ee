//! Warnings about per-pod interception CAs that have expired or will soon.

use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::component::Component;

use crate::endpoint::Endpoint;
use crate::endpoint::table::EndpointTable;
use crate::identity::{CaExpiry, PodCaIssuer};

/// A component that checks the CA of every pod for expiry.
pub(super) struct PodCaExpiryMonitor {
    pod_cas: Arc<PodCaIssuer>,
    endpoints: Arc<EndpointTable>,
}

impl PodCaExpiryMonitor {
    pub(super) fn new(pod_cas: &Arc<PodCaIssuer>, endpoints: &Arc<EndpointTable>) -> Self {
        Self { pod_cas: Arc::clone(pod_cas), endpoints: Arc::clone(endpoints) }
    }
}

impl Component for PodCaExpiryMonitor {
    fn name(&self) -> String {
        "interception".to_owned()
    }

    fn warnings(&self, now: SystemTime) -> Vec<String> {
        // Guests trust the operator's root, and so also every new CA issued under it.
        if self.pod_cas.has_operator_root() {
            return Vec::new();
        }
        self.endpoints.load().iter().filter_map(|endpoint| expiry_warning(endpoint, now)).collect()
    }
}

fn expiry_warning(endpoint: &Arc<Endpoint>, now: SystemTime) -> Option<String> {
    let time = |time| humantime::format_rfc3339_seconds(time).to_string();
    let expiry = endpoint.pod_ca.expiry(now)?;
    let spec = endpoint.spec();
    let subject = format!("the interception CA of {} ({})", spec.workload.id, spec.pod_uid);
    Some(match expiry {
        CaExpiry::Expired => format!("{subject} has expired, and its guest has not installed another: restart the pod"),
        CaExpiry::NoSuccessor { expires_at: ends } => {
            format!("{subject} expires at {}, and its guest has not installed another: restart the pod", time(ends))
        }
        CaExpiry::HasSuccessor { expires_at: ends, successor_created_at: by } => format!(
            "{subject} expires at {}: processes in the guest that started before {} must be restarted by then",
            time(ends),
            time(by)
        ),
    })
}
