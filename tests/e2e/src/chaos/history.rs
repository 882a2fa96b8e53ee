//! What was done to the node, and when.

use std::fmt::Write;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Context;

use crate::programs::now_ms;

/// What stands before a problem in a report, and after it.
const CONTEXT_BEFORE_MS: u64 = 8_000;
const CONTEXT_AFTER_MS: u64 = 2_000;

/// From when to when something went on, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimeSpan {
    pub(super) start_ms: u64,
    pub(super) end_ms: u64,
}

impl TimeSpan {
    /// Until now.
    pub(super) fn since(start_ms: u64) -> Self {
        Self { start_ms, end_ms: now_ms() }
    }

    /// With so much more at its end.
    pub(super) fn extended_by(self, extra_ms: u64) -> Self {
        Self { end_ms: self.end_ms + extra_ms, ..self }
    }

    fn overlaps(self, other: Self) -> bool {
        self.start_ms <= other.end_ms && other.start_ms <= self.end_ms
    }
}

/// Something that others must know of to judge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// The supervisor of this slot was killed.
    Kill(usize),
    /// A pod started anew.
    Restart(&'static str),
    /// Anything else.
    Other,
}

struct Event {
    kind: FaultKind,
    description: String,
    span: TimeSpan,
}

/// All of it.
pub(super) struct FaultHistory {
    started_ms: u64,
    events: Mutex<Vec<Event>>,
}

impl FaultHistory {
    pub(super) fn new() -> Self {
        Self { started_ms: now_ms(), events: Mutex::default() }
    }

    /// Does something and notes it.
    pub(super) fn record<T>(
        &self,
        kind: FaultKind,
        description: String,
        action: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let start_ms = now_ms();
        let result = action().with_context(|| description.clone());
        self.events().push(Event { kind, description, span: TimeSpan::since(start_ms) });
        result
    }

    /// Whether a supervisor was killed in that time: the one of `slot`, or any.
    pub(super) fn has_kill(&self, slot: Option<usize>, span: TimeSpan) -> bool {
        let is_match = |kind| matches!(kind, FaultKind::Kill(killed) if slot.is_none_or(|slot| slot == killed));
        self.events().iter().any(|event| is_match(event.kind) && event.span.overlaps(span))
    }

    /// Whether a pod started anew in that time.
    pub(super) fn has_restart(&self, pod: &str, span: TimeSpan) -> bool {
        let is_match = |kind| matches!(kind, FaultKind::Restart(restarted) if restarted == pod);
        self.events().iter().any(|event| is_match(event.kind) && event.span.overlaps(span))
    }

    /// How often supervisors were killed.
    pub(super) fn kill_count(&self) -> usize {
        self.events().iter().filter(|event| matches!(event.kind, FaultKind::Kill(_))).count()
    }

    /// What was done around that time, for people: when, for how long, what.
    pub(super) fn format_around(&self, span: TimeSpan) -> String {
        let window = TimeSpan { start_ms: span.start_ms.saturating_sub(CONTEXT_BEFORE_MS), end_ms: span.end_ms + CONTEXT_AFTER_MS };
        let mut text = format!("  at {}", self.format_span(span));
        for event in self.events().iter().filter(|event| event.span.overlaps(window)) {
            // Writing to a text cannot fail.
            let _ = write!(text, "\n    {}: {}", self.format_span(event.span), event.description);
        }
        text
    }

    /// All that was done.
    pub(super) fn format_all(&self) -> String {
        self.format_around(TimeSpan::since(self.started_ms))
    }

    fn format_span(&self, span: TimeSpan) -> String {
        let seconds = |time_ms: u64| time_ms.saturating_sub(self.started_ms) as f64 / 1000.0;
        format!("{:.2} to {:.2} s", seconds(span.start_ms), seconds(span.end_ms))
    }

    fn events(&self) -> MutexGuard<'_, Vec<Event>> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
