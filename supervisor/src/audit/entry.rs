//! The audit line of a connection or request while that goes on. Dropping the entry writes the line.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use nova_engine::input::Direction;
use nova_proto::ids::PodUid;

use super::line::{Kind, Line, Verdict};
use super::sink::{AuditSink, next_decision_id};
use crate::endpoint::EndpointSpec;
use crate::reason::Reason;

/// What `Record` and `Sent` have in common: the line, and how the stages fill it.
pub struct Entry {
    pub(super) sink: Arc<AuditSink>,
    started: Instant,
    served: Cell<bool>,
    pub(super) line: Box<Line>,
}

impl Entry {
    pub(super) fn open(sink: &Arc<AuditSink>, kind: Kind, direction: Direction, endpoint: &Arc<EndpointSpec>) -> Self {
        let line = Line { decision_id: next_decision_id(), ..Line::new(kind, direction, endpoint) };
        Self { sink: Arc::clone(sink), started: Instant::now(), served: Cell::new(false), line: Box::new(line) }
    }

    /// The id that the caller is told.
    #[must_use]
    pub fn decision_id(&self) -> &str {
        &self.line.decision_id
    }

    /// The endpoint, as it was when the record was opened.
    #[must_use]
    pub fn endpoint(&self) -> &EndpointSpec {
        &self.line.endpoint
    }

    /// The endpoint's pod.
    #[must_use]
    pub fn pod_uid(&self) -> &PodUid {
        &self.line.endpoint.pod_uid
    }

    /// Address the call came from.
    pub fn src(&mut self, src: SocketAddr) {
        self.line.src = Some(src);
    }

    /// When the call came, if it has waited before its record was opened.
    pub fn since(&mut self, came: Instant) {
        self.started = came;
    }

    /// The other side's identity.
    pub fn peer(&mut self, id: &str, ca: Option<&str>) {
        id.clone_into(&mut self.line.peer);
        ca.unwrap_or_default().clone_into(&mut self.line.peer_ca);
    }

    /// Where the call goes.
    pub fn dest(&mut self, host: &str, port: u16) {
        host.clone_into(&mut self.line.dest.host);
        self.line.dest.port = port;
    }

    /// The address that was dialled.
    pub fn dialled(&mut self, addr: SocketAddr) {
        self.line.dest.addr = Some(addr);
    }

    /// The name at the end of the destination's aliases in DNS.
    pub fn canonical(&mut self, name: &str) {
        name.clone_into(&mut self.line.dest.canonical);
    }

    /// The address that was refused or failed, and which check or step it was.
    pub fn not_dialled(&mut self, addr: Option<SocketAddr>, detail: &'static str) {
        self.line.dest.addr = addr.or(self.line.dest.addr);
        if !detail.is_empty() {
            self.line.detail = detail;
        }
    }

    /// Method and canonical path.
    pub fn request(&mut self, method: &str, path: &str) {
        method.clone_into(&mut self.line.method);
        path.clone_into(&mut self.line.path);
    }

    /// The app named no port, and the call went to 443.
    pub fn upgraded(&mut self) {
        self.line.upgraded = true;
    }

    /// The name that a refused ClientHello asked for.
    pub fn sni(&mut self, name: &str) {
        name.clone_into(&mut self.line.sni);
    }

    /// The supervisor answered the app's own TLS.
    pub fn intercepted(&mut self) {
        self.line.intercepted = true;
    }

    /// A rule allows the call, but it failed afterwards.
    pub fn fail(&mut self, reason: Reason) {
        self.line.verdict = Verdict::Error;
        self.line.reason = reason;
    }

    /// Something was allowed on this connection: it gets a line of its own, however many connections there are.
    pub fn serves(&self) {
        self.served.set(true);
    }

    /// The credential that the call is about.
    pub fn credential(&mut self, name: &str) {
        self.line.credential = name.into();
    }

    /// A finer reason.
    pub fn detail(&mut self, detail: &'static str) {
        self.line.detail = detail;
    }

    /// What was wrong with the request, in words for its sender: a name or a place, never a value.
    pub fn fault(&mut self, fault: String) {
        self.line.fault = fault;
    }

    /// The text that [`Entry::fault`] got; empty if there was none.
    #[must_use]
    pub fn fault_text(&self) -> &str {
        &self.line.fault
    }

    /// Takes over a decision id that the caller was told before this record was opened.
    pub fn known_as(&mut self, id: String) {
        self.line.decision_id = id;
    }

    /// Status code that the caller got.
    pub fn status(&mut self, status: u16) {
        self.line.status = Some(status);
    }

    /// Status code of gRPC that the caller got.
    pub fn grpc_status(&mut self, status: u16) {
        self.line.grpc_status = Some(status);
    }

    /// Adds payload bytes.
    pub fn bytes(&mut self, from_caller: u64, to_caller: u64) {
        self.line.bytes_in += from_caller;
        self.line.bytes_out += to_caller;
    }

    /// How it ended.
    pub fn close(&mut self, how: Reason) {
        self.line.close = Some(how);
    }

    /// Writes an `open` line now; what follows is its `close`.
    pub(super) fn write_open(&mut self) {
        self.line.kind = Kind::Open;
        self.line.close = None;
        self.write(true);
        self.line.kind = Kind::Close;
        self.line.close = Some(Reason::Aborted);
    }

    fn write(&mut self, at_once: bool) {
        self.line.time = SystemTime::now();
        self.line.served = self.served.get();
        self.line.duration_us = u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.sink.write(&self.line, at_once || self.line.verdict == Verdict::Deny);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.sink.ended(&self.line);
        self.write(self.line.kind == Kind::Close);
    }
}
