//! Operator warnings and metrics for the endpoint table.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use nova_daemon::component::Component;
use nova_daemon::metrics::MetricsSnapshot;
use nova_proto::admin::{Problem, ProblemCode};
use nova_proto::phase::Phase;

use super::addresses::TableState;
use super::table::EndpointTable;
use super::{Endpoint, EndpointStage};

/// Maximum endpoints listed individually in warnings. The rest are only counted.
const MAX_LISTED_ENDPOINTS: usize = 20;

impl Component for EndpointTable {
    fn name(&self) -> String {
        "endpoints".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        let mut warnings: Vec<Problem> = self.load().iter().filter_map(endpoint_warning).collect();
        warnings.sort_by(|a, b| a.message.cmp(&b.message));
        let omitted = warnings.len().saturating_sub(MAX_LISTED_ENDPOINTS);
        warnings.truncate(MAX_LISTED_ENDPOINTS);

        if omitted > 0 {
            let message = format!("{omitted} more endpoints have warnings; run `endpoints` to list them all");
            warnings.push(Problem::new(ProblemCode::EndpointStatus, message));
        }

        // A source that is unreachable or invalid explains why its addresses are missing.
        warnings.extend(self.rejections().source_error().or_else(|| address_warning(self)));
        let rejected = rejected_count(self);
        if rejected > 0 {
            let message = format!("rejected endpoints: {rejected}; run `endpoints` for the reasons");
            warnings.push(Problem::new(ProblemCode::EndpointStatus, message));
        }

        warnings
    }

    fn collect_metrics(&self, metrics: &mut MetricsSnapshot) {
        for endpoint in self.load().iter() {
            let spec = endpoint.spec();
            let labels: [(&str, &dyn Display); 3] =
                [("workload", &spec.workload.id), ("tenant", &spec.workload.tenant), ("pod", &spec.pod_uid)];
            let open = endpoint.open_connections() as u64;
            let memory = endpoint.memory.used() as u64;
            metrics.gauge("nova_open_connections", "Open connections in both directions.", &labels, open);
            metrics.gauge("nova_connection_memory_bytes", "Memory held by connections.", &labels, memory);

            if let Some(ttl) = endpoint.svid.ttl_secs(SystemTime::now()) {
                metrics.gauge("nova_svid_ttl_seconds", "Seconds until the SVID expires.", &labels, ttl);
            }

            if let Some(duration) = endpoint.check_times.slowest() {
                let help = "Time until the app accepted the connection of the slowest recent health check.";
                metrics.duration("nova_health_check_duration_seconds", help, &labels, duration);
            }

            endpoint.handshake_stats.collect_metrics(metrics, labels);
            endpoint.circuit_breakers.collect_metrics(metrics, &labels);
            let status = endpoint.status.load_full();
            let is_healthy = status.as_ref().is_some_and(|status| status.is_healthy);
            metrics.gauge("nova_endpoint_healthy", "Whether the endpoint is healthy.", &labels, is_healthy.into());

            if let Some(status) = status {
                let labels = [labels[0], labels[1], labels[2], ("phase", &status.phase), ("reason", &status.reason)];
                metrics.gauge("nova_endpoint_status", "The current phase of the endpoint. Always 1.", &labels, 1);
            }
        }

        let help = "Endpoints whose latest update was rejected.";
        metrics.gauge("nova_endpoints_rejected", help, &[], rejected_count(self) as u64);
    }
}

fn address_warning(table: &EndpointTable) -> Option<Problem> {
    let addresses = table.addresses().load();
    let is_empty = addresses.pods.is_empty() && addresses.subnets.is_empty();

    // A node without pods may have nothing to list.
    let has_pods = table.load().iter().any(|endpoint| endpoint.stage() == EndpointStage::Serving);

    let message = match addresses.state {
        TableState::Complete if addresses.subnets.is_incomplete => {
            "the node agent sent an invalid subnet, so `cidr` rules reach and admit its workloads without mTLS; \
             the supervisor's log names it"
        }
        TableState::Complete if !(is_empty && has_pods) => return None,
        TableState::Awaited => {
            "the node agent has not completed its address table, so decisions by address wait and then fail; \
             check the agent's log"
        }
        TableState::Absent | TableState::Complete => {
            "the node agent sends neither addresses nor subnets, so `cidr` rules reach and admit the workloads of \
             other nodes without mTLS; make it send an address table"
        }
    };
    Some(Problem::new(ProblemCode::AddressesMissing, message))
}

fn rejected_count(table: &EndpointTable) -> usize {
    table.rejections().list().iter().filter(|rejection| rejection.phase == Phase::Rejected).count()
}

fn endpoint_warning(endpoint: &Arc<Endpoint>) -> Option<Problem> {
    let spec = endpoint.spec();
    let prefix = format!("endpoint {} ({})", spec.workload.id, spec.pod_uid);
    if let Some(status) = endpoint.status.load_full().filter(|status| status.needs_attention) {
        let message = format!("{prefix}: {}: {}", status.reason, status.message);
        return Some(Problem::new(ProblemCode::EndpointStatus, message));
    }

    let is_overdue = endpoint.serves_guest() && endpoint.first_contact.is_overdue(Instant::now());
    if !is_overdue {
        return None;
    }

    Some(Problem::new(
        ProblemCode::GuestNotConnected,
        format!(
            "{prefix}: the guest has never connected to this instance, so its app cannot make outbound calls \
         through it; the guest's host_ports must include [guests] host_port, and its VMM's muxer must \
         have opened that port"
        ),
    ))
}
