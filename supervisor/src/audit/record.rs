//! Typestates of a call's audit record. A call can be denied only until any of it has reached the upstream.
//!
//! ```text
//! Record --deny--> "deny"
//!    |  \--granted, but aborted or failed before sending--> "error"
//!    \--into_sent--> SentRecord --> "allow", or "error" after a later failure
//! ```

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use nova_audit::{Direction, Phase, Reason, RecordKind, TOKEN_RULE, Verdict};
use nova_engine::decision::Decision;
use nova_engine::engine::Policy;
use nova_engine::input::Input;

use super::entry::Entry;
use super::sink::AuditSink;
use crate::endpoint::EndpointSpec;

/// An open audit record. It starts as a denial with [`Reason::Aborted`], which is correct for a call that is cancelled
/// early.
pub struct Record {
    entry: Entry,
    /// The verdict and reason of a granted call, applied once something has been sent.
    granted: Option<(Verdict, Reason)>,
}

/// The record of a call that has at least partly reached the upstream. It can still fail, but can no longer be denied.
pub struct SentRecord(Entry);

/// The record of a call after an attempt to send it.
pub enum AttemptRecord {
    /// Nothing has reached the upstream.
    Unsent(Record),
    /// Part of the call has, or may have, reached the upstream.
    Sent(SentRecord),
}

impl Record {
    /// Opens a record for one of an endpoint's connections or requests.
    pub fn open(sink: &Arc<AuditSink>, kind: RecordKind, direction: Direction, endpoint: &Arc<EndpointSpec>) -> Self {
        Self { entry: Entry::open(sink, kind, direction, endpoint), granted: None }
    }

    /// Records an engine decision, along with its input and policy.
    pub(crate) fn set_decision(&mut self, policy: &Policy, input: &Arc<Input>, decision: &Decision) {
        let event = &mut *self.entry.event;
        event.revision = policy.revision().into();
        event.engine = policy.engine_name();
        event.phase = Some(input.phase());
        event.input = Some(Arc::clone(input));
        event.rule = (*decision.rule_id).into();
        (*decision.credential).clone_into(&mut event.credential);
        event.policy_reason = Some(decision.reason);
        event.site_message.clone_from(&decision.site_message);
    }

    /// Records that this is the supervisor's own request for a token of `credential`. It has no decision to replay.
    pub(crate) fn set_token_request(&mut self, credential: &str) {
        self.entry.event.rule = TOKEN_RULE.into();
        self.set_credential(credential);
        self.verdict(Verdict::Allow, Reason::Rule);
    }

    /// Denies the call without a policy decision, and clears any earlier decision from this record.
    pub(crate) fn deny_without_decision(&mut self, reason: Reason) {
        let event = &mut *self.entry.event;
        (event.revision, event.input, event.policy_reason) = Default::default();
        event.engine = "";
        event.phase = None;
        event.site_message = None;
        (event.rule, event.credential) = Default::default();
        self.deny(reason);
    }

    /// Records the engine's verdict.
    ///
    /// A granted call counts as an error until something has been sent. In the connect phase, which sends nothing, the
    /// verdict applies immediately.
    pub fn verdict(&mut self, verdict: Verdict, reason: Reason) {
        let is_connect = reason == Reason::Connect || self.entry.event.phase == Some(Phase::Connect);
        let is_granted = verdict != Verdict::Deny && !is_connect;
        self.granted = is_granted.then_some((verdict, reason));
        let (verdict, reason) = if is_granted { (Verdict::Error, Reason::Aborted) } else { (verdict, reason) };
        let event = &mut *self.entry.event;
        event.verdict = verdict;
        event.reason = reason;
    }

    pub fn deny(&mut self, reason: Reason) {
        self.granted = None;
        self.entry.event.verdict = Verdict::Deny;
        self.entry.event.reason = reason;
    }

    /// Records that the client closed its connection, as `close` describes, before it sent a byte.
    pub(crate) fn mark_unused(&mut self, close: Reason) {
        self.deny_without_decision(close);
        self.entry.event.verdict = Verdict::Unused;
    }

    /// Writes an `open` record once the upstream is connected, before anything is sent. This record then becomes the
    /// `close` record.
    pub(crate) fn write_open(&mut self) {
        self.allow();
        self.entry.write_open();
    }

    /// Writes an `open` record for a request that is still in progress.
    pub(crate) fn write_in_progress(&mut self) {
        let (verdict, reason) = self.granted.unwrap_or((self.entry.event.verdict, self.entry.event.reason));
        self.entry.write_in_progress(verdict, reason);
    }

    /// Marks the call as having reached the upstream.
    pub(crate) fn mark_sent(&mut self) {
        self.allow();
        self.entry.may_report_refusal = false;
    }

    /// Like [`Self::mark_sent`], and rules out a later denial.
    pub(crate) fn into_sent(mut self) -> SentRecord {
        self.mark_sent();
        SentRecord(self.entry)
    }

    /// Advances the record after a send attempt. `maybe_sent` is whether anything may have reached the upstream.
    pub(crate) fn after_attempt(self, maybe_sent: bool) -> AttemptRecord {
        if maybe_sent { AttemptRecord::Sent(self.into_sent()) } else { AttemptRecord::Unsent(self) }
    }

    /// Records why a call was aborted, before its record is dropped. [`Reason::Malformed`] is attributed to the client.
    pub fn abort(&mut self, maybe_sent: bool, close: Reason) {
        match (maybe_sent, close) {
            (true, Reason::Malformed) => self.fail(close),
            (false, Reason::Malformed) => self.deny(close),
            (true, _) => self.allow(),
            (false, _) => {}
        }
        self.set_close_reason(close);
    }

    fn allow(&mut self) {
        if let Some((verdict, reason)) = self.granted.take() {
            self.entry.event.verdict = verdict;
            self.entry.event.reason = reason;
        }
    }
}

impl SentRecord {
    /// Writes an `open` record now. This record then becomes the `close` record.
    pub(crate) fn write_open(&mut self) {
        self.0.write_open();
    }
}

impl AttemptRecord {
    /// Ends the call because of a client error: as a denial if nothing was sent, and as an error otherwise.
    pub(crate) fn reject(&mut self, reason: Reason) {
        match self {
            Self::Unsent(record) => record.deny(reason),
            Self::Sent(record) => record.fail(reason),
        }
    }
}

impl Deref for Record {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        &self.entry
    }
}

impl DerefMut for Record {
    fn deref_mut(&mut self) -> &mut Entry {
        &mut self.entry
    }
}

impl Deref for SentRecord {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        &self.0
    }
}

impl DerefMut for SentRecord {
    fn deref_mut(&mut self) -> &mut Entry {
        &mut self.0
    }
}

impl Deref for AttemptRecord {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        match self {
            Self::Unsent(record) => record,
            Self::Sent(record) => record,
        }
    }
}

impl DerefMut for AttemptRecord {
    fn deref_mut(&mut self) -> &mut Entry {
        match self {
            Self::Unsent(record) => record,
            Self::Sent(record) => record,
        }
    }
}
