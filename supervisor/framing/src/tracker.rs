//! The HTTP/1 framing state machine for one direction of a connection.

use crate::chunk::{ChunkSizeLine, parse_chunk_end, parse_chunk_size};
use crate::head::{BodyFraming, HeadLine, HeadParser};
use crate::index::MessageIndex;
use crate::line::{Field, next_line};
use crate::sniff::check_prefix;
use crate::{FeedProgress, MessageLimits, RejectReason, RequestKind, ValidatorEvent, ValidatorStep};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Requests,
    Responses,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Head,
    Length(u64),
    ChunkSize,
    ChunkData(u64),
    ChunkEnd,
    Trailers,
    UntilClose,
    Ended,
    Held,
    Raw,
    Closed,
    Rejected { reason: RejectReason, in_body: bool },
}

/// Normalized text that the reader must receive in place of the last released bytes.
#[derive(Debug, Clone)]
pub(crate) struct Replacement {
    /// Number of trailing bytes to replace.
    pub(crate) length: usize,
    pub(crate) text: Vec<u8>,
}

/// Tracks and validates message framing in one direction of a connection. See [`super`] for the state diagram.
#[derive(Debug, Clone)]
pub struct Validator {
    side: Side,
    limits: MessageLimits,
    state: State,
    head: HeadParser,
    /// Parse position in the unreleased input. Lines before `line_start` are parsed, and the bytes from there to
    /// `scanned` contain no line ending.
    line_start: usize,
    scanned: usize,
    trailer_lines: usize,
    request_kind: Option<RequestKind>,
    interim_bytes: usize,
    /// The replacement produced by the last step, if any.
    replacement: Option<Replacement>,
    has_ambiguous_body: bool,
    index: Option<Box<MessageIndex>>,
}

impl Validator {
    /// Creates a validator for data from a client.
    pub fn requests(limits: MessageLimits) -> Self {
        Self::new(Side::Requests, limits)
    }

    /// Creates a validator for data from a server. Each response must first be announced with [`Validator::expect`] or
    /// [`Validator::expect_response_to`].
    pub fn responses(limits: MessageLimits) -> Self {
        Self::new(Side::Responses, limits)
    }

    fn new(side: Side, limits: MessageLimits) -> Self {
        let head =
            if side == Side::Requests { HeadParser::request() } else { HeadParser::response(RequestKind::Plain) };
        Self {
            side,
            limits,
            state: State::Head,
            head,
            line_start: 0,
            scanned: 0,
            trailer_lines: 0,
            request_kind: None,
            interim_bytes: 0,
            replacement: None,
            has_ambiguous_body: false,
            index: None,
        }
    }

    /// Starts an empty index, if the validator is at the start of a message that is not a response to anything yet.
    pub(crate) fn start_index(&mut self) {
        if self.state != State::Head || self.request_kind.is_some() {
            return;
        }

        // A partial head is parsed again, or its first fields would be missing from the index.
        self.end_message();
        self.line_start = 0;
        self.scanned = 0;
        self.index = Some(Box::default());
    }

    pub(crate) fn stop_index(&mut self) {
        self.index = None;
    }

    #[inline]
    pub(crate) fn index_mut(&mut self) -> Option<&mut MessageIndex> {
        self.index.as_deref_mut()
    }

    /// Sets the kind of request that the next response belongs to.
    pub fn expect(&mut self, request_kind: RequestKind) {
        self.request_kind = Some(request_kind);
        self.interim_bytes = 0;
        self.head = HeadParser::response(request_kind);
    }

    /// Like [`Validator::expect`], for a request without an upgrade.
    pub fn expect_response_to(&mut self, method: &http::Method) {
        self.expect(RequestKind::from_method(method));
    }

    /// Returns whether an announced response is still incomplete.
    #[inline]
    pub(crate) fn expects_response(&self) -> bool {
        self.request_kind.is_some()
    }

    /// Scans as much of `input` as possible. `input` starts at the first unreleased byte.
    pub fn feed(&mut self, input: &[u8]) -> FeedProgress {
        let mut progress = FeedProgress { release: 0, heads: 0, messages: 0, rejection: None };
        loop {
            match self.step(&input[progress.release..]) {
                Ok(step) => {
                    progress.release += step.release;
                    match step.event {
                        ValidatorEvent::Request(_) | ValidatorEvent::Response { .. } => progress.heads += 1,
                        ValidatorEvent::End => progress.messages += 1,
                        // Bytes were released ahead of a rejection, which the next step reports.
                        ValidatorEvent::NeedMore if step.release > 0 && progress.release < input.len() => {}
                        ValidatorEvent::NeedMore | ValidatorEvent::Raw => return progress,
                    }
                }
                Err(reason) => {
                    progress.rejection = Some(reason);
                    return progress;
                }
            }
        }
    }

    /// Scans up to the next event. `input` starts at the first unreleased byte.
    ///
    /// # Errors
    /// Returns the rule that the first unreleased bytes violate. All later calls return the same error.
    pub fn step(&mut self, input: &[u8]) -> Result<ValidatorStep, RejectReason> {
        self.replacement = None;
        let step = self.advance(input);
        if let Err(reason) = step {
            self.reject(reason);
        }
        step
    }

    fn advance(&mut self, input: &[u8]) -> Result<ValidatorStep, RejectReason> {
        let mut offset = 0;
        loop {
            let rest = &input[offset..];
            match self.state {
                State::Head if rest.is_empty() => return Ok(need_more(offset)),
                State::Head => {
                    return self.scan_head(rest).map(|step| ValidatorStep { release: offset + step.release, ..step });
                }
                State::Length(remaining) | State::ChunkData(remaining) => {
                    offset += self.skip_body(remaining, rest.len());
                    if matches!(self.state, State::Length(_) | State::ChunkData(_)) {
                        return Ok(need_more(offset));
                    }
                }
                State::ChunkSize => match self.scan_chunk_size(rest) {
                    Ok(0) => return Ok(need_more(offset)),
                    Ok(consumed) if self.has_replacement() => return Ok(need_more(offset + consumed)),
                    Ok(consumed) => offset += consumed,
                    Err(reason) => return self.reject_after(offset, reason),
                },
                State::ChunkEnd => match parse_chunk_end(rest) {
                    Ok(0) => return Ok(need_more(offset)),
                    Ok(consumed) => {
                        offset += consumed;
                        self.state = State::ChunkSize;
                    }
                    Err(reason) => return self.reject_after(offset, reason),
                },
                State::Trailers => match self.scan_trailers(rest) {
                    Ok(0) => return Ok(need_more(offset)),
                    Ok(consumed) => offset += consumed,
                    Err(reason) => return self.reject_after(offset, reason),
                },
                State::Ended => return Ok(ValidatorStep { release: offset, event: self.end_message() }),
                State::UntilClose => return Ok(need_more(input.len())),
                State::Raw => return Ok(ValidatorStep { release: input.len(), event: ValidatorEvent::Raw }),
                State::Held | State::Closed => return Ok(need_more(offset)),
                State::Rejected { reason, .. } => return Err(reason),
            }
        }
    }

    /// Returns the offset in `input` at which a chunked message's trailers start, if `input` reaches that far. Does not
    /// advance the validator.
    pub(crate) fn trailers_offset(&self, input: &[u8]) -> Option<usize> {
        let mut lookahead = self.clone();
        let mut offset = 0;
        while lookahead.state != State::Trailers {
            let rest = &input[offset..];
            let consumed = match lookahead.state {
                State::Head if !rest.is_empty() => lookahead.scan_head(rest).ok()?.release,
                State::ChunkSize => lookahead.scan_chunk_size(rest).ok()?,
                State::ChunkData(remaining) => lookahead.skip_body(remaining, rest.len()),
                State::ChunkEnd => {
                    lookahead.state = State::ChunkSize;
                    parse_chunk_end(rest).ok()?
                }
                _ => return None,
            };

            if consumed == 0 {
                return None;
            }

            offset += consumed;
        }

        Some(offset)
    }

    /// Returns whether the next unreleased byte starts a new message.
    #[inline]
    pub(crate) fn between_messages(&self) -> bool {
        matches!(self.state, State::Head | State::Held | State::Closed)
    }

    #[inline]
    pub(crate) fn is_in_body(&self) -> bool {
        use State::{ChunkData, ChunkEnd, ChunkSize, Length, Trailers};
        matches!(self.state, Length(_) | ChunkSize | ChunkData(_) | ChunkEnd | Trailers)
    }

    /// Returns whether a head has been partially received, which is when the head timeout runs.
    #[inline]
    pub(crate) fn has_partial_head(&self, buffered: usize) -> bool {
        self.state == State::Head && buffered > 0 && (self.head.has_start_line() || buffered > self.line_start)
    }

    /// Returns whether input is paused until the response to a CONNECT or upgrade request.
    #[inline]
    pub fn is_held(&self) -> bool {
        self.state == State::Held
    }

    /// Returns whether the connection has switched protocols and is no longer scanned.
    #[inline]
    pub(crate) fn is_raw(&self) -> bool {
        self.state == State::Raw
    }

    /// Returns whether the validator was closed without an error and will release nothing more.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.state == State::Closed
    }

    /// Returns whether the current response is delimited by closing the connection.
    #[inline]
    pub fn is_close_delimited(&self) -> bool {
        self.state == State::UntilClose
    }

    /// Returns whether the last step replaced the end of the bytes it released.
    pub(crate) fn has_replacement(&self) -> bool {
        self.replacement.is_some()
    }

    pub(crate) fn take_replacement(&mut self) -> Option<Replacement> {
        self.replacement.take()
    }

    /// Returns whether the peer may disagree about some message's body, and so parse or send it as the next message.
    pub(crate) fn has_ambiguous_body(&self) -> bool {
        self.has_ambiguous_body
    }

    /// Returns why the input was rejected, if it was.
    #[inline]
    pub fn rejection(&self) -> Option<RejectReason> {
        if let State::Rejected { reason, .. } = self.state { Some(reason) } else { None }
    }

    /// Returns whether the rejection occurred in a body, after its head had been released.
    pub(crate) fn rejected_in_body(&self) -> bool {
        matches!(self.state, State::Rejected { in_body: true, .. })
    }

    /// Puts the validator into the rejected state, for example on a timeout. The first reason is retained.
    pub(crate) fn reject(&mut self, reason: RejectReason) {
        if self.rejection().is_none() {
            self.state = State::Rejected { reason, in_body: !self.between_messages() };
        }
    }

    /// Stops scanning, after a successful CONNECT or upgrade.
    pub fn switch_to_raw(&mut self) {
        if self.rejection().is_none() {
            self.state = State::Raw;
        }
    }

    /// Resumes HTTP after a declined upgrade, either immediately or after the request body.
    pub fn resume(&mut self) {
        if self.state == State::Held {
            self.state = State::Head;
        } else if self.side == Side::Requests && self.request_kind == Some(RequestKind::Upgrade) {
            self.request_kind = Some(RequestKind::Plain);
        }
    }

    /// Closes the validator after a failed CONNECT. Any following bytes may be meant for the tunnel and must not be
    /// parsed as a request.
    pub fn close(&mut self) {
        if self.rejection().is_none() {
            self.state = State::Closed;
        }
    }

    fn scan_head(&mut self, input: &[u8]) -> Result<ValidatorStep, RejectReason> {
        if self.side == Side::Responses && self.request_kind.is_none() {
            return Err(RejectReason::UnsolicitedResponse);
        }

        loop {
            if self.side == Side::Requests && !self.head.has_start_line() {
                check_prefix(&input[self.line_start..])?;
            }

            let Some(line) = next_line(input, self.line_start, &mut self.scanned, self.limits.head_bytes)? else {
                break;
            };

            let offset = std::mem::replace(&mut self.line_start, line.end);
            match (self.head.parse_line(line.text, &self.limits)?, &mut self.index) {
                (HeadLine::End, _) => return self.finish_head(&input[..line.end]),
                (HeadLine::Start, Some(index)) => index.set_start_line(offset..offset + line.text.len()),
                (HeadLine::Field(field), Some(index)) => index.push_field(offset, &field),
                (HeadLine::Blank, _) | (_, None) => {}
            }
        }

        if input.len() > self.limits.head_bytes { Err(RejectReason::HeadTooLarge) } else { Ok(need_more(0)) }
    }

    fn finish_head(&mut self, head: &[u8]) -> Result<ValidatorStep, RejectReason> {
        let release = head.len();
        let framing = self.head.framing()?;
        self.replacement = self.head.rewritten(head).map(|text| Replacement { length: release, text });
        self.has_ambiguous_body |= framing.has_ambiguous_body;
        self.line_start = 0;
        self.scanned = 0;

        if framing.interim {
            self.interim_bytes += release;
            if self.interim_bytes > self.limits.head_bytes {
                return Err(RejectReason::TooManyInterim);
            }
        }

        if let Some(index) = &mut self.index {
            index.finish_head(release, framing, self.head.summary());
        }

        if framing.interim {
            self.head = HeadParser::response(framing.request_kind);
            return Ok(ValidatorStep { release, event: ValidatorEvent::Response { interim: true } });
        }

        self.state = match framing.body {
            BodyFraming::None => State::Ended,
            BodyFraming::Length(length) => State::Length(length),
            BodyFraming::Chunked => State::ChunkSize,
            BodyFraming::UntilClose => State::UntilClose,
            BodyFraming::Raw => State::Raw,
        };

        if self.side == Side::Responses {
            return Ok(ValidatorStep { release, event: ValidatorEvent::Response { interim: false } });
        }

        self.request_kind = Some(framing.request_kind);
        Ok(ValidatorStep { release, event: ValidatorEvent::Request(framing.request_kind) })
    }

    fn end_message(&mut self) -> ValidatorEvent {
        let request_kind = self.request_kind.take();
        self.state = match (self.side, request_kind) {
            (Side::Requests, Some(RequestKind::Connect | RequestKind::Upgrade)) => State::Held,
            _ => State::Head,
        };

        self.head =
            if self.side == Side::Requests { HeadParser::request() } else { HeadParser::response(RequestKind::Plain) };
        ValidatorEvent::End
    }

    fn skip_body(&mut self, remaining: u64, available: usize) -> usize {
        let consumed = usize::try_from(remaining).unwrap_or(usize::MAX).min(available);
        let remaining = remaining - consumed as u64;
        self.state = match self.state {
            State::Length(_) if remaining == 0 => State::Ended,
            State::Length(_) => State::Length(remaining),
            _ if remaining == 0 => State::ChunkEnd,
            _ => State::ChunkData(remaining),
        };

        consumed
    }

    /// Rejects input within a body, first releasing the `offset` valid bytes before it. The next call then returns the
    /// error.
    ///
    /// This makes the output independent of how the input was split into reads.
    fn reject_after(&mut self, offset: usize, reason: RejectReason) -> Result<ValidatorStep, RejectReason> {
        self.reject(reason);
        if offset > 0 { Ok(need_more(offset)) } else { Err(reason) }
    }

    fn scan_chunk_size(&mut self, input: &[u8]) -> Result<usize, RejectReason> {
        let Some(ChunkSizeLine { size, length, is_plain }) = parse_chunk_size(input, self.side == Side::Responses)?
        else {
            return Ok(0);
        };

        if !is_plain {
            self.replacement = Some(Replacement { length, text: format!("{size:x}\r\n").into_bytes() });
        }

        if let Some(index) = &mut self.index {
            let length = self.replacement.as_ref().map_or(length, |replacement| replacement.text.len());
            index.chunks.push_back(ChunkSizeLine { size, length, is_plain: true });
        }

        self.line_start = 0;
        self.scanned = 0;
        self.trailer_lines = 0;
        self.state = if size == 0 { State::Trailers } else { State::ChunkData(size) };
        Ok(length)
    }

    fn scan_trailers(&mut self, input: &[u8]) -> Result<usize, RejectReason> {
        let too_large = |reason| if reason == RejectReason::HeadTooLarge { RejectReason::BadTrailer } else { reason };
        while let Some(line) =
            next_line(input, self.line_start, &mut self.scanned, self.limits.head_bytes).map_err(too_large)?
        {
            let offset = std::mem::replace(&mut self.line_start, line.end);
            if line.text.is_empty() {
                if let Some(index) = &mut self.index {
                    index.finish_trailers(line.end);
                }

                self.line_start = 0;
                self.scanned = 0;
                self.state = State::Ended;
                return Ok(line.end);
            }

            let is_request = self.side == Side::Requests;
            let field = Field::parse(line.text, is_request)?;
            self.trailer_lines += 1;

            if self.trailer_lines > self.limits.max_fields(is_request) || !field.is_allowed_trailer() {
                return Err(RejectReason::BadTrailer);
            }

            if let Some(index) = &mut self.index {
                index.push_field(offset, &field);
            }
        }

        if input.len() > self.limits.head_bytes { Err(RejectReason::BadTrailer) } else { Ok(0) }
    }
}

fn need_more(release: usize) -> ValidatorStep {
    ValidatorStep { release, event: ValidatorEvent::NeedMore }
}
