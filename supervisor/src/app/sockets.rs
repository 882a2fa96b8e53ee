//! Metrics and warnings for the Unix sockets of apps on the node.

use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::component::Component;
use nova_daemon::metrics::MetricsSnapshot;
use nova_proto::uds::UdsRejectReason;

use crate::control::delivery::is_mismatched;
use crate::endpoint::table::EndpointTable;
use crate::net::apps::AppSockets;

pub(super) struct AppSocketMonitor {
    pub(super) sockets: Arc<AppSockets>,
    pub(super) endpoints: Arc<EndpointTable>,
}

impl Component for AppSocketMonitor {
    fn name(&self) -> String {
        "sockets".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        self.sockets.warnings().collect()
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        for (result, count) in self.sockets.dial_counts() {
            let help = "Connection attempts to sockets of apps on the node, by result.";
            snapshot.counter("nova_socket_dials_total", help, &[("result", &result)], count);
        }
        let rejected = self.endpoints.rejections().list();
        let mismatched = self.endpoints.load().iter().filter(|endpoint| is_mismatched(&endpoint.spec())).count();
        for reason in UdsRejectReason::ALL {
            let count = rejected.iter().filter(|row| row.reason == reason.as_str()).count();
            let count = if reason == UdsRejectReason::RuntimeMismatch { count + mismatched } else { count };
            let help = "Endpoints that currently cannot be reached on their requested socket.";
            snapshot.gauge("nova_sockets_refused", help, &[("reason", &reason)], count as u64);
        }
    }
}
