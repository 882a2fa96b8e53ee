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
use super::line::{Kind, Verdict};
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
pub struct Sent(Entry);

/// The record of a call after an attempt to send it.
pub enum Tried {
    /// Nothing of the call has reached the other side.
    Unsent(Record),
    /// Something of the call has reached the other side, or may have.
    Sent(Sent),
}

impl Record {
    /// Opens a record about a connection or request of an endpoint.
    #[must_use]
    pub fn open(sink: &Arc<AuditSink>, kind: Kind, direction: Direction, endpoint: &Arc<EndpointSpec>) -> Self {
        Self { entry: Entry::open(sink, kind, direction, endpoint), granted: None }
    }

    /// Notes a decision of the engine, with its input and its bundle.
    pub fn decided(&mut self, policy: &Arc<Policy>, input: &Arc<Input>, decision: &Decision) {
        let has_events = self.sink.has_events();
        let line = &mut *self.entry.line;
        line.policy = Some(Arc::clone(policy));
        line.engine = policy.engine_name();
        line.phase = Some(input.phase());
        line.input = Some(Arc::clone(input));
        if has_events {
            line.decision = Some((SystemTime::now(), decision.clone()));
        }
    }

    /// Denies the call without a decision, and removes an earlier decision from this record.
    pub fn undecided(&mut self, reason: Reason) {
        let line = &mut *self.entry.line;
        (line.policy, line.input, line.decision) = (None, None, None);
        (line.engine, line.phase) = ("", None);
        (line.rule, line.credential) = Default::default();
        self.deny(reason);
    }

    /// Notes the engine's verdict. A granted call is an error until something of it was sent. Only in the connect
    /// phase, where nothing is sent, the verdict stands at once.
    pub fn verdict(&mut self, verdict: Verdict, reason: Reason, rule: &Arc<str>, credential: &Arc<str>) {
        let is_granted = verdict != Verdict::Deny && reason != Reason::Connect;
        self.granted = is_granted.then_some((verdict, reason));
        let (verdict, reason) = if is_granted { (Verdict::Error, Reason::Aborted) } else { (verdict, reason) };
        let line = &mut *self.entry.line;
        (line.verdict, line.reason) = (verdict, reason);
        line.rule = Arc::clone(rule);
        line.credential = Arc::clone(credential);
    }

    /// Refused.
    pub fn deny(&mut self, reason: Reason) {
        self.granted = None;
        self.entry.line.verdict = Verdict::Deny;
        self.entry.line.reason = reason;
    }

    /// Writes an `open` line now: there is a connection to the other side, but nothing was sent yet. The record goes on
    /// as the `close` line.
    pub fn write_open(&mut self) {
        self.allow();
        self.entry.write_open();
    }

    /// Something of the call reaches the other side.
    #[must_use]
    pub fn sent(mut self) -> Sent {
        self.allow();
        Sent(self.entry)
    }

    /// The record after an attempt to send: `has_left` says whether something may have reached the other side.
    #[must_use]
    pub fn tried(self, has_left: bool) -> Tried {
        if has_left { Tried::Sent(self.sent()) } else { Tried::Unsent(self) }
    }

    /// Notes why a call was cut, before its record is dropped. [`Reason::Malformed`] is a fault of the caller.
    pub fn cut(&mut self, has_left: bool, close: Reason) {
        match (has_left, close) {
            (true, Reason::Malformed) => self.fail(close),
            (false, Reason::Malformed) => self.deny(close),
            (true, _) => self.allow(),
            (false, _) => {}
        }
        self.close(close);
    }

    fn allow(&mut self) {
        if let Some((verdict, reason)) = self.granted.take() {
            self.entry.line.verdict = verdict;
            self.entry.line.reason = reason;
        }
    }
}

impl Sent {
    /// Writes an `open` line now; the record goes on as the `close` line.
    pub fn write_open(&mut self) {
        self.0.write_open();
    }
}

impl Tried {
    /// Ends the call for a fault of its caller: a denial if nothing was sent, an error if something was.
    pub fn refuse(&mut self, reason: Reason) {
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

impl Deref for Sent {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        &self.0
    }
}

impl DerefMut for Sent {
    fn deref_mut(&mut self) -> &mut Entry {
        &mut self.0
    }
}

impl Deref for Tried {
    type Target = Entry;

    fn deref(&self) -> &Entry {
        match self {
            Self::Unsent(record) => record,
            Self::Sent(record) => record,
        }
    }
}

impl DerefMut for Tried {
    fn deref_mut(&mut self) -> &mut Entry {
        match self {
            Self::Unsent(record) => record,
            Self::Sent(record) => record,
        }
    }
}
