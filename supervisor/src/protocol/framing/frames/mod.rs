//! Counts the frames of an HTTP/2 connection that cost their sender nothing and that the library behind would answer
//! without end. The library has limits of its own for streams, heads, CONTINUATION, empty DATA and resets of streams
//! that nobody has looked at.
//!
//! Sans-io: [`Frames`] is shown the bytes of both directions in order and looks at frame heads only.

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

/// Which budget ran out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FloodKind {
    /// SETTINGS.
    Settings,
    /// RST_STREAM: streams opened and given up (CVE-2023-44487, also at a pace that the library lets pass).
    Resets,
    /// HEADERS of answers: interim ones without end.
    Headers,
    /// PING, PRIORITY, WINDOW_UPDATE, DATA of no bytes, frames that nobody knows.
    Control,
}

impl FloodKind {
    /// The name in audit records.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Settings => "settings_flood",
            Self::Resets => "reset_flood",
            Self::Headers => "heads_flood",
            Self::Control => "control_flood",
        }
    }
}

/// Which end of the connection the peer is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerRole {
    /// A caller: it begins with the preface.
    Client,
    /// An app.
    Server,
}

/// How the library turned a stream away that never became a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamRejection {
    /// By a reset with this code.
    Reset(u32),
    /// By an answer of its own, which it has for heads that are too large.
    Responded,
}

const PREFACE_LEN: usize = 24;
const FRAME_HEADER_LEN: usize = 9;
/// Length of a RST_STREAM: the head and the code.
const RST_STREAM_LEN: usize = 13;
/// Most streams remembered: callers' that are no requests yet, and apps' ended ones. Far more than may be open.
const MAX_TRACKED_STREAMS: usize = 1024;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const ACK: u8 = 1;

/// A client changes its settings once or twice in its life.
const SETTINGS_BURST: u32 = 32;
const SETTINGS_PER_SECOND: u32 = 1;
/// Callers cancel in bursts when a deadline of theirs ends many calls at once.
const RESETS_BURST: u32 = 200;
const RESETS_PER_SECOND: u32 = 50;
/// Control frames that keep a connection alive and measure it, beside those that come with payload.
const CONTROL_BURST: u32 = 1000;
const CONTROL_PER_SECOND: u32 = 100;
/// Each frame with payload allows so many control frames: both windows are opened for it, and clients that measure the
/// path send a PING with it.
const CONTROL_PER_PAYLOAD: u32 = 4;
/// Heads of an answer: 16 interim ones, its own, its trailers. What HTTP/1 may have as well.
const HEADERS_PER_REQUEST: u32 = 18;

/// Follows one connection.
#[derive(Debug)]
pub struct FrameTracker {
    peer: PeerRole,
    received: FrameScanner,
    sent: FrameScanner,
    settings: TokenBucket,
    resets: TokenBucket,
    control: TokenBucket,
    headers_budget: u32,
    /// The stream whose head comes now.
    pending_headers: Option<PendingHeaders>,
    /// Streams of a caller whose heads are whole and that are no requests yet, in the order in which they came.
    undelivered: VecDeque<u32>,
    /// The last stream that was opened, by whichever end is the client.
    highest_stream_id: u32,
    /// Streams that the library refused before they became requests.
    rejected: VecDeque<(u32, StreamRejection)>,
    /// Streams whose end an app has sent.
    ended: BTreeSet<u32>,
    /// Streams on which the peer may still send. Only their frames pay for control frames.
    open: BTreeSet<u32>,
}

impl FrameTracker {
    /// A connection on which nothing was said.
    #[must_use]
    pub fn new(peer: PeerRole, now: Instant) -> Self {
        let preface = |from| FrameScanner { remaining: if from == peer { PREFACE_LEN } else { 0 }, ..FrameScanner::default() };
        Self {
            peer,
            received: preface(PeerRole::Client),
            sent: preface(PeerRole::Server),
            settings: TokenBucket::new(SETTINGS_BURST, SETTINGS_PER_SECOND, now),
            resets: TokenBucket::new(RESETS_BURST, RESETS_PER_SECOND, now),
            control: TokenBucket::new(CONTROL_BURST, CONTROL_PER_SECOND, now),
            headers_budget: 0,
            pending_headers: None,
            undelivered: VecDeque::new(),
            highest_stream_id: 0,
            rejected: VecDeque::new(),
            ended: BTreeSet::new(),
            open: BTreeSet::new(),
        }
    }

    /// Bytes from the peer.
    ///
    /// # Errors
    /// The budget that ran out.
    pub fn on_received(&mut self, mut bytes: &[u8], now: Instant) -> Result<(), FloodKind> {
        while let Some(Frame { length, kind, flags, stream, .. }) = self.received.next(&mut bytes) {
            self.finish_header_block();
            match kind {
                HEADERS if self.peer == PeerRole::Client => self.on_client_headers(stream, flags),
                CONTINUATION => self.on_continuation(stream, flags),
                HEADERS | DATA if flags & END_STREAM != 0 => self.on_end_stream(stream),
                _ => {}
            }
            let is_open = self.open.contains(&stream);
            if kind == RST_STREAM || (matches!(kind, HEADERS | DATA) && flags & END_STREAM != 0) {
                self.open.remove(&stream);
            }
            let within_budget = match kind {
                HEADERS if self.peer == PeerRole::Server => {
                    self.headers_budget = self.headers_budget.checked_sub(1).ok_or(FloodKind::Headers)?;
                    true
                }
                HEADERS if is_open => self.control.refill(CONTROL_PER_PAYLOAD),
                DATA if is_open && (length > 0 || flags & END_STREAM != 0) => self.control.refill(CONTROL_PER_PAYLOAD),
                // A whole window of data may be in flight when a stream is reset.
                DATA if length > 0 => true,
                SETTINGS if flags & ACK == 0 => self.settings.try_acquire(now).then_some(true).ok_or(FloodKind::Settings)?,
                RST_STREAM => self.resets.try_acquire(now).then_some(true).ok_or(FloodKind::Resets)?,
                _ => self.control.try_acquire(now),
            };
            if !within_budget {
                return Err(FloodKind::Control);
            }
        }
        if self.received.remaining == 0 {
            self.finish_header_block();
        }
        Ok(())
    }

    /// Bytes to the peer. True: they refuse a stream that was no request yet.
    pub fn on_sent(&mut self, mut bytes: &[u8]) -> bool {
        let before = self.rejected.len();
        while let Some(Frame { kind, stream, code, .. }) = self.sent.next(&mut bytes) {
            let rejection = match kind {
                RST_STREAM => Some(StreamRejection::Reset(code)),
                HEADERS if self.peer == PeerRole::Client => Some(StreamRejection::Responded),
                _ => None,
            };
            if let Some(rejection) = rejection.filter(|_| self.take_undelivered(stream)) {
                self.rejected.push_back((stream, rejection));
            }
            if matches!(kind, DATA | HEADERS) {
                self.control.refill(CONTROL_PER_PAYLOAD);
            }
            if kind == RST_STREAM {
                self.open.remove(&stream);
            }
            if kind == HEADERS && self.peer == PeerRole::Server {
                self.track(stream);
                // Each request allows one reset: an app may end every call early.
                self.resets.refill(1);
                self.headers_budget = self.headers_budget.saturating_add(HEADERS_PER_REQUEST);
            }
        }
        self.rejected.len() > before
    }

    /// The last stream that was opened; 0: none.
    #[must_use]
    pub fn highest_stream_id(&self) -> u32 {
        self.highest_stream_id
    }

    /// Whether an app has sent the end of this stream. The library forgets it when a reset follows.
    #[must_use]
    pub fn has_ended(&self, stream: u32) -> bool {
        self.ended.contains(&stream)
    }

    /// Forgets whether this stream has ended.
    pub fn forget(&mut self, stream: u32) {
        self.ended.remove(&stream);
    }

    fn on_end_stream(&mut self, stream: u32) {
        if self.peer == PeerRole::Server {
            self.ended.insert(stream);
            if self.ended.len() > MAX_TRACKED_STREAMS {
                self.ended.pop_first();
            }
        }
    }

    /// Notes that a stream of the caller has become a request, which has a record of its own.
    pub fn mark_delivered(&mut self, stream: u32) {
        self.undelivered.retain(|id| *id != stream);
        self.rejected.retain(|(id, _)| *id != stream);
    }

    /// How the library turned away a stream that never became a request, each once.
    pub fn pop_rejection(&mut self) -> Option<StreamRejection> {
        self.rejected.pop_front().map(|(_, rejection)| rejection)
    }

    /// A stream that never became a request and was not refused, each once. To be asked when the connection is over:
    /// the caller is told nothing any more.
    pub fn pop_dropped(&mut self) -> Option<u32> {
        self.undelivered.pop_front()
    }

    fn on_client_headers(&mut self, stream: u32, flags: u8) {
        // Otherwise these are trailers.
        if self.track(stream) {
            self.pending_headers = Some(PendingHeaders { stream, is_last: flags & END_HEADERS != 0 });
        }
    }

    /// Records the stream of a HEADERS frame from the client, and returns whether it is new.
    fn track(&mut self, stream: u32) -> bool {
        let is_new = stream > self.highest_stream_id;
        if is_new && self.open.len() < MAX_TRACKED_STREAMS {
            self.open.insert(stream);
        }
        self.highest_stream_id = self.highest_stream_id.max(stream);
        is_new
    }

    fn on_continuation(&mut self, stream: u32, flags: u8) {
        if let Some(pending_headers) = self.pending_headers.as_mut().filter(|pending_headers| pending_headers.stream == stream) {
            pending_headers.is_last = flags & END_HEADERS != 0;
        }
    }

    /// The frame before is whole. If it was the last of a head, so is that.
    fn finish_header_block(&mut self) {
        let Some(PendingHeaders { stream, .. }) = self.pending_headers.take_if(|pending_headers| pending_headers.is_last) else { return };
        if self.undelivered.len() == MAX_TRACKED_STREAMS {
            self.undelivered.pop_front();
        }
        self.undelivered.push_back(stream);
    }

    fn take_undelivered(&mut self, stream: u32) -> bool {
        let index = self.undelivered.iter().position(|id| *id == stream);
        index.and_then(|index| self.undelivered.remove(index)).is_some()
    }
}

/// A head whose frames are coming in.
#[derive(Debug)]
struct PendingHeaders {
    stream: u32,
    /// The current frame ends the head.
    is_last: bool,
}

/// The head of a frame, and the code if it resets a stream.
struct Frame {
    length: usize,
    kind: u8,
    flags: u8,
    stream: u32,
    code: u32,
}

/// Finds the heads of frames, however they are cut.
#[derive(Debug, Default)]
struct FrameScanner {
    header: [u8; RST_STREAM_LEN],
    filled: usize,
    /// Bytes until the next head.
    remaining: usize,
}

impl FrameScanner {
    /// The next frame whose head is whole.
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

/// A budget that fills itself up again.
#[derive(Debug)]
struct TokenBucket {
    tokens: u32,
    capacity: u32,
    per_second: u32,
    last_refill: Instant,
}

impl TokenBucket {
    fn new(capacity: u32, per_second: u32, now: Instant) -> Self {
        Self { tokens: capacity, capacity, per_second, last_refill: now }
    }

    /// Takes one, if there is one. The clock is looked at only when it looks empty.
    fn try_acquire(&mut self, now: Instant) -> bool {
        if self.tokens == 0 {
            let elapsed = now.saturating_duration_since(self.last_refill);
            let count = elapsed.as_millis() * u128::from(self.per_second) / 1000;
            self.refill(u32::try_from(count).unwrap_or(u32::MAX));
            if count > 0 {
                self.last_refill = now;
            }
        }
        let acquired = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        acquired
    }

    /// Gives some back, up to the most. Always true.
    fn refill(&mut self, count: u32) -> bool {
        self.tokens = self.tokens.saturating_add(count).min(self.capacity);
        true
    }
}

#[cfg(test)]
mod tests;
