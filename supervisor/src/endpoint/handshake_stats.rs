//! An endpoint's TLS handshake metrics.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use nova_daemon::metrics::MetricsSnapshot;

use crate::limits::memory;
use crate::sync::lock;

/// The role of the supervisor in a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum HandshakeKind {
    /// The server for an inbound connection.
    Ingress,
    /// The client of an upstream.
    Egress,
    /// The server for the app's own outbound TLS.
    Intercept,
}

/// Counts of the handshakes that are in flight and of those that failed.
#[derive(Default)]
pub struct HandshakeStats {
    in_flight: [AtomicU64; 3],
    /// Locked only after a failure.
    failures: Mutex<HashMap<(HandshakeKind, &'static str), u64>>,
}

/// A guard that counts a handshake as in flight.
pub struct InFlightHandshake<'a>(&'a AtomicU64);

impl HandshakeStats {
    #[must_use]
    pub fn start(&self, kind: HandshakeKind) -> InFlightHandshake<'_> {
        let count = &self.in_flight[kind as usize];
        count.fetch_add(1, Ordering::Relaxed);
        InFlightHandshake(count)
    }

    pub fn record_failure(&self, kind: HandshakeKind, reason: &'static str) {
        memory::uncharged(|| *lock(&self.failures).entry((kind, reason)).or_default() += 1);
    }

    pub(super) fn collect_metrics(&self, metrics: &mut MetricsSnapshot, labels: [(&str, &dyn Display); 3]) {
        let [workload, tenant, pod] = labels;
        for kind in [HandshakeKind::Ingress, HandshakeKind::Egress, HandshakeKind::Intercept] {
            let count = self.in_flight[kind as usize].load(Ordering::Relaxed);
            let help = "TLS handshakes that are queued or in progress.";
            metrics.gauge("nova_tls_handshakes_in_flight", help, &[workload, tenant, pod, ("kind", &kind)], count);
        }

        for ((kind, reason), count) in &*lock(&self.failures) {
            let labels = [workload, tenant, pod, ("kind", kind), ("reason", reason)];
            metrics.counter("nova_tls_handshake_failures_total", "Failed TLS handshakes.", &labels, *count);
        }
    }
}

impl Drop for InFlightHandshake<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
