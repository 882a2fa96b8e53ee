//! The one connection to the node. Questions wait here for their answer; what a connection leaves unanswered is asked again on the next
//! one, so that a node's program can be restarted without a call failing that still has time.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nova_proto::hello::HelloKind;
use nova_proto::syscalls::{SyscallResponse, PendingCall, SyscallRequest, LOADER_SUPPORTED};
use tokio::io::{AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::socket::read_message;
use super::sys::notify::ARCH;
use crate::relay::slots::{LogThrottle, SupervisorSlots};
use crate::relay::stream::Stream;

/// Between two tries, doubled each time.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// A connection that lives this long has somebody behind it: an emulated muxer accepts first and closes when it finds nobody.
const ESTABLISHED_THRESHOLD: Duration = Duration::from_millis(200);
/// Distinct calls that are counted separately while the node is away. Further ones are counted as [`OTHER_CALL`].
const MAX_DENIAL_KINDS: usize = 1024;
/// Not the number of any syscall.
const OTHER_CALL: u32 = u32::MAX;
/// How often [`Node::flush`] checks for unsent reports.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The node as this guest sees it.
#[derive(Debug)]
pub(super) struct NodeClient {
    state: Mutex<State>,
    wake_writer: Notify,
    /// Cuts the reconnect backoff short.
    redial: Notify,
}

#[derive(Debug)]
struct State {
    next_id: u64,
    /// By id, so in the order in which they came.
    pending: BTreeMap<u64, PendingRequest>,
    /// The first id that the present connection has not carried.
    first_unsent: u64,
    /// Whether the node at its other end is new enough to be told of them.
    supports_loader: bool,
    /// Since when nobody is there; none while somebody is.
    disconnected_at: Option<Instant>,
    denials: BTreeMap<LocalDenial, u64>,
}

/// A call that got no word of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LocalDenial {
    /// `AUDIT_ARCH_*`
    pub(super) arch: u32,
    /// Its number.
    pub(super) number: u32,
    /// Whether the node could have allowed it. Otherwise the call is never allowed, or what it starts cannot be looked at.
    pub(super) timed_out: bool,
}

#[derive(Debug)]
struct PendingRequest {
    request: SyscallRequest,
    response_tx: oneshot::Sender<SyscallResponse>,
}

/// Takes a question back when nobody waits for its answer any more.
struct RequestGuard<'a> {
    node: &'a NodeClient,
    id: u64,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.node.state().pending.remove(&self.id);
    }
}

impl NodeClient {
    /// Nobody is asked yet.
    pub(super) fn new() -> Self {
        let state = State {
            next_id: 1,
            pending: BTreeMap::new(),
            first_unsent: 0,
            supports_loader: false,
            disconnected_at: Some(Instant::now()),
            denials: BTreeMap::new(),
        };
        Self { state: Mutex::new(state), wake_writer: Notify::new(), redial: Notify::new() }
    }

    /// Asks, and waits for the answer no longer than `limit`. A node that has been away for that long is not waited for at all.
    pub(super) async fn call(&self, limit: Duration, make_request: impl FnOnce(u64) -> SyscallRequest) -> Option<SyscallResponse> {
        let (response_tx, response_rx) = oneshot::channel();
        let (guard, remaining) = {
            let mut state = self.state();
            let id = state.next_id;
            state.next_id += 1;
            state.pending.insert(id, PendingRequest { request: make_request(id), response_tx });
            let downtime = state.disconnected_at.map_or(Duration::ZERO, |since| since.elapsed());
            (RequestGuard { node: self, id }, limit.saturating_sub(downtime))
        };
        self.wake_writer.notify_one();
        let response = timeout(remaining, response_rx).await;
        drop(guard);
        response.ok()?.ok()
    }

    /// Counts such a call, and reports it as soon as the node is connected.
    pub(super) fn count_denial(&self, call: LocalDenial) {
        let denials = &mut self.state().denials;
        let has_room = denials.len() < MAX_DENIAL_KINDS || denials.contains_key(&call);
        let call = if has_room { call } else { LocalDenial { arch: ARCH, number: OTHER_CALL, ..call } };
        *denials.entry(call).or_default() += 1;
        self.wake_writer.notify_one();
    }

    /// Waits until [`Self::keep`] has sent all counted calls.
    pub(super) async fn flush(&self) {
        self.redial.notify_one();
        while self.unreported() > 0 {
            sleep(FLUSH_POLL_INTERVAL).await;
        }
    }

    /// Returns the number of counted calls that have not been sent.
    pub(super) fn unreported(&self) -> u64 {
        self.state().denials.values().sum()
    }

    /// Keeps the connection open, for ever.
    pub(super) async fn run(&self, slots: SupervisorSlots) -> Infallible {
        let (mut backoff, mut unreachable_log) = (BACKOFF.0, LogThrottle::default());
        loop {
            match slots.open(HelloKind::Syscalls, "").await {
                Ok((stream, _guard)) => self.serve_connection(stream).await,
                Err(error) if backoff == BACKOFF.1 && unreachable_log.is_due(Instant::now().into_std()) => tracing::warn!(
                    %error,
                    "the syscall supervisor of the node does not answer: start it, or correct `link` and `host_port`"
                ),
                Err(_) => {}
            }
            if self.mark_disconnected() {
                tracing::warn!("the syscall supervisor of the node is gone, dialling again");
                backoff = BACKOFF.0;
            }
            let _ = timeout(backoff, self.redial.notified()).await;
            backoff = (backoff * 2).min(BACKOFF.1);
        }
    }

    async fn serve_connection(&self, stream: Stream) {
        let (reader, writer) = split(stream);
        self.reset_connection_state();
        let mark_established = async {
            sleep(ESTABLISHED_THRESHOLD).await;
            self.state().disconnected_at = None;
            self.wake_writer.notify_one();
            tracing::info!("the syscall supervisor of the node is there");
            std::future::pending::<()>().await
        };
        tokio::select! {
            () = self.read_responses(reader) => {}
            () = self.write_requests(writer) => {}
            () = mark_established => {}
        }
    }

    /// Ends with the connection, also when something comes that is no answer.
    async fn read_responses(&self, mut reader: ReadHalf<Stream>) {
        while let Ok(message) = read_message(&mut reader).await {
            let Ok(response) = SyscallResponse::decode(&message) else {
                tracing::warn!("the node sent what is no answer");
                return;
            };
            let (SyscallResponse::Plan { id, .. } | SyscallResponse::NoPlan { id, .. } | SyscallResponse::Verdict { id, .. }) = &response;
            let mut state = self.state();
            if state.disconnected_at.take().is_some() {
                self.wake_writer.notify_one();
            }
            state.supports_loader |= response == LOADER_SUPPORTED;
            if let Some(pending) = state.pending.remove(id) {
                // Who asked may have stopped waiting just now.
                let _ = pending.response_tx.send(response);
            }
        }
    }

    async fn write_requests(&self, mut writer: WriteHalf<Stream>) {
        loop {
            while let Some(message) = self.next_message() {
                if writer.write_all(&message).await.is_err() {
                    return;
                }
            }
            // Reports are not acknowledged, so they wait until the node is known to be behind this connection.
            let is_connected = self.state().disconnected_at.is_none();
            if is_connected && self.report_denials(&mut writer).await.is_err() {
                return;
            }
            self.wake_writer.notified().await;
        }
    }

    /// Tells of the calls that were refused here. What is not written, however this ends, is told on the next connection.
    async fn report_denials(&self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let denials = self.state().denials.clone();
        for (call, count) in denials {
            let LocalDenial { arch, number, timed_out } = call;
            let report = SyscallRequest::Denied { arch, number, timed_out, count };
            writer.write_all(&report.encode()).await?;
            self.state().subtract_reported(call, count);
        }
        Ok(())
    }

    /// A connection has carried nothing yet, and nobody knows who is behind it.
    fn reset_connection_state(&self) {
        let mut state = self.state();
        (state.first_unsent, state.supports_loader) = (0, false);
    }

    /// Remembers since when nobody is there; whether somebody was.
    fn mark_disconnected(&self) -> bool {
        let mut state = self.state();
        let was_connected = state.disconnected_at.is_none();
        state.disconnected_at.get_or_insert_with(Instant::now);
        was_connected
    }

    fn next_message(&self) -> Option<Vec<u8>> {
        let mut state = self.state();
        let State { pending, first_unsent, supports_loader, .. } = &mut *state;
        let (id, PendingRequest { request, .. }) = pending.range_mut(*first_unsent..).next()?;
        if let SyscallRequest::Call(PendingCall { exec: Some(target), .. }) = request
            && !*supports_loader
        {
            target.loader.clear();
        }
        *first_unsent = id + 1;
        Some(request.encode())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// The node has been told of so many calls; more may have come since.
    fn subtract_reported(&mut self, call: LocalDenial, reported: u64) {
        if let Some(count) = self.denials.get_mut(&call) {
            *count = count.saturating_sub(reported);
            if *count == 0 {
                self.denials.remove(&call);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use nova_proto::syscalls::ExecTarget;
    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    #[test]
    fn omits_loader_for_older_nodes() {
        let make_request = |loader: &[u8]| {
            let target = Some(ExecTarget { loader: loader.to_vec(), ..ExecTarget::default() });
            SyscallRequest::Call(PendingCall { id: 1, thread: 1, arch: ARCH, number: 59, registers: [0; 6], exec: target })
        };
        for (supports_loader, expected) in [(true, &b"/ld"[..]), (false, b"")] {
            let (node, (response_tx, _response_rx)) = (NodeClient::new(), oneshot::channel());
            node.state().supports_loader = supports_loader;
            node.state().pending.insert(1, PendingRequest { request: make_request(b"/ld"), response_tx });
            assert_eq!(node.next_message(), Some(make_request(expected).encode()));
        }
    }

    #[test]
    fn counts_every_call_in_bounded_memory() {
        let node = NodeClient::new();
        (0..5000).for_each(|number| node.count_denial(LocalDenial { arch: ARCH, number, timed_out: true }));
        assert_eq!(node.unreported(), 5000);
        assert_eq!(node.state().denials.len(), MAX_DENIAL_KINDS + 1);
    }

    #[tokio::test]
    async fn resends_unwritten_reports() {
        let node = NodeClient::new();
        let calls = [1, 2].map(|number| LocalDenial { arch: ARCH, number, timed_out: true });
        calls.into_iter().for_each(|call| node.count_denial(call));
        let length = SyscallRequest::Denied { arch: ARCH, number: 1, timed_out: true, count: 1 }.encode().len();
        // Room for the first one alone; then the connection ends.
        let (mut writer, peer) = duplex(length);
        tokio::select! {
            biased;
            result = node.report_denials(&mut writer) => assert!(result.is_err(), "there is no room"),
            () = std::future::ready(()) => {}
        }
        drop(peer);
        node.count_denial(calls[1]);
        let (mut writer, mut reader) = duplex(1024);
        node.report_denials(&mut writer).await.expect("told");
        drop(writer);
        let mut written = Vec::new();
        reader.read_to_end(&mut written).await.expect("read");
        assert_eq!(written, SyscallRequest::Denied { arch: ARCH, number: 2, timed_out: true, count: 2 }.encode());
        assert!(node.state().denials.is_empty());
    }
}
