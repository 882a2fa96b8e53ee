//! Both directions of one connection: answers are framed by the requests they answer.

use std::collections::VecDeque;

use super::follow::Replacement;
use super::{RequestKind, GateEvent, Gate, MessageLimits, RejectReason};

/// How far the requests of a connection can be read right now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadState {
    /// More input is welcome.
    Open,
    /// Waits for an answer: too many requests are unanswered, or the last one may end HTTP.
    Waiting,
    /// No request will come any more. Answers to earlier ones may still be due.
    Closed,
}

/// The two gates of a connection, joined.
#[derive(Debug)]
pub struct ExchangeTracker {
    requests: Gate,
    responses: Gate,
    /// Requests whose answers have not begun.
    pending: VecDeque<RequestKind>,
    current_response: Option<RequestKind>,
    limits: MessageLimits,
    saw_close_delimited: bool,
    /// An answer ended before its request: what is left of the request would be read as the next one.
    saw_early_response: bool,
    replacement: Option<Replacement>,
}

impl ExchangeTracker {
    /// A connection on which nothing was said.
    #[must_use]
    pub fn new(limits: MessageLimits) -> Self {
        Self::with_limits(limits, limits)
    }

    /// The same with separate limits for requests and answers. Those for requests say how long a pipeline may be.
    #[must_use]
    pub fn with_limits(limits: MessageLimits, response_limits: MessageLimits) -> Self {
        Self {
            requests: Gate::requests(limits),
            responses: Gate::responses(response_limits),
            pending: VecDeque::new(),
            current_response: None,
            limits,
            saw_close_delimited: false,
            saw_early_response: false,
            replacement: None,
        }
    }

    /// Reads request bytes; `input` starts with the first byte not released. Returns the bytes that may go on.
    ///
    /// # Errors
    /// When the first byte belongs to something refused. What stands before it is released by an earlier call.
    pub fn scan_requests(&mut self, input: &[u8]) -> Result<usize, RejectReason> {
        let mut release = 0;
        loop {
            if self.requests.between_messages() && self.outstanding() >= self.limits.pipelined {
                return Ok(release);
            }
            let step = match self.requests.step(&input[release..]) {
                Ok(step) => step,
                Err(reason) => return release_or_reject(release, reason),
            };
            release += step.release;
            match step.event {
                GateEvent::Request(kind) => {
                    self.pending.push_back(kind);
                    self.replacement = self.requests.take_replacement();
                    if self.replacement.is_some() {
                        // A request without a body ends with its head.
                        _ = self.requests.step(&[]);
                        return Ok(release);
                    }
                }
                GateEvent::NeedMore if step.release > 0 && release < input.len() => {}
                GateEvent::NeedMore | GateEvent::Raw => return Ok(release),
                GateEvent::Response { .. } | GateEvent::End => {}
            }
        }
    }

    /// Reads answer bytes, as [`Exchange::requests`] does for the other direction.
    ///
    /// # Errors
    /// As for requests, and when no request waits for an answer.
    pub fn scan_responses(&mut self, input: &[u8]) -> Result<usize, RejectReason> {
        let mut release = 0;
        loop {
            if !self.responses.expects_response() && release < input.len() {
                self.current_response = self.pending.pop_front();
                if let Some(kind) = self.current_response {
                    self.responses.expect(kind);
                }
            }
            let step = match self.responses.step(&input[release..]) {
                Ok(step) => step,
                Err(reason) => return release_or_reject(release, reason),
            };
            release += step.release;
            match step.event {
                GateEvent::End => self.on_response_end(),
                // Only the head: the parser behind stops there, and what follows belongs to the tunnel.
                GateEvent::Response { .. } if self.responses.is_raw() => {
                    self.current_response = None;
                    self.requests.switch_to_raw();
                    return Ok(release);
                }
                GateEvent::NeedMore if self.responses.has_replacement() => {
                    self.replacement = self.responses.take_replacement();
                    return Ok(release);
                }
                GateEvent::NeedMore if step.release > 0 && release < input.len() => {}
                GateEvent::NeedMore => {
                    self.saw_close_delimited |= self.responses.is_close_delimited();
                    return Ok(release);
                }
                GateEvent::Raw => return Ok(release),
                GateEvent::Request(_) | GateEvent::Response { .. } => {}
            }
        }
    }

    /// Where the trailers of the current answer begin in `next`, which is written behind `unseen`.
    #[must_use]
    pub fn trailers_offset(&self, unscanned: &[u8], next: &[u8]) -> Option<usize> {
        let mut responses = self.responses.clone();
        if !responses.expects_response() {
            responses.expect(*self.pending.front()?);
        }
        Some(responses.trailers_offset(&[unscanned, next].concat())?.saturating_sub(unscanned.len()))
    }

    fn on_response_end(&mut self) {
        self.saw_early_response |= self.pending.is_empty() && !self.requests.between_messages();
        match self.current_response.take() {
            Some(RequestKind::Upgrade) => self.requests.resume(),
            Some(RequestKind::Connect) => self.requests.close(),
            _ => {}
        }
    }

    /// Requests that are not fully answered.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.pending.len() + usize::from(self.current_response.is_some())
    }

    /// Whether the rest of the only request that is not fully answered is still to come.
    #[must_use]
    pub fn awaits_request_body(&self) -> bool {
        self.outstanding() == 1 && self.requests.is_in_body()
    }

    /// How far requests can be read right now.
    #[must_use]
    pub fn read_state(&self) -> ReadState {
        if self.requests.is_closed() || self.requests.rejection().is_some() {
            ReadState::Closed
        } else if self.requests.is_held()
            || self.requests.between_messages() && self.outstanding() >= self.limits.pipelined
        {
            ReadState::Waiting
        } else {
            ReadState::Open
        }
    }

    /// Whether HTTP is over and both directions go unscanned.
    #[must_use]
    pub fn is_raw(&self) -> bool {
        self.requests.is_raw() || self.responses.is_raw()
    }

    /// Whether the connection can carry another request: every answer was complete, none ended with the connection, and no
    /// request had a body that its server may have overlooked.
    #[must_use]
    pub fn is_reusable(&self) -> bool {
        !self.is_raw()
            && !self.saw_close_delimited
            && !self.saw_early_response
            && !self.requests.has_ambiguous_body()
            && !self.responses.has_ambiguous_body()
            && self.requests.rejection().is_none()
            && self.responses.rejection().is_none()
            && !self.requests.is_closed()
    }

    /// Whether there is something to take with [`Exchange::take_respelled`].
    pub(super) fn has_replacement(&self) -> bool {
        self.replacement.is_some()
    }

    /// The text that replaces the end of what was just released, if the reader must not get that as it came.
    pub(super) fn take_replacement(&mut self) -> Option<Replacement> {
        self.replacement.take()
    }

    /// The gate of the requests.
    #[must_use]
    pub fn request_gate(&self) -> &Gate {
        &self.requests
    }

    /// The gate of the answers.
    #[must_use]
    pub fn response_gate(&self) -> &Gate {
        &self.responses
    }

    /// Refuses the requests from outside, for a time that ran out.
    pub fn reject_requests(&mut self, reason: RejectReason) {
        self.requests.reject(reason);
    }

    /// Refuses the answers from outside, for a time that ran out.
    pub fn reject_responses(&mut self, reason: RejectReason) {
        self.responses.reject(reason);
    }
}

fn release_or_reject(release: usize, reason: RejectReason) -> Result<usize, RejectReason> {
    if release > 0 { Ok(release) } else { Err(reason) }
}
