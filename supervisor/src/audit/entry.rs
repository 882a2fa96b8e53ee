//! The audit line of a connection or request while that goes on. Dropping the entry writes the line.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use nova_engine::input::Direction;
use nova_proto::ids::PodUid;

use super::line::{RecordKind, AuditEvent, Verdict};
use super::sink::{AuditSink, next_decision_id};
use crate::endpoint::EndpointSpec;
use crate::reason::Reason;

/// What `Record` and `Sent` have in common: the line, and how the stages fill it.
pub struct Entry {
    pub(super) sink: Arc<AuditSink>,
    started: Instant,
    served: Cell<bool>,
    pub(super) event: Box<AuditEvent>,
}

impl Entry {
    pub(super) fn open(sink: &Arc<AuditSink>, kind: RecordKind, direction: Direction, endpoint: &Arc<EndpointSpec>) -> Self {
        let event = AuditEvent { decision_id: next_decision_id(), ..AuditEvent::new(kind, direction, endpoint) };
        Self { sink: Arc::clone(sink), started: Instant::now(), served: Cell::new(false), event: Box::new(event) }
    }

    /// The id that the caller is told.
    #[must_use]
    pub fn decision_id(&self) -> &str {
        &self.event.decision_id
    }

    /// The endpoint, as it was when the record was opened.
    #[must_use]
    pub fn endpoint(&self) -> &EndpointSpec {
        &self.event.endpoint
    }

    /// The endpoint's pod.
    #[must_use]
    pub fn pod_uid(&self) -> &PodUid {
        &self.event.endpoint.pod_uid
    }

    /// Address the call came from.
    pub fn set_src(&mut self, src: SocketAddr) {
        self.event.src = Some(src);
    }

    /// When the call came, if it has waited before its record was opened.
    pub fn set_start_time(&mut self, started: Instant) {
        self.started = started;
    }

    /// The other side's identity.
    pub fn set_peer(&mut self, id: &str, ca: Option<&str>) {
        id.clone_into(&mut self.event.peer);
        ca.unwrap_or_default().clone_into(&mut self.event.peer_ca);
    }

    /// Where the call goes.
    pub fn set_dest(&mut self, host: &str, port: u16) {
        host.clone_into(&mut self.event.dest.host);
        self.event.dest.port = port;
    }

    /// The address that was dialled.
    pub fn set_dialed_addr(&mut self, addr: SocketAddr) {
        self.event.dest.addr = Some(addr);
    }

    /// The name at the end of the destination's aliases in DNS.
    pub fn set_canonical_name(&mut self, name: &str) {
        name.clone_into(&mut self.event.dest.canonical);
    }

    /// The address that was refused or failed, and which check or step it was.
    pub fn set_dial_failure(&mut self, addr: Option<SocketAddr>, detail: &'static str) {
        self.event.dest.addr = addr.or(self.event.dest.addr);
        if !detail.is_empty() {
            self.event.detail = detail;
        }
    }

    /// Method and canonical path.
    pub fn set_request(&mut self, method: &str, path: &str) {
        method.clone_into(&mut self.event.method);
        path.clone_into(&mut self.event.path);
    }

    /// The app named no port, and the call went to 443.
    pub fn mark_upgraded(&mut self) {
        self.event.upgraded = true;
    }

    /// The name that a refused ClientHello asked for.
    pub fn set_sni(&mut self, name: &str) {
        name.clone_into(&mut self.event.sni);
    }

    /// The supervisor answered the app's own TLS.
    pub fn mark_intercepted(&mut self) {
        self.event.intercepted = true;
    }

    /// A rule allows the call, but it failed afterwards.
    pub fn fail(&mut self, reason: Reason) {
        self.event.verdict = Verdict::Error;
        self.event.reason = reason;
    }

    /// Something was allowed on this connection: it gets a line of its own, however many connections there are.
    pub fn mark_served(&self) {
        self.served.set(true);
    }

    /// The credential that the call is about.
    pub fn set_credential(&mut self, name: &str) {
        self.event.credential = name.into();
    }

    /// A finer reason.
    pub fn set_detail(&mut self, detail: &'static str) {
        self.event.detail = detail;
    }

    /// What was wrong with the request, in words for its sender: a name or a place, never a value.
    pub fn set_fault(&mut self, fault: String) {
        self.event.fault = fault;
    }

    /// The text that [`Entry::fault`] got; empty if there was none.
    #[must_use]
    pub fn fault_text(&self) -> &str {
        &self.event.fault
    }

    /// Takes over a decision id that the caller was told before this record was opened.
    pub fn set_decision_id(&mut self, id: String) {
        self.event.decision_id = id;
    }

    /// Status code that the caller got.
    pub fn set_status(&mut self, status: u16) {
        self.event.status = Some(status);
    }

    /// Status code of gRPC that the caller got.
    pub fn set_grpc_status(&mut self, status: u16) {
        self.event.grpc_status = Some(status);
    }

    /// Adds payload bytes.
    pub fn add_bytes(&mut self, from_caller: u64, to_caller: u64) {
        self.event.bytes_in += from_caller;
        self.event.bytes_out += to_caller;
    }

    /// How it ended.
    pub fn set_close_reason(&mut self, reason: Reason) {
        self.event.close = Some(reason);
    }

    /// Writes an `open` line now; what follows is its `close`.
    pub(super) fn write_open(&mut self) {
        self.event.kind = RecordKind::Open;
        self.event.close = None;
        self.write(true);
        self.event.kind = RecordKind::Close;
        self.event.close = Some(Reason::Aborted);
    }

    fn write(&mut self, immediate: bool) {
        self.event.time = SystemTime::now();
        self.event.served = self.served.get();
        self.event.duration_us = u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.sink.write(&self.event, immediate || self.event.verdict == Verdict::Deny);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.sink.count_completed(&self.event);
        self.write(self.event.kind == RecordKind::Close);
    }
}
