//! The record of a call, as types. A call can be denied only as long as nothing of it has reached the other side.
//!
//! ```text
//! Record --deny--> "deny"
//!    |  \--granted, then cut or failed before anything was sent--> "error"
//!    \--sent--> Sent --> "allow", or "error" if something went wrong after that
//! ```

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::SystemTime;

use nova_engine::decision::Decision;
use nova_engine::engine::Policy;
use nova_engine::input::{Direction, Input};

use super::entry::Entry;
use super::line::{RecordKind, Verdict};
use super::sink::AuditSink;
use crate::endpoint::EndpointSpec;
use crate::reason::Reason;

/// An open record. Starts as a denial with [`Reason::Aborted`], so that the line of a call that is cut short says so.
pub struct Record {
    entry: Entry,
    /// Verdict and reason of a granted call. They go into the line once something was sent.
    granted: Option<(Verdict, Reason)>,
}

/// The record of a call that has reached the other side, at least in part: it may fail, but cannot be denied any more.
pub struct SentRecord(Entry);

/// The record of a call after an attempt to send it.
pub enum AttemptRecord {
    /// Nothing of the call has reached the other side.
    Unsent(Record),
    /// Something of the call has reached the other side, or may have.
    Sent(SentRecord),
}

impl Record {
    /// Opens a record about a connection or request of an endpoint.
    #[must_use]
    pub fn open(sink: &Arc<AuditSink>, kind: RecordKind, direction: Direction, endpoint: &Arc<EndpointSpec>) -> Self {
        Self { entry: Entry::open(sink, kind, direction, endpoint), granted: None }
    }

    /// Notes a decision of the engine, with its input and its bundle.
    pub fn set_decision(&mut self, policy: &Arc<Policy>, input: &Arc<Input>, decision: &Decision) {
        let has_decision_log = self.sink.has_decision_log();
        let event = &mut *self.entry.event;
        event.policy = Some(Arc::clone(policy));
        event.engine = policy.engine_name();
        event.phase = Some(input.phase());
        event.input = Some(Arc::clone(input));
        if has_decision_log {
            event.decision = Some((SystemTime::now(), decision.clone()));
        }
    }

    /// Denies the call without a decision, and removes an earlier decision from this record.
    pub fn deny_without_decision(&mut self, reason: Reason) {
        let event = &mut *self.entry.event;
        (event.policy, event.input, event.decision) = (None, None, None);
        (event.engine, event.phase) = ("", None);
        (event.rule, event.credential) = Default::default();
        self.deny(reason);
    }

    /// Notes the engine's verdict. A granted call is an error until something of it was sent. Only in the connect
    /// phase, where nothing is sent, the verdict stands at once.
    pub fn verdict(&mut self, verdict: Verdict, reason: Reason, rule: &Arc<str>, credential: &Arc<str>) {
        let is_granted = verdict != Verdict::Deny && reason != Reason::Connect;
        self.granted = is_granted.then_some((verdict, reason));
        let (verdict, reason) = if is_granted { (Verdict::Error, Reason::Aborted) } else { (verdict, reason) };
        let event = &mut *self.entry.event;
        (event.verdict, event.reason) = (verdict, reason);
        event.rule = Arc::clone(rule);
        event.credential = Arc::clone(credential);
    }

    /// Refused.
    pub fn deny(&mut self, reason: Reason) {
        self.granted = None;
        self.entry.event.verdict = Verdict::Deny;
        self.entry.event.reason = reason;
    }

    /// Writes an `open` line now: there is a connection to the other side, but nothing was sent yet. The record goes on
    /// as the `close` line.
    pub fn write_open(&mut self) {
        self.allow();
        self.entry.write_open();
    }

    /// Something of the call reaches the other side.
    #[must_use]
    pub fn into_sent(mut self) -> SentRecord {
        self.allow();
        SentRecord(self.entry)
    }

    /// The record after an attempt to send: `has_left` says whether something may have reached the other side.
    #[must_use]
    pub fn after_attempt(self, maybe_sent: bool) -> AttemptRecord {
        if maybe_sent { AttemptRecord::Sent(self.into_sent()) } else { AttemptRecord::Unsent(self) }
    }

    /// Notes why a call was cut, before its record is dropped. [`Reason::Malformed`] is a fault of the caller.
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
    /// Writes an `open` line now; the record goes on as the `close` line.
    pub fn write_open(&mut self) {
        self.0.write_open();
    }
}

impl AttemptRecord {
    /// Ends the call for a fault of its caller: a denial if nothing was sent, an error if something was.
    pub fn reject(&mut self, reason: Reason) {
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
