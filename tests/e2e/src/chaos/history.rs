//! What was done to the node, and when.

use std::fmt::Write;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Context;

use crate::programs::now_ms;

/// What stands before a problem in a report, and after it.
const BEFORE_MS: u64 = 8_000;
const AFTER_MS: u64 = 2_000;

/// From when to when something went on, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) from: u64,
    pub(super) to: u64,
}

impl Span {
    /// Until now.
    pub(super) fn since(from: u64) -> Self {
        Self { from, to: now_ms() }
    }

    /// With so much more at its end.
    pub(super) fn and(self, more_ms: u64) -> Self {
        Self { to: self.to + more_ms, ..self }
    }

    fn touches(self, other: Self) -> bool {
        self.from <= other.to && other.from <= self.to
    }
}

/// Something that others must know of to judge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum What {
    /// The supervisor of this slot was killed.
    Kill(usize),
    /// A pod started anew.
    Restart(&'static str),
    /// Anything else.
    Other,
}

struct Event {
    what: What,
    text: String,
    span: Span,
}

/// All of it.
pub(super) struct History {
    began: u64,
    events: Mutex<Vec<Event>>,
}

impl History {
    pub(super) fn begin() -> Self {
        Self { began: now_ms(), events: Mutex::default() }
    }

    /// Does something and notes it.
    pub(super) fn note<T>(
        &self,
        what: What,
        text: String,
        act: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let from = now_ms();
        let done = act().with_context(|| text.clone());
        self.events().push(Event { what, text, span: Span::since(from) });
        done
    }

    /// Whether a supervisor was killed in that time: the one of `slot`, or any.
    pub(super) fn has_kill(&self, slot: Option<usize>, span: Span) -> bool {
        let is_one = |what| matches!(what, What::Kill(killed) if slot.is_none_or(|slot| slot == killed));
        self.events().iter().any(|event| is_one(event.what) && event.span.touches(span))
    }

    /// Whether a pod started anew in that time.
    pub(super) fn has_restart(&self, pod: &str, span: Span) -> bool {
        let is_one = |what| matches!(what, What::Restart(restarted) if restarted == pod);
        self.events().iter().any(|event| is_one(event.what) && event.span.touches(span))
    }

    /// How often supervisors were killed.
    pub(super) fn kills(&self) -> usize {
        self.events().iter().filter(|event| matches!(event.what, What::Kill(_))).count()
    }

    /// What was done around that time, for people: when, for how long, what.
    pub(super) fn around(&self, span: Span) -> String {
        let wide = Span { from: span.from.saturating_sub(BEFORE_MS), to: span.to + AFTER_MS };
        let mut text = format!("  at {}", self.clock(span));
        for event in self.events().iter().filter(|event| event.span.touches(wide)) {
            // Writing to a text cannot fail.
            let _ = write!(text, "\n    {}: {}", self.clock(event.span), event.text);
        }
        text
    }

    /// All that was done.
    pub(super) fn whole(&self) -> String {
        self.around(Span::since(self.began))
    }

    fn clock(&self, span: Span) -> String {
        let seconds = |at: u64| at.saturating_sub(self.began) as f64 / 1000.0;
        format!("{:.2} to {:.2} s", seconds(span.from), seconds(span.to))
    }

    fn events(&self) -> MutexGuard<'_, Vec<Event>> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
