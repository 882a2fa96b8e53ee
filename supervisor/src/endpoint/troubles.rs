//! What an operator should know of the endpoints: who lacks something, what was refused, and what each holds.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use nova_daemon::metrics::Sheet;
use nova_daemon::part::Part;

use super::Endpoint;
use super::refusals::Refusal;
use super::table::EndpointTable;

/// Most endpoints with a problem that are named; the others are only counted.
const MOST_NAMED: usize = 20;

impl Part for EndpointTable {
    fn name(&self) -> String {
        "endpoints".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        let mut troubles: Vec<String> = self.load().iter().filter_map(trouble).collect();
        troubles.sort();
        let more = troubles.len().saturating_sub(MOST_NAMED);
        troubles.truncate(MOST_NAMED);
        if more > 0 {
            troubles.push(format!("so many more endpoints lack something: {more}; `endpoints` has them all"));
        }
        troubles.extend(self.refusals().of_source());
        let refused = self.refusals().rows().iter().filter(|row| row.phase == Refusal::REJECTED).count();
        if refused > 0 {
            troubles.push(format!("endpoints that are refused as they are asked for: {refused}; `endpoints` says why"));
        }
        troubles
    }

    fn measure(&self, sheet: &mut Sheet) {
        for endpoint in self.load().iter() {
            let spec = endpoint.spec();
            let labels: [(&str, &dyn Display); 2] = [("workload", &spec.workload.id), ("pod", &spec.pod_uid)];
            let (open, memory) = (endpoint.open_connections() as u64, endpoint.memory.held() as u64);
            sheet.gauge("nova_open_connections", "Connections that are open, both directions.", &labels, open);
            sheet.gauge("nova_connection_memory_bytes", "Memory that connections hold.", &labels, memory);
            if let Some(left) = endpoint.svid.seconds_left(SystemTime::now()) {
                sheet.gauge("nova_svid_seconds_left", "Time until the SVID ends.", &labels, left);
            }
        }
    }
}

fn trouble(endpoint: &Arc<Endpoint>) -> Option<String> {
    let spec = endpoint.spec();
    let who = format!("endpoint {} ({})", spec.workload.id, spec.pod_uid);
    if let Some(status) = endpoint.status.load_full().filter(|status| status.is_trouble) {
        return Some(format!("{who}: {}: {}", status.reason, status.message));
    }
    let is_silent = endpoint.serves_guest() && endpoint.silence.is_long(Instant::now());
    is_silent.then(|| {
        format!(
            "{who}: its guest has never called this instance, so its app cannot call out through it: \
             host_ports of the guest must have [guests] host_port, and the muxer of its VMM must have opened that"
        )
    })
}
