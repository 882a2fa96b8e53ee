//! What an operator hears of the sockets of apps on the node.

use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::metrics::Sheet;
use nova_daemon::part::Part;
use nova_proto::uds::Reason;

use crate::control::delivery::is_mismatched;
use crate::endpoint::table::EndpointTable;
use crate::net::apps::AppSockets;

/// Counts and warnings.
pub(super) struct Sockets {
    pub(super) sockets: Arc<AppSockets>,
    pub(super) endpoints: Arc<EndpointTable>,
}

impl Part for Sockets {
    fn name(&self) -> String {
        "sockets".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        self.sockets.warnings().collect()
    }

    fn measure(&self, sheet: &mut Sheet) {
        for (result, count) in self.sockets.dials() {
            let help = "Connections to sockets of apps on the node, by what came of them.";
            sheet.counter("nova_socket_dials_total", help, &[("result", &result)], count);
        }
        let refused = self.endpoints.refusals().rows();
        let mismatched = self.endpoints.load().iter().filter(|endpoint| is_mismatched(&endpoint.spec())).count();
        for reason in Reason::ALL {
            let count = refused.iter().filter(|row| row.reason == reason.as_str()).count();
            let count = if reason == Reason::RuntimeMismatch { count + mismatched } else { count };
            let help = "Endpoints that are not reached on the socket that was asked for, now.";
            sheet.gauge("nova_sockets_refused", help, &[("reason", &reason)], count as u64);
        }
    }
}
