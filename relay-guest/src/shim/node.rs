//! The forwarder's connection to the node's syscall supervisor.
//!
//! Outstanding requests are resent after a reconnect, so restarting the syscall supervisor fails no syscall that is
//! still within its timeout.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use nova_linux::sys::notify::ARCH;
use nova_proto::framed::Channel;
use nova_proto::hello::HelloKind;
use nova_proto::ids::ImageDigest;
use nova_proto::syscalls::{LOADER_SUPPORTED, PendingCall, SyscallRequest, SyscallResponse};
use tokio::io::{AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::socket::read_message;
use crate::relay::slots::{LogThrottle, SupervisorSlots};
use crate::relay::stream::Stream;

/// Initial and maximum reconnect delay.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// Time a connection must stay open to count as established. An emulated muxer accepts first and closes if there is no
/// listener behind it.
const ESTABLISHED_THRESHOLD: Duration = Duration::from_millis(200);
/// Maximum number of distinct syscalls counted separately while disconnected. Further ones are counted as
/// [`OTHER_CALL`].
const MAX_DENIAL_KINDS: usize = 1024;
/// Placeholder that is not the number of any syscall.
const OTHER_CALL: u32 = u32::MAX;
/// Interval at which [`NodeClient::flush`] checks for unsent reports.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A reconnecting client of the node's syscall supervisor.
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
    /// Requests awaiting a response, by ID and therefore in submission order.
    pending: BTreeMap<u64, PendingRequest>,
    /// Lowest ID not yet sent on the current connection.
    first_unsent: u64,
    /// Whether the connected node is new enough to accept the `loader` field.
    supports_loader: bool,
    /// When the connection was lost, or `None` while connected.
    disconnected_at: Option<Instant>,
    denials: BTreeMap<LocalDenial, u64>,
}

/// A syscall that was denied in the guest without a response from the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LocalDenial {
    /// `AUDIT_ARCH_*`
    pub(super) arch: u32,
    pub(super) number: u32,
    /// Whether the node might have allowed it. If not, the syscall is never allowed or its exec target could not be
    /// inspected.
    pub(super) timed_out: bool,
}

#[derive(Debug)]
struct PendingRequest {
    image: Option<ImageDigest>,
    request: SyscallRequest,
    response_tx: oneshot::Sender<SyscallResponse>,
}

/// Cancels a pending request on drop.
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

    /// Sends a request and waits for the response. Time already spent disconnected is deducted from `limit`, so a long
    /// outage fails requests immediately. In a pod, `image` selects the container's profile.
    pub(super) async fn call(
        &self,
        limit: Duration,
        image: Option<ImageDigest>,
        make_request: impl FnOnce(u64) -> SyscallRequest,
    ) -> Option<SyscallResponse> {
        let (response_tx, response_rx) = oneshot::channel();
        let (guard, remaining) = {
            let mut state = self.state();
            let id = state.next_id;
            state.next_id += 1;
            state.pending.insert(id, PendingRequest { image, request: make_request(id), response_tx });
            let downtime = state.disconnected_at.map_or(Duration::ZERO, |since| since.elapsed());
            (RequestGuard { node: self, id }, limit.saturating_sub(downtime))
        };

        self.wake_writer.notify_one();
        let response = timeout(remaining, response_rx).await;
        drop(guard);
        response.ok()?.ok()
    }

    /// Counts a local denial, to be reported once the node is connected.
    pub(super) fn count_denial(&self, call: LocalDenial) {
        let denials = &mut self.state().denials;
        let has_room = denials.len() < MAX_DENIAL_KINDS || denials.contains_key(&call);
        let call = if has_room { call } else { LocalDenial { arch: ARCH, number: OTHER_CALL, ..call } };
        *denials.entry(call).or_default() += 1;
        self.wake_writer.notify_one();
    }

    /// Waits until [`Self::run`] has reported all counted denials.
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

    /// Maintains the connection forever.
    pub(super) async fn run(&self, slots: SupervisorSlots) -> Infallible {
        let mut backoff = BACKOFF.0;
        let mut unreachable_log = LogThrottle::default();
        loop {
            match slots.open(HelloKind::Syscalls, "").await {
                Ok((stream, _guard)) => self.serve_connection(stream).await,
                Err(error) if backoff == BACKOFF.1 && unreachable_log.is_due(Instant::now().into_std()) => {
                    tracing::warn!(
                        %error,
                        "the node's syscall supervisor is unreachable: start it, or correct `link` and `host_port`"
                    )
                }
                Err(_) => {}
            }

            if self.mark_disconnected() {
                tracing::warn!("lost connection to the node's syscall supervisor, reconnecting");
                backoff = BACKOFF.0;
            }

            let _ = timeout(backoff, self.redial.notified()).await;
            backoff = (backoff * 2).min(BACKOFF.1);
        }
    }

    async fn serve_connection(&self, stream: Channel<Stream>) {
        let (reader, writer) = split(stream);
        self.reset_connection_state();

        let mark_established = async {
            sleep(ESTABLISHED_THRESHOLD).await;
            self.state().disconnected_at = None;
            self.wake_writer.notify_one();
            tracing::info!("connected to the node's syscall supervisor");
            std::future::pending::<()>().await
        };

        tokio::select! {
            () = self.read_responses(reader) => {}
            () = self.write_requests(writer) => {}
            () = mark_established => {}
        }
    }

    /// Dispatches responses until the connection closes or a message fails to decode.
    async fn read_responses(&self, mut reader: ReadHalf<Channel<Stream>>) {
        while let Ok(message) = read_message(&mut reader).await {
            let Ok(response) = SyscallResponse::decode(&message) else {
                tracing::warn!("received a malformed response from the node");
                return;
            };

            let (SyscallResponse::Plan { id, .. }
            | SyscallResponse::NoPlan { id, .. }
            | SyscallResponse::Verdict { id, .. }) = &response;
            let mut state = self.state();
            if state.disconnected_at.take().is_some() {
                self.wake_writer.notify_one();
            }

            state.supports_loader |= response == LOADER_SUPPORTED;
            if let Some(pending) = state.pending.remove(id) {
                // The requester may have just timed out.
                let _ = pending.response_tx.send(response);
            }
        }
    }

    async fn write_requests(&self, mut writer: WriteHalf<Channel<Stream>>) {
        loop {
            while let Some(message) = self.next_message() {
                if writer.write_all(&message).await.is_err() {
                    return;
                }
            }

            // Reports are not acknowledged, so hold them until the node is known to be behind this connection.
            let is_connected = self.state().disconnected_at.is_none();
            if is_connected && self.report_denials(&mut writer).await.is_err() {
                return;
            }

            self.wake_writer.notified().await;
        }
    }

    /// Reports the local denials. Cancel safe: any that are not written are sent on the next connection.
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

    fn reset_connection_state(&self) {
        let mut state = self.state();
        state.first_unsent = 0;
        state.supports_loader = false;
    }

    /// Marks the node as disconnected and returns whether it was connected before.
    fn mark_disconnected(&self) -> bool {
        let mut state = self.state();
        let was_connected = state.disconnected_at.is_none();
        state.disconnected_at.get_or_insert_with(Instant::now);
        was_connected
    }

    fn next_message(&self) -> Option<Vec<u8>> {
        let mut state = self.state();
        let State { pending, first_unsent, supports_loader, .. } = &mut *state;
        let (id, PendingRequest { image, request, .. }) = pending.range_mut(*first_unsent..).next()?;
        if let SyscallRequest::Call(PendingCall { exec: Some(target), .. }) = request
            && !*supports_loader
        {
            target.loader.clear();
        }

        *first_unsent = id + 1;
        Some(request.encode_for(image.as_ref()))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        crate::lock(&self.state)
    }
}

impl State {
    /// Subtracts reported denials from a counter, which may have grown in the meantime.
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
            let exec = Some(ExecTarget { loader: loader.to_vec(), ..ExecTarget::default() });
            SyscallRequest::Call(PendingCall { id: 1, thread: 1, arch: ARCH, number: 59, registers: [0; 6], exec })
        };
        for (supports_loader, expected) in [(true, &b"/ld"[..]), (false, b"")] {
            let node = NodeClient::new();
            let (response_tx, _response_rx) = oneshot::channel();
            node.state().supports_loader = supports_loader;
            node.state().pending.insert(1, PendingRequest { image: None, request: make_request(b"/ld"), response_tx });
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

        // The buffer holds only the first report. The connection then closes.
        let (mut writer, peer) = duplex(length);
        tokio::select! {
            biased;
            result = node.report_denials(&mut writer) => assert!(result.is_err(), "the buffer is full"),
            () = std::future::ready(()) => {}
        }

        drop(peer);
        node.count_denial(calls[1]);
        let (mut writer, mut reader) = duplex(1024);
        node.report_denials(&mut writer).await.unwrap();
        drop(writer);
        let mut written = Vec::new();
        reader.read_to_end(&mut written).await.unwrap();
        assert_eq!(written, SyscallRequest::Denied { arch: ARCH, number: 2, timed_out: true, count: 2 }.encode());
        assert!(node.state().denials.is_empty());
    }
}
