//! One guest: its connections, one after the other, and what it asks. All that it can hold up is itself.
//!
//! ```text
//! connection --hello, token--> the conversation; the one before ends
//!                                question --its turn at the rate--> decided --> on record --> answered; then the next is read
//!                                             on a dev node: not allowed --> somebody's word --^   meanwhile the next is read
//! ```

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nova_daemon::bucket::TokenBucket;
use nova_daemon::guest::{self, GuestSocket, GuestStream, ReceiveHelloError};
use nova_daemon::unix::UnixStream;
use nova_proto::hello::HelloKind;
use nova_proto::syscalls::{SyscallResponse, PendingCall, HEADER_LEN, SyscallRequest, LOADER_SUPPORTED, parse_header};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf, split};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::endpoints::Endpoint;
use crate::event::SyscallOutcome;
use crate::journal::{Journal, EventKey};
use crate::judge::{SyscallDecider, LaunchError, reason, denial};
use crate::tally::SyscallCounters;

/// Questions of one guest in a second; beyond, it waits. Building software starts a tenth of that in programs.
const REQUESTS_PER_SECOND: u64 = 5_000;
/// A longer message counts as several questions.
const BYTES_PER_REQUEST: usize = 4 * 1024;
/// What the start of an app counts as: its filter is made anew.
const START_COST: usize = 50;
/// What a new connection counts as.
const CONNECTION_COST: u64 = 50;
/// Connections that have yet to say hello.
const MAX_PENDING_HELLOS: usize = 8;
/// Calls of one guest that wait for people. One more fails at once.
const MAX_HELD_SYSCALLS: usize = 16;
/// A guest that does not read an answer for so long has given up on it: its own deadlines are shorter.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A guest, for as long as its endpoint is the same.
pub(crate) struct GuestHandler {
    /// Whose calls these are.
    pub(crate) endpoint: Endpoint,
    /// What is written of them.
    pub(crate) journal: Journal,
    decider: Arc<SyscallDecider>,
    counters: Arc<SyscallCounters>,
    rate_limit: TokenBucket,
    connections: AtomicUsize,
}

impl GuestHandler {
    /// The guest of an endpoint; it is not connected.
    pub(super) fn new(endpoint: Endpoint, journal: Journal, decider: &Arc<SyscallDecider>, counters: &Arc<SyscallCounters>) -> Self {
        let (decider, counters) = (Arc::clone(decider), Arc::clone(counters));
        Self { endpoint, journal, decider, counters, rate_limit: TokenBucket::default(), connections: AtomicUsize::new(0) }
    }

    /// Whether a connection of it is open.
    pub(crate) fn is_connected(&self) -> bool {
        self.connections.load(Ordering::Relaxed) > 0
    }

    /// Talks on the newest connection that has said hello, until no more can arrive.
    pub(super) async fn run(self: Arc<Self>, mut incoming: mpsc::Receiver<GuestSocket>) {
        let (mut handshakes, mut session) = (JoinSet::new(), JoinSet::new());
        loop {
            tokio::select! {
                // A panic ends the connection that it was about, and nothing else.
                Some(handshake) = handshakes.join_next() => if let Ok(Some(stream)) = handshake {
                    session.abort_all();
                    session.spawn(Arc::clone(&self).run_session(stream));
                },
                Some(_) = session.join_next() => {}
                accepted = incoming.recv(), if handshakes.len() < MAX_PENDING_HELLOS => match accepted {
                    Some(socket) => drop(handshakes.spawn(Arc::clone(&self).authenticate(socket))),
                    None => return,
                },
            }
        }
    }

    /// Puts on record that a connection was refused.
    pub(super) fn audit_rejection(&self, reason: &'static str) {
        let subject = EventKey::new("connection", denial(reason));
        self.journal.record(subject, 1, |event| event);
    }

    async fn authenticate(self: Arc<Self>, socket: GuestSocket) -> Option<GuestStream> {
        tokio::time::sleep(self.rate_limit.acquire(CONNECTION_COST, REQUESTS_PER_SECOND)).await;
        let stream = UnixStream::new(socket).ok()?;
        match guest::receive(stream, self.endpoint.guest.boot_token).await {
            Ok((hello, stream)) if hello.kind == HelloKind::Syscalls => return Some(stream),
            Ok(_) | Err(ReceiveHelloError::Invalid) => self.audit_rejection(reason::BAD_HELLO),
            Err(ReceiveHelloError::TokenMismatch) => self.audit_rejection(reason::WRONG_TOKEN),
        }
        None
    }

    async fn run_session(self: Arc<Self>, stream: GuestStream) {
        let _guard = ConnectionGuard::new(&self.connections);
        let result = Arc::clone(&self).serve_requests(stream).await;
        // Otherwise the guest has gone, or will come again.
        if result.is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
            self.audit_rejection(reason::BAD_MESSAGE);
        }
    }

    /// Ends when the guest says no more and has all answers, or does not read them.
    async fn serve_requests(self: Arc<Self>, stream: GuestStream) -> io::Result<()> {
        let (reader, writer) = split(stream);
        // One answer at a time: a guest that reads none is asked for no more questions.
        let (responses, response_rx) = mpsc::channel(1);
        let reading = async { Ok::<_, io::Error>(self.read_requests(BufReader::new(reader), responses).await) };
        let (result, ()) = tokio::try_join!(reading, write_responses(writer, response_rx))?;
        result
    }

    /// Decides one question after the other; only those that wait for people let others pass.
    async fn read_requests(
        self: &Arc<Self>,
        mut reader: BufReader<ReadHalf<GuestStream>>,
        responses: mpsc::Sender<SyscallResponse>,
    ) -> io::Result<()> {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let (mut message, mut held) = (Vec::new(), JoinSet::new());
        responses.send(LOADER_SUPPORTED).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
        loop {
            let mut header = [0; HEADER_LEN];
            reader.read_exact(&mut header).await?;
            message.resize(parse_header(header).map_err(invalid)?, 0);
            reader.read_exact(&mut message).await?;
            let request = SyscallRequest::decode(&message).map_err(invalid)?;
            let is_start = matches!(request, SyscallRequest::Start { .. });
            let cost = if is_start { START_COST } else { 1 + message.len() / BYTES_PER_REQUEST };
            let delay = self.rate_limit.acquire(cost as u64, REQUESTS_PER_SECOND);
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            while held.try_join_next().is_some() {}
            let response = match request {
                SyscallRequest::Start { id, arch } => Some(self.handle_start(id, arch)),
                SyscallRequest::Call(call) => {
                    let outcome = self.decider.decide(&self.endpoint.app, &call);
                    if self.decider.should_hold(&call, &outcome) && held.len() < MAX_HELD_SYSCALLS {
                        held.spawn(Arc::clone(self).hold(call, outcome, responses.clone()));
                        None
                    } else {
                        Some(self.respond(&call, outcome))
                    }
                }
                SyscallRequest::Denied { arch, number, timed_out, count } => {
                    self.audit_guest_denials((arch, number), timed_out, count);
                    None
                }
            };
            if let Some(response) = response {
                responses.send(response).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
            }
        }
    }

    async fn hold(self: Arc<Self>, call: PendingCall, outcome: SyscallOutcome, responses: mpsc::Sender<SyscallResponse>) {
        let mut guard = HeldSyscallGuard { guest: &self, call: &call, outcome };
        guard.outcome = self.decider.hold_for_approval(&self.endpoint.app, &call, guard.outcome.clone()).await;
        let response = SyscallResponse::Verdict { id: call.id, errno: guard.outcome.errno };
        drop(guard);
        // The guest may be gone by now.
        let _ = responses.send(response).await;
    }

    fn handle_start(&self, id: u64, arch: u32) -> SyscallResponse {
        let plan = self.decider.launch_plan(&self.endpoint.app, arch);
        plan.map_or_else(|error| self.reject_start(id, error), |plan| SyscallResponse::Plan { id, plan })
    }

    /// Puts a decision on record, and says it.
    fn respond(&self, call: &PendingCall, outcome: SyscallOutcome) -> SyscallResponse {
        let response = SyscallResponse::Verdict { id: call.id, errno: outcome.errno };
        self.audit(call, outcome);
        response
    }

    fn audit_guest_denials(&self, call: (u32, u32), timed_out: bool, count: u64) {
        let outcome = denial(if timed_out { reason::UNANSWERED } else { reason::REFUSED_IN_GUEST });
        // It says what it likes: no sum may overflow by it.
        let count = count.min(u32::MAX.into());
        self.counters.add(self.endpoint.app.workload.as_str(), call, &outcome, count);
        let subject = EventKey { call, ..EventKey::new("syscall", outcome) };
        self.journal.record(subject, count, |event| event.with_syscall(call.0, call.1));
    }

    fn reject_start(&self, id: u64, LaunchError { reason, message }: LaunchError) -> SyscallResponse {
        let subject = EventKey::new("start", denial(reason));
        self.journal.record(subject, 1, |event| event);
        SyscallResponse::NoPlan { id, reason: message }
    }

    fn audit(&self, call: &PendingCall, outcome: SyscallOutcome) {
        let number = (call.arch, call.number);
        self.counters.add(self.endpoint.app.workload.as_str(), number, &outcome, 1);
        self.journal.record(EventKey::for_call(call, outcome), 1, |event| event.with_call(call));
    }
}

/// A call that waits for people. However its waiting ends, what became of it is put on record: also when its guest stops meanwhile.
struct HeldSyscallGuard<'a> {
    guest: &'a GuestHandler,
    call: &'a PendingCall,
    /// What becomes of it if nobody says a word.
    outcome: SyscallOutcome,
}

impl Drop for HeldSyscallGuard<'_> {
    fn drop(&mut self) {
        self.guest.audit(self.call, self.outcome.clone());
    }
}

/// Writes answers until there are no more to come.
async fn write_responses(mut writer: WriteHalf<GuestStream>, mut responses: mpsc::Receiver<SyscallResponse>) -> io::Result<()> {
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

/// Counts a connection for as long as it is open.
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
