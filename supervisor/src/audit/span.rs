//! The debug span that accompanies each audit record, so that both carry the same ID.

use nova_alloc::MemoryOwner;
use nova_audit::{Detail, RecordKind};
use tracing::field::{Empty, Value};
use tracing::{Span, debug_span};

use super::event::AuditEvent;

/// The span of a connection or request, or `None` if debug logging is off.
///
/// Boxed because a connection's future has room for many copies of a record.
pub(super) struct RecordSpan(Option<Box<Span>>);

impl RecordSpan {
    /// Opens the span for a new record. A request's parent is the current span, its connection.
    pub(super) fn open(event: &AuditEvent) -> Self {
        // The subscriber's span storage is shared and never shrinks, so its growth must not count against the memory
        // limit of one connection.
        let span = MemoryOwner::run_unowned(|| match event.kind {
            RecordKind::Connection => debug_span!(
                parent: None,
                "connection",
                connection_id = event.decision_id.as_str(),
                direction = event.direction.as_str(),
                workload = event.endpoint.workload.id.as_str(),
                tenant = event.endpoint.workload.tenant.as_str(),
                pod_uid = event.endpoint.pod_uid.as_str(),
                src = Empty,
                peer = Empty,
            ),
            _ => debug_span!("request", decision_id = event.decision_id.as_str()),
        });

        if span.is_disabled() {
            return Self(None);
        }

        span.in_scope(|| tracing::trace!("started"));
        Self(Some(Box::new(span)))
    }

    pub(super) fn get(&self) -> Span {
        self.0.as_deref().map_or_else(Span::none, Span::clone)
    }

    /// Sets `field`, if this kind of span has it.
    pub(super) fn record(&self, field: &str, value: impl Value) {
        if let Some(span) = &self.0 {
            span.record(field, value);
        }
    }

    /// Logs the outcome. Unlike the audit record, this line is never replaced by a summary.
    pub(super) fn finish(&self, event: &AuditEvent) {
        let Some(span) = &self.0 else { return };
        // The JSON formatter lists the entered spans and ignores an explicit parent.
        let _entered = span.enter();

        tracing::debug!(
            // A connection's record can adopt the ID that a malformed request was given.
            decision_id = event.decision_id.as_str(),
            verdict = event.verdict.as_str(),
            reason = event.reason.as_str(),
            detail = event.detail.map(Detail::as_str),
            status = event.status,
            close = event.close.map(|reason| reason.as_str()),
            method = non_empty(&event.method),
            dest_host = non_empty(&event.dest.host),
            dest_addr = event.dest.addr.map(display),
            path = non_empty(&event.path),
            "finished"
        );
    }
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
