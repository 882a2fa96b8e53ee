//! HTTP/2 flood protection: rate-limits frames that are cheap to send and that h2 would otherwise process without
//! limit.
//!
//! h2 has its own limits for streams, header sections, CONTINUATION, empty DATA and resets of streams that have not
//! been accepted yet.
//!
//! [`FrameTracker`] is sans-io. It is given the bytes of both directions in order and parses only frame headers.

mod budget;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use nova_audit::DetailCode;

pub use self::budget::StreamBudget;
use self::budget::TokenBucket;

/// The frame budget that a peer exhausted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FloodReason {
    Settings,
    /// RST_STREAM, as in Rapid Reset (CVE-2023-44487), including at rates that h2 tolerates.
    Resets,
    /// Response HEADERS, such as an endless series of 1xx responses.
    Headers,
    /// PING, PRIORITY, WINDOW_UPDATE, empty DATA and unknown frame types.
    Control,
}

impl FloodReason {
    /// Returns the detail for the audit record.
    pub fn detail(self) -> DetailCode {
        match self {
            Self::Settings => DetailCode::SettingsFlood,
            Self::Resets => DetailCode::ResetFlood,
            Self::Headers => DetailCode::HeadsFlood,
            Self::Control => DetailCode::ControlFlood,
        }
    }
}

/// The peer's role on the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerRole {
    /// A client, which starts by sending the connection preface.
    Client,
    /// An app or upstream server.
    Server,
}

/// How h2 rejected a stream before it became a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamRejection {
    /// With RST_STREAM and this error code.
    Reset(u32),
    /// With a response of its own, which h2 sends for oversized header sections.
    Responded,
}

/// Signs of life from a server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerActivity {
    /// Whether it has sent anything since the previous sample.
    pub sent_bytes: bool,
    /// Whether it has sent HEADERS or DATA since the previous sample.
    pub sent_payload: bool,
    /// Whether it has sent nothing at all since the latest request.
    pub owes_reply: bool,
}

const PREFACE_LEN: usize = 24;
const FRAME_HEADER_LEN: usize = 9;
/// Position of the type in a frame header.
const TYPE_OFFSET: usize = 3;
/// Length of an RST_STREAM frame: the header plus the error code.
const RST_STREAM_LEN: usize = 13;
/// A stream that is reset sooner, without a response, counts as a rapid reset. Deadlines are longer than this.
const MIN_STREAM_AGE: Duration = Duration::from_millis(1);
/// The least number of streams that each set tracks. One turn of a task reads fewer than this.
const MIN_TRACKED_STREAMS: usize = 4096;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
/// A frame type that receivers discard (RFC 9113, section 5.5).
const UNASSIGNED: u8 = 0xff;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const ACK: u8 = 1;

/// A client normally sends SETTINGS only once or twice per connection.
const SETTINGS_BURST: u32 = 32;
const SETTINGS_PER_SECOND: u32 = 1;
/// Budget for keepalive and RTT probes, on top of the credit earned by payload frames.
const CONTROL_BURST: u32 = 1000;
const CONTROL_PER_SECOND: u32 = 100;
/// Control frames credited per payload frame. Each may trigger both stream and connection WINDOW_UPDATEs, and a PING
/// from clients that estimate bandwidth.
const CONTROL_PER_PAYLOAD: u32 = 4;
/// HEADERS frames that each request earns a server: an interim response, the final one, and trailers. Further ones count
/// as control frames.
const HEADERS_PER_REQUEST: u32 = 3;

/// Frame budgets and stream state of one connection.
#[derive(Debug)]
pub struct FrameTracker {
    peer: PeerRole,
    received: FrameScanner,
    sent: FrameScanner,
    settings: TokenBucket,
    resets: TokenBucket,
    control: TokenBucket,
    headers_budget: u32,
    /// The streams that the peer may have open, if it is a client.
    max_streams: usize,
    /// Whether a request has been delivered since the last call of [`Self::should_delay_read`].
    has_delivered: bool,
    /// The stream whose header block is being received.
    pending_headers: Option<PendingHeaders>,
    /// Client streams with complete headers that have not been delivered as requests.
    undelivered: BTreeSet<u32>,
    /// Client streams without a response, and when each was opened.
    unanswered: BTreeMap<u32, Instant>,
    /// The positions in the last read of the type of each reset for a stream that the client has not opened.
    idle_resets: Vec<usize>,
    /// The highest stream ID opened by the client side.
    highest_stream_id: u32,
    /// The value of `highest_stream_id` when the first GOAWAY arrived.
    last_id_before_goaway: Option<u32>,
    /// Streams that h2 rejected before they became requests.
    rejected: VecDeque<(u32, StreamRejection)>,
    /// Streams on which the server has sent END_STREAM.
    ended: BTreeSet<u32>,
    /// Watched streams whose END_STREAM has not been written to the peer, each with any task that waits for that.
    unsent_ends: BTreeMap<u32, Option<Waker>>,
    is_closed: bool,
    /// Streams on which the peer may still send. Only their frames earn control frame credit.
    open: BTreeSet<u32>,
    activity: PeerActivity,
    resets_sent: u32,
    /// Frames received since the last [`Self::take_frame_count`].
    frame_count: usize,
}

impl FrameTracker {
    /// Creates a tracker for a connection on which nothing has been sent yet.
    pub fn new(peer: PeerRole, now: Instant) -> Self {
        let preface =
            |from| FrameScanner { remaining: if from == peer { PREFACE_LEN } else { 0 }, ..FrameScanner::default() };
        Self {
            peer,
            received: preface(PeerRole::Client),
            sent: preface(PeerRole::Server),
            settings: TokenBucket::new(SETTINGS_BURST, SETTINGS_PER_SECOND, now),
            resets: TokenBucket::new(StreamBudget::DEFAULT.max_streams, StreamBudget::DEFAULT.resets_per_second, now),
            control: TokenBucket::new(CONTROL_BURST, CONTROL_PER_SECOND, now),
            headers_budget: 0,
            pending_headers: None,
            max_streams: 0,
            has_delivered: false,
            undelivered: BTreeSet::new(),
            unanswered: BTreeMap::new(),
            idle_resets: Vec::new(),
            highest_stream_id: 0,
            last_id_before_goaway: None,
            rejected: VecDeque::new(),
            ended: BTreeSet::new(),
            unsent_ends: BTreeMap::new(),
            is_closed: false,
            open: BTreeSet::new(),
            activity: PeerActivity::default(),
            resets_sent: 0,
            frame_count: 0,
        }
    }

    /// Scales the budgets to the peer's streams.
    pub(crate) fn set_stream_budget(&mut self, budget: StreamBudget) {
        self.resets = TokenBucket::new(budget.max_streams, budget.resets_per_second, self.resets.last_refill);
        self.max_streams = budget.max_streams as usize;

        // After a stall, all the calls that have missed their deadlines meanwhile are read together with their resets.
        self.resets.capacity = u32::MAX;

        // All stalled streams may resume at once, each with a WINDOW_UPDATE.
        self.control.capacity = CONTROL_BURST.saturating_add(budget.max_streams.saturating_mul(CONTROL_PER_PAYLOAD));
    }

    /// Returns the size limit of each set of streams.
    fn max_tracked(&self) -> usize {
        MIN_TRACKED_STREAMS + self.max_streams
    }

    /// Returns whether h2 should deliver more of the requests that it has before it reads further ones.
    ///
    /// h2 reads all that it can for each request that it delivers, and reset streams do not count against its stream
    /// limit. A read is delayed only after a delivery, so the connection always makes progress.
    pub(crate) fn should_delay_read(&mut self) -> bool {
        std::mem::take(&mut self.has_delivered) && self.undelivered.len() >= self.max_streams
    }

    /// Returns the number of frames received since the previous call.
    pub(crate) fn take_frame_count(&mut self) -> usize {
        std::mem::take(&mut self.frame_count)
    }

    /// Processes bytes received from the peer. Fails with the budget that they exhaust, if any.
    pub fn on_received(&mut self, mut bytes: &[u8], now: Instant) -> Result<(), FloodReason> {
        self.activity = PeerActivity { sent_bytes: true, owes_reply: false, ..self.activity };
        self.idle_resets.clear();
        let read_len = bytes.len();

        while let Some(Frame { length, kind, flags, stream, .. }) = self.received.next(&mut bytes) {
            self.frame_count += 1;
            self.activity.sent_payload |= matches!(kind, HEADERS | DATA);
            self.finish_header_block();

            match kind {
                HEADERS if self.peer == PeerRole::Client => self.on_client_headers(stream, flags, now),
                CONTINUATION => self.on_continuation(stream, flags),
                GOAWAY => _ = self.last_id_before_goaway.get_or_insert(self.highest_stream_id),
                RST_STREAM if FRAME_HEADER_LEN + length == RST_STREAM_LEN && self.is_idle(stream) => {
                    // The type has already gone to h2 if it was in the previous read.
                    let frame_end = read_len - bytes.len();
                    self.idle_resets.extend(frame_end.checked_sub(RST_STREAM_LEN - TYPE_OFFSET));
                }
                HEADERS | DATA if flags & END_STREAM != 0 => self.on_end_stream(stream),
                _ => {}
            }

            let is_open = self.open.contains(&stream);
            if kind == RST_STREAM || (matches!(kind, HEADERS | DATA) && flags & END_STREAM != 0) {
                self.open.remove(&stream);
            }

            let within_budget = match kind {
                HEADERS if self.peer == PeerRole::Server => {
                    if self.headers_budget == 0 && !self.control.try_acquire(now) {
                        return Err(FloodReason::Headers);
                    }
                    self.headers_budget = self.headers_budget.saturating_sub(1);
                    true
                }
                HEADERS if is_open => self.control.credit(CONTROL_PER_PAYLOAD),
                DATA if is_open && (length > 0 || flags & END_STREAM != 0) => self.control.credit(CONTROL_PER_PAYLOAD),
                // A whole window of data may be in flight when a stream is reset.
                DATA if length > 0 => true,
                SETTINGS if flags & ACK == 0 => {
                    if !self.settings.try_acquire(now) {
                        return Err(FloodReason::Settings);
                    }
                    true
                }
                RST_STREAM => {
                    if !self.allows_reset(stream, now) {
                        return Err(FloodReason::Resets);
                    }
                    true
                }
                _ => self.control.try_acquire(now),
            };

            if !within_budget {
                return Err(FloodReason::Control);
            }
        }

        if self.received.remaining == 0 {
            self.finish_header_block();
        }

        Ok(())
    }

    /// Processes bytes sent to the peer, and notes the streams that they reject before delivery as a request.
    pub fn on_sent(&mut self, mut bytes: &[u8]) {
        while let Some(Frame { kind, flags, stream, code, .. }) = self.sent.next(&mut bytes) {
            let rejection = match kind {
                RST_STREAM => Some(StreamRejection::Reset(code)),
                HEADERS if self.peer == PeerRole::Client => Some(StreamRejection::Responded),
                _ => None,
            };

            if let Some(rejection) = rejection
                && self.undelivered.remove(&stream)
            {
                self.rejected.push_back((stream, rejection));
            }
            if matches!(kind, DATA | HEADERS) {
                self.control.credit(CONTROL_PER_PAYLOAD);
            }
            if matches!(kind, DATA | HEADERS)
                && flags & END_STREAM != 0
                && let Some(Some(waker)) = self.unsent_ends.remove(&stream)
            {
                waker.wake();
            }

            if kind == HEADERS && self.unanswered.remove(&stream).is_some() {
                self.resets.credit(1);
            }

            if kind == RST_STREAM {
                self.unanswered.remove(&stream);
                self.open.remove(&stream);
                self.resets_sent = self.resets_sent.saturating_add(1);
            }

            if kind == HEADERS && self.peer == PeerRole::Server {
                self.activity.owes_reply |= self.track(stream);
                // Each request earns one reset, since a server may end any stream early.
                self.resets.credit(1);
                self.headers_budget = self.headers_budget.saturating_add(HEADERS_PER_REQUEST);
            }
        }
    }

    /// Returns the peer's activity, and starts a new sample.
    pub(crate) fn take_activity(&mut self) -> PeerActivity {
        let next = PeerActivity { owes_reply: self.activity.owes_reply, ..PeerActivity::default() };
        std::mem::replace(&mut self.activity, next)
    }

    pub(crate) fn resets_sent(&self) -> u32 {
        self.resets_sent
    }

    /// Returns the highest stream ID opened so far, or 0.
    pub fn highest_stream_id(&self) -> u32 {
        self.highest_stream_id
    }

    pub(crate) fn follows_goaway(&self, stream: u32) -> bool {
        self.last_id_before_goaway.is_some_and(|last_id| stream > last_id)
    }

    /// Returns whether the server has sent END_STREAM on `stream`. h2 loses this information if a reset follows.
    pub(crate) fn has_ended(&self, stream: u32) -> bool {
        self.ended.contains(&stream)
    }

    pub(crate) fn watch_upload(&mut self, stream: u32) {
        self.unsent_ends.insert(stream, None);
    }

    pub(crate) fn is_upload_unsent(&self, stream: u32) -> bool {
        self.unsent_ends.contains_key(&stream)
    }

    pub(crate) fn poll_upload_sent(&mut self, stream: u32, waker: &Waker) -> Poll<bool> {
        let Some(waiter) = self.unsent_ends.get_mut(&stream) else { return Poll::Ready(true) };
        if self.is_closed {
            return Poll::Ready(false);
        }

        *waiter = Some(waker.clone());
        Poll::Pending
    }

    /// Notes that nothing more will be sent.
    pub(crate) fn on_closed(&mut self) {
        self.is_closed = true;
        self.unsent_ends.values_mut().filter_map(Option::take).for_each(Waker::wake);
    }

    pub(crate) fn forget_upload(&mut self, stream: u32) {
        self.unsent_ends.remove(&stream);
    }

    /// Discards the END_STREAM state of `stream`.
    pub fn forget(&mut self, stream: u32) {
        self.ended.remove(&stream);
    }

    /// Returns whether `stream` is a later one of a client that has opened others.
    fn is_idle(&self, stream: u32) -> bool {
        self.peer == PeerRole::Client && stream % 2 == 1 && (1..stream).contains(&self.highest_stream_id)
    }

    /// Makes h2 discard the resets of idle streams in `bytes`, which were the last to be received.
    ///
    /// h2 would close the connection (RFC 9113, section 6.4). grpcio 1.51 sends such a reset if a call misses its
    /// deadline just before its HEADERS are written.
    pub(crate) fn discard_idle_resets(&self, bytes: &mut [u8]) {
        for position in &self.idle_resets {
            bytes[*position] = UNASSIGNED;
        }
    }

    /// Accounts for a reset from the peer, and returns whether it is within the budget.
    fn allows_reset(&mut self, stream: u32, now: Instant) -> bool {
        let opened_at = self.unanswered.remove(&stream);
        let has_waited = opened_at.is_some_and(|opened_at| now.saturating_duration_since(opened_at) >= MIN_STREAM_AGE);

        // The credit covers calls that only look rapid, because a busy thread has read them together with their resets.
        if has_waited { self.resets.credit(1) } else { self.resets.try_acquire(now) }
    }

    fn on_end_stream(&mut self, stream: u32) {
        if self.peer == PeerRole::Server {
            self.ended.insert(stream);
            if self.ended.len() > self.max_tracked() {
                self.ended.pop_first();
            }
        }
    }

    /// Marks a client stream as delivered. From here on the request has its own audit record.
    pub(crate) fn mark_delivered(&mut self, stream: u32) {
        self.has_delivered = true;
        self.undelivered.remove(&stream);
        self.rejected.retain(|(id, _)| *id != stream);
    }

    /// Pops the next rejection of a stream that never became a request.
    pub fn pop_rejection(&mut self) -> Option<StreamRejection> {
        self.rejected.pop_front().map(|(_, rejection)| rejection)
    }

    /// Pops the next stream that was neither delivered nor rejected. Call this only after the connection has closed,
    /// when no rejection can follow.
    pub fn pop_dropped(&mut self) -> Option<u32> {
        self.undelivered.pop_first()
    }

    fn on_client_headers(&mut self, stream: u32, flags: u8, now: Instant) {
        // HEADERS on an existing stream are trailers.
        if !self.track(stream) {
            return;
        }

        self.pending_headers = Some(PendingHeaders { stream, is_last: flags & END_HEADERS != 0 });
        if self.unanswered.len() < self.max_tracked() {
            self.unanswered.insert(stream, now);
        }
    }

    /// Records the stream of a HEADERS frame from the client, and returns whether it is new.
    fn track(&mut self, stream: u32) -> bool {
        let is_new = stream > self.highest_stream_id;
        if is_new && self.open.len() < self.max_tracked() {
            self.open.insert(stream);
        }
        self.highest_stream_id = self.highest_stream_id.max(stream);
        is_new
    }

    fn on_continuation(&mut self, stream: u32, flags: u8) {
        if let Some(headers) = self.pending_headers.as_mut().filter(|headers| headers.stream == stream) {
            headers.is_last = flags & END_HEADERS != 0;
        }
    }

    /// Called at a frame boundary. Queues the pending stream if that frame completed its header block.
    fn finish_header_block(&mut self) {
        let Some(headers) = self.pending_headers.take_if(|headers| headers.is_last) else { return };
        if self.undelivered.len() == self.max_tracked() {
            self.undelivered.pop_first();
        }
        self.undelivered.insert(headers.stream);
    }
}

/// A header block that is still being received.
#[derive(Debug)]
struct PendingHeaders {
    stream: u32,
    /// Whether the current frame has END_HEADERS set.
    is_last: bool,
}

/// A frame header, plus the error code for RST_STREAM.
struct Frame {
    length: usize,
    kind: u8,
    flags: u8,
    stream: u32,
    code: u32,
}

/// An incremental parser for frame headers that skips payloads.
#[derive(Debug, Default)]
struct FrameScanner {
    header: [u8; RST_STREAM_LEN],
    filled: usize,
    /// Bytes to skip before the next frame header.
    remaining: usize,
}

impl FrameScanner {
    /// Returns the next complete frame header in `bytes`, if any.
    fn next(&mut self, bytes: &mut &[u8]) -> Option<Frame> {
        let skipped = self.remaining.min(bytes.len());
        self.remaining -= skipped;
        *bytes = &bytes[skipped..];
        self.fill(bytes, FRAME_HEADER_LEN)?;

        let [high, middle, low, kind, flags, s0, s1, s2, s3, ..] = self.header;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        let has_code = kind == RST_STREAM && length == RST_STREAM_LEN - FRAME_HEADER_LEN;
        if has_code {
            self.fill(bytes, RST_STREAM_LEN)?;
        }

        self.remaining = if has_code { 0 } else { length };
        self.filled = 0;
        let [.., c0, c1, c2, c3] = self.header;
        let code = if has_code { u32::from_be_bytes([c0, c1, c2, c3]) } else { 0 };
        Some(Frame { length, kind, flags, stream: u32::from_be_bytes([s0, s1, s2, s3]) & 0x7fff_ffff, code })
    }

    fn fill(&mut self, bytes: &mut &[u8], len: usize) -> Option<()> {
        let taken = len.saturating_sub(self.filled).min(bytes.len());
        self.header[self.filled..self.filled + taken].copy_from_slice(&bytes[..taken]);
        self.filled += taken;
        *bytes = &bytes[taken..];
        (self.filled >= len).then_some(())
    }
}

#[cfg(test)]
mod tests;
