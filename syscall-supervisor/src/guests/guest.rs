//! Serves one guest's connections and syscall requests. A slow guest can only delay itself.
//!
//! A connection that sends a valid hello and boot token replaces the previous one. Each request is then rate limited,
//! decided, audited and responded to before the next is read. On a dev node, a syscall outside the profile may instead
//! be held for operator approval while later requests proceed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nova_audit::{SyscallKind, SyscallReason};
use nova_daemon::guest::{self, GuestSocket, GuestStream, ReceiveHelloError};
use nova_daemon::net::unix::UnixStream;
use nova_daemon::token_bucket::TokenBucket;
use nova_profile::store::AppIdentity;
use nova_proto::hello::HelloKind;
use nova_proto::syscalls::{
    HEADER_LEN, LOADER_SUPPORTED, MalformedMessageError, PendingCall, SyscallRequest, SyscallResponse, parse_header,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf, split};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::{Instrument, Span};

use crate::counters::SyscallCounters;
use crate::decider::{LaunchError, SyscallDecider, denial};
use crate::endpoints::Endpoint;
use crate::event::{self, SyscallOutcome};
use crate::journal::{EventKey, Journal};
use crate::recording::Recording;

/// Per-guest request rate, above which requests are delayed. A software build executes programs at about a tenth of
/// this.
const REQUESTS_PER_SECOND: u64 = 5_000;
/// Each additional block of this many bytes in a message costs one more request.
const BYTES_PER_REQUEST: usize = 4 * 1024;
/// Cost of starting an app, which rebuilds its seccomp filter, in requests.
const START_COST: usize = 50;
/// Cost of a new connection, in requests.
const CONNECTION_COST: u64 = 50;
/// Maximum connections that have not sent their hello yet.
const MAX_PENDING_HELLOS: usize = 8;
/// Maximum syscalls held for approval per guest. Further ones are denied immediately.
const MAX_HELD_SYSCALLS: usize = 16;
/// Timeout for writing a response. The guest's own timeouts are shorter, so by then it has given up.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Per-guest state, which lasts as long as the endpoint is unchanged.
pub(crate) struct GuestHandler {
    pub(crate) endpoint: Endpoint,
    pub(crate) journal: Journal,
    recording: Option<Recording>,
    decider: Arc<SyscallDecider>,
    counters: Arc<SyscallCounters>,
    rate_limit: TokenBucket,
    connections: AtomicUsize,
}

impl GuestHandler {
    pub(super) fn new(
        endpoint: Endpoint,
        journal: Journal,
        recording: Option<Recording>,
        decider: Arc<SyscallDecider>,
        counters: Arc<SyscallCounters>,
    ) -> Self {
        Self {
            endpoint,
            journal,
            recording,
            decider,
            counters,
            rate_limit: TokenBucket::default(),
            connections: AtomicUsize::default(),
        }
    }

    /// Returns whether the guest has an open connection.
    pub(crate) fn is_connected(&self) -> bool {
        self.connections.load(Ordering::Relaxed) > 0
    }

    /// Serves the newest authenticated connection until `incoming` is closed.
    pub(super) async fn run(self: Arc<Self>, mut incoming: mpsc::Receiver<GuestSocket>) {
        let mut handshakes = JoinSet::new();
        let mut session = JoinSet::new();
        let mut connection_id = 0;
        loop {
            tokio::select! {
                // A panic ends only the affected connection.
                Some(handshake) = handshakes.join_next() => if let Ok(Some((stream, span))) = handshake {
                    session.abort_all();
                    session.spawn(Arc::clone(&self).run_session(stream).instrument(span));
                },
                Some(_) = session.join_next() => {}
                accepted = incoming.recv(), if handshakes.len() < MAX_PENDING_HELLOS => match accepted {
                    Some(socket) => {
                        connection_id += 1;
                        handshakes.spawn(Arc::clone(&self).authenticate(socket).instrument(self.span(connection_id)));
                    }
                    None => return,
                },
            }
        }
    }

    /// Audits a rejected connection.
    pub(super) fn audit_rejection(&self, reason: SyscallReason) {
        tracing::debug!(reason = reason.as_str(), "rejected guest connection");
        self.counters.count_rejected_connection(&self.endpoint.app.key(), reason);
        self.journal.record(EventKey::new(SyscallKind::Connection, denial(reason)), 1, |event| event);
    }

    fn span(&self, connection_id: u64) -> Span {
        let tenant = self.endpoint.app.tenant.as_str();
        let workload = &self.endpoint.app.workload;
        let pod_uid = self.endpoint.pod_uid.as_str();
        tracing::debug_span!("connection", connection_id, workload = workload.to_string(), tenant, pod_uid)
    }

    /// Returns the stream together with the connection's span, in which its session runs.
    async fn authenticate(self: Arc<Self>, socket: GuestSocket) -> Option<(GuestStream, Span)> {
        tokio::time::sleep(self.rate_limit.acquire(CONNECTION_COST, REQUESTS_PER_SECOND)).await;
        let stream = UnixStream::new(socket).ok()?;
        match guest::receive(stream, self.endpoint.guest.boot_token).await {
            Ok((hello, stream)) if hello.kind == HelloKind::Syscalls => return Some((stream, Span::current())),
            Ok(_) | Err(ReceiveHelloError::Invalid) => self.audit_rejection(SyscallReason::BadHello),
            Err(ReceiveHelloError::TokenMismatch) => self.audit_rejection(SyscallReason::WrongToken),
        }

        None
    }

    async fn run_session(self: Arc<Self>, stream: GuestStream) {
        let _guard = ConnectionGuard::new(&self.connections);
        tracing::debug!("guest connected");
        let result = Arc::clone(&self).serve_requests(stream).await;
        tracing::debug!(error = result.as_ref().err().map(ToString::to_string), "guest disconnected");

        // Any other error means that the guest has exited or will reconnect.
        if result.is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
            self.audit_rejection(SyscallReason::BadMessage);
        }
    }

    /// Runs until the guest has stopped sending and received all responses, or has stopped reading them.
    async fn serve_requests(self: Arc<Self>, stream: GuestStream) -> io::Result<()> {
        let (reader, writer) = split(stream);
        // A capacity of one applies backpressure to a guest that does not read its responses.
        let (responses, response_rx) = mpsc::channel(1);
        let reading = async { Ok::<_, io::Error>(self.read_requests(BufReader::new(reader), responses).await) };
        let (result, ()) = tokio::try_join!(reading, write_responses(writer, response_rx))?;
        result
    }

    /// Reads and decides requests in order. Only held syscalls complete out of order.
    async fn read_requests(
        self: &Arc<Self>,
        mut reader: BufReader<ReadHalf<GuestStream>>,
        responses: mpsc::Sender<SyscallResponse>,
    ) -> io::Result<()> {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let mut message = Vec::new();
        let mut held = JoinSet::new();
        responses.send(LOADER_SUPPORTED).await.map_err(|_| io::ErrorKind::BrokenPipe)?;

        loop {
            let mut header = [0; HEADER_LEN];
            reader.read_exact(&mut header).await?;
            message.resize(parse_header(header).map_err(invalid)?, 0);
            reader.read_exact(&mut message).await?;
            let (image, request) = SyscallRequest::decode_with_image(&message).map_err(invalid)?;
            let app = self.endpoint.app_for(image).ok_or(MalformedMessageError).map_err(invalid)?;

            let is_start = matches!(request, SyscallRequest::Start { .. });
            let cost = if is_start { START_COST } else { 1 + message.len() / BYTES_PER_REQUEST };
            let delay = self.rate_limit.acquire(cost as u64, REQUESTS_PER_SECOND);
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }

            while held.try_join_next().is_some() {}
            let response = match request {
                SyscallRequest::Start { id, arch } => Some(self.handle_start(app, id, arch)),
                SyscallRequest::Call(call) => {
                    let started = Instant::now();
                    let outcome = self.decide(&app, &call);
                    self.counters.observe_decision(started.elapsed());

                    if self.decider.should_hold(&call, &outcome) && held.len() < MAX_HELD_SYSCALLS {
                        held.spawn(Arc::clone(self).hold(app, call, outcome, responses.clone()).in_current_span());
                        None
                    } else {
                        let errno = outcome.errno;
                        self.audit(&app, &call, outcome);
                        Some(SyscallResponse::Verdict { id: call.id, errno })
                    }
                }
                SyscallRequest::Denied { arch, number, timed_out, count } => {
                    self.audit_guest_denials(arch, number, timed_out, count);
                    None
                }
            };

            if let Some(response) = response {
                responses.send(response).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
            }
        }
    }

    /// Decides a syscall, and adds it to the pod's recording if there is one.
    fn decide(&self, app: &AppIdentity, call: &PendingCall) -> SyscallOutcome {
        let outcome = self.decider.decide(&self.endpoint, app, call);
        let recording = self.recording.as_ref().filter(|_| self.decider.is_recorded(&self.endpoint, app));
        let Some(recording) = recording else { return outcome };

        let written = match outcome.reason {
            SyscallReason::LogUnwritable => recording.mark_incomplete(outcome.reason),
            _ => recording.add(app, call, &outcome),
        };

        let written = written.inspect_err(|error| tracing::debug!(%error, "failed to write the recording"));
        written.map_or_else(|_| denial(SyscallReason::LogUnwritable), |()| outcome)
    }

    async fn hold(
        self: Arc<Self>,
        app: AppIdentity,
        call: PendingCall,
        outcome: SyscallOutcome,
        responses: mpsc::Sender<SyscallResponse>,
    ) {
        let mut guard = HeldSyscallGuard { guest: &self, app: &app, call: &call, outcome };
        guard.outcome = self.decider.hold_for_approval(&app, &call, guard.outcome.clone()).await;
        let response = SyscallResponse::Verdict { id: call.id, errno: guard.outcome.errno };
        drop(guard);
        // The guest may have disconnected.
        let _ = responses.send(response).await;
    }

    fn handle_start(&self, app: AppIdentity, id: u64, arch: u32) -> SyscallResponse {
        match self.decider.launch_plan(&self.endpoint, &app, arch) {
            Ok(plan) => SyscallResponse::Plan { id, plan },
            Err(LaunchError { reason, message }) => {
                let key = EventKey { image: app.image, ..EventKey::new(SyscallKind::Start, denial(reason)) };
                self.journal.record(key, 1, |event| event);
                SyscallResponse::NoPlan { id, reason: message }
            }
        }
    }

    fn audit_guest_denials(&self, arch: u32, number: u32, timed_out: bool, count: u64) {
        let outcome = denial(if timed_out { SyscallReason::Unanswered } else { SyscallReason::RefusedInGuest });
        if let Some(recording) = &self.recording
            && timed_out
        {
            // These syscalls have already failed in the guest, and are audited below.
            let _ = recording.mark_incomplete(SyscallReason::Unanswered);
        }

        // The count is guest-controlled, so cap it to keep the totals from overflowing.
        let count = count.min(u32::MAX.into());
        self.counters.add(&self.endpoint.app.key(), arch, number, &outcome, count);
        let key = EventKey { call: (arch, number), ..EventKey::new(SyscallKind::Syscall, outcome) };
        self.journal.record(key, count, |event| event::with_syscall(event, arch, number));
    }

    fn audit(&self, app: &AppIdentity, call: &PendingCall, outcome: SyscallOutcome) {
        self.counters.add(&self.endpoint.app.key(), call.arch, call.number, &outcome, 1);
        let key = EventKey { image: app.image.clone(), ..EventKey::for_call(call, outcome) };
        self.journal.record(key, 1, |event| event::with_call(event, call));
    }
}

/// A guard that audits a held syscall's outcome on drop, even if the guest stops while it waits.
struct HeldSyscallGuard<'a> {
    guest: &'a GuestHandler,
    app: &'a AppIdentity,
    call: &'a PendingCall,
    /// The outcome. Until an operator responds, this is the original denial.
    outcome: SyscallOutcome,
}

impl Drop for HeldSyscallGuard<'_> {
    fn drop(&mut self) {
        self.guest.audit(self.app, self.call, self.outcome.clone());
    }
}

/// Writes responses until the channel closes.
async fn write_responses(
    mut writer: WriteHalf<GuestStream>,
    mut responses: mpsc::Receiver<SyscallResponse>,
) -> io::Result<()> {
    while let Some(response) = responses.recv().await {
        let response = response.encode();
        let write = async {
            writer.write_all(&response).await?;
            writer.flush().await
        };
        // A failed write does not end the connection: a guest that has exited may have left denials in the receive buffer.
        let _ = tokio::time::timeout(WRITE_TIMEOUT, write).await?;
    }
    Ok(())
}

/// A guard that counts an open connection.
struct ConnectionGuard<'a>(&'a AtomicUsize);

impl<'a> ConnectionGuard<'a> {
    fn new(connections: &'a AtomicUsize) -> Self {
        connections.fetch_add(1, Ordering::Relaxed);
        Self(connections)
    }
}

impl Drop for ConnectionGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
