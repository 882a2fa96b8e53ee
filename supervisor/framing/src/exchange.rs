//! Pairs the two directions of an HTTP/1 connection, since a response's framing depends on its request.

use std::collections::VecDeque;

use crate::tracker::Replacement;
use crate::{MessageLimits, RejectReason, RequestKind, Validator, ValidatorEvent};

/// Whether more requests can currently be read from a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadState {
    Open,
    /// Paused until a response arrives, because the pipeline is full or the last request may switch protocols.
    Waiting,
    /// No further requests will be read. Responses to earlier ones may still be outstanding.
    Closed,
}

/// The request and response validators of one connection.
#[derive(Debug)]
pub struct ExchangeTracker {
    requests: Validator,
    responses: Validator,
    /// Requests whose responses have not started.
    pending: VecDeque<RequestKind>,
    current_response: Option<RequestKind>,
    limits: MessageLimits,
    saw_close_delimited: bool,
    replacement: Option<Replacement>,
}

impl ExchangeTracker {
    /// Creates a tracker with the same limits for requests and responses.
    pub fn new(limits: MessageLimits) -> Self {
        Self::with_limits(limits, limits)
    }

    /// Creates a tracker with separate request and response limits. The pipeline depth comes from the request limits.
    pub(crate) fn with_limits(limits: MessageLimits, response_limits: MessageLimits) -> Self {
        Self {
            requests: Validator::requests(limits),
            responses: Validator::responses(response_limits),
            pending: VecDeque::new(),
            current_response: None,
            limits,
            saw_close_delimited: false,
            replacement: None,
        }
    }

    /// Scans request bytes and returns how many may be forwarded. `input` starts at the first unreleased byte.
    ///
    /// # Errors
    /// Fails if the first byte of `input` belongs to rejected data. Any valid bytes before it are released by an
    /// earlier call.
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
                ValidatorEvent::Request(kind) => {
                    self.pending.push_back(kind);
                    self.replacement = self.requests.take_replacement();
                    if self.replacement.is_some() {
                        // A request without a body ends with its head.
                        _ = self.requests.step(&[]);
                        return Ok(release);
                    }
                }
                ValidatorEvent::NeedMore if step.release > 0 && release < input.len() => {}
                ValidatorEvent::NeedMore | ValidatorEvent::Raw => return Ok(release),
                ValidatorEvent::Response { .. } | ValidatorEvent::End => {}
            }
        }
    }

    /// Scans response bytes, like [`Self::scan_requests`]. Also fails if no request is awaiting a response.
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
                ValidatorEvent::End => self.on_response_end(),
                // Release only the head. The downstream parser stops there, and the rest belongs to the tunnel.
                ValidatorEvent::Response { .. } if self.responses.is_raw() => {
                    self.current_response = None;
                    self.requests.switch_to_raw();
                    return Ok(release);
                }
                ValidatorEvent::NeedMore if self.responses.has_replacement() => {
                    self.replacement = self.responses.take_replacement();
                    return Ok(release);
                }
                ValidatorEvent::NeedMore if step.release > 0 && release < input.len() => {}
                ValidatorEvent::NeedMore => {
                    self.saw_close_delimited |= self.responses.is_close_delimited();
                    return Ok(release);
                }
                ValidatorEvent::Raw => return Ok(release),
                ValidatorEvent::Request(_) | ValidatorEvent::Response { .. } => {}
            }
        }
    }

    /// Returns the offset in `next` at which the current response's trailers start. `unscanned` holds the bytes that
    /// precede `next`.
    pub(crate) fn trailers_offset(&self, unscanned: &[u8], next: &[u8]) -> Option<usize> {
        let mut responses = self.responses.clone();
        if !responses.expects_response() {
            responses.expect(*self.pending.front()?);
        }
        Some(responses.trailers_offset(&[unscanned, next].concat())?.saturating_sub(unscanned.len()))
    }

    fn on_response_end(&mut self) {
        match self.current_response.take() {
            Some(RequestKind::Upgrade) => self.requests.resume(),
            Some(RequestKind::Connect) => self.requests.close(),
            _ => {}
        }
    }

    /// Returns the number of requests without a complete response.
    #[inline]
    pub(crate) fn outstanding(&self) -> usize {
        self.pending.len() + usize::from(self.current_response.is_some())
    }

    /// Returns whether the only outstanding request still has body data to come.
    #[inline]
    pub(crate) fn awaits_request_body(&self) -> bool {
        self.outstanding() == 1 && self.requests.is_in_body()
    }

    /// Returns whether more requests can be read.
    #[inline]
    pub(crate) fn read_state(&self) -> ReadState {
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

    /// Returns whether the connection has switched protocols and is no longer checked.
    #[inline]
    pub(crate) fn is_raw(&self) -> bool {
        self.requests.is_raw() || self.responses.is_raw()
    }

    /// Returns whether the connection can carry another request, once the current one has been sent in full.
    ///
    /// This requires that every response was complete, that none was close-delimited, and that no message had a body
    /// that its recipient may have ignored.
    #[inline]
    pub fn is_reusable(&self) -> bool {
        !self.is_raw()
            && !self.saw_close_delimited
            && !self.requests.has_ambiguous_body()
            && !self.responses.has_ambiguous_body()
            && self.requests.rejection().is_none()
            && self.responses.rejection().is_none()
            && !self.requests.is_closed()
    }

    pub(crate) fn has_replacement(&self) -> bool {
        self.replacement.is_some()
    }

    /// Takes the normalized text that replaces the end of the bytes just released, if any.
    pub(crate) fn take_replacement(&mut self) -> Option<Replacement> {
        self.replacement.take()
    }

    /// Like [`Self::take_replacement`], if the text can be replaced in place.
    pub(crate) fn take_same_length_replacement(&mut self) -> Option<Replacement> {
        self.replacement.take_if(|replacement| replacement.text.len() == replacement.length)
    }

    #[inline]
    pub(crate) fn request_validator(&self) -> &Validator {
        &self.requests
    }

    #[inline]
    pub(crate) fn response_validator(&self) -> &Validator {
        &self.responses
    }

    #[inline]
    pub(crate) fn request_validator_mut(&mut self) -> &mut Validator {
        &mut self.requests
    }

    #[inline]
    pub(crate) fn response_validator_mut(&mut self) -> &mut Validator {
        &mut self.responses
    }

    /// Rejects the request direction from outside the validator, for example on a timeout.
    pub(crate) fn reject_requests(&mut self, reason: RejectReason) {
        self.requests.reject(reason);
    }
}

fn release_or_reject(release: usize, reason: RejectReason) -> Result<usize, RejectReason> {
    if release > 0 { Ok(release) } else { Err(reason) }
}
