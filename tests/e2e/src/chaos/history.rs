//! A timeline of the faults injected into the node.

use std::fmt::Write;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Context;
use nova_programs::now_ms;
use serde::{Deserialize, Serialize};

/// Amount of history shown before and after a violation.
const CONTEXT_BEFORE_MS: u64 = 8_000;
const CONTEXT_AFTER_MS: u64 = 2_000;
const RECENT_MS: u64 = 180_000;

/// A time interval, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimeSpan {
    pub(super) start_ms: u64,
    pub(super) end_ms: u64,
}

impl TimeSpan {
    /// Returns the interval from `start_ms` until now.
    pub(super) fn since(start_ms: u64) -> Self {
        Self { start_ms, end_ms: now_ms() }
    }

    /// Extends the end of the interval by `extra_ms`.
    pub(super) fn extended_by(self, extra_ms: u64) -> Self {
        Self { end_ms: self.end_ms + extra_ms, ..self }
    }

    fn overlaps(self, other: Self) -> bool {
        self.start_ms <= other.end_ms && other.start_ms <= self.end_ms
    }
}

/// The categories of faults. The first two can excuse a missing record or result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// The supervisor in this slot was killed.
    Kill(usize),
    /// The named pod was restarted.
    Restart(&'static str),
    /// A short-lived workload was started.
    NewPod,
    /// All workloads got SVIDs from a new CA.
    Rotation,
    Other,
}

/// Numbers of faults.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct FaultCounts {
    /// Times that a supervisor was killed.
    pub supervisor_kills: usize,
    /// Restarts of the permanent pods.
    pub pod_restarts: usize,
    /// Short-lived workloads.
    pub new_pods: usize,
    /// Times that all workloads got SVIDs from a new CA.
    pub svid_rotations: usize,
}

struct Event {
    kind: FaultKind,
    description: String,
    span: TimeSpan,
}

pub(super) struct FaultHistory {
    started_ms: u64,
    events: Mutex<Vec<Event>>,
}

impl FaultHistory {
    pub(super) fn new() -> Self {
        Self { started_ms: now_ms(), events: Mutex::default() }
    }

    /// Runs `action` and records it with its duration.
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

    /// Returns whether the supervisor in `slot`, or any if `None`, was killed during `span`.
    pub(super) fn has_kill(&self, slot: Option<usize>, span: TimeSpan) -> bool {
        let is_match = |kind| matches!(kind, FaultKind::Kill(killed) if slot.is_none_or(|slot| slot == killed));
        self.events().iter().any(|event| is_match(event.kind) && event.span.overlaps(span))
    }

    /// Returns whether `pod` was restarted during `span`.
    pub(super) fn has_restart(&self, pod: &str, span: TimeSpan) -> bool {
        let is_match = |kind| matches!(kind, FaultKind::Restart(restarted) if restarted == pod);
        self.events().iter().any(|event| is_match(event.kind) && event.span.overlaps(span))
    }

    /// Counts the faults by category.
    pub(super) fn count(&self) -> FaultCounts {
        let mut counts = FaultCounts::default();
        for event in self.events().iter() {
            match event.kind {
                FaultKind::Kill(_) => counts.supervisor_kills += 1,
                FaultKind::Restart(_) => counts.pod_restarts += 1,
                FaultKind::NewPod => counts.new_pods += 1,
                FaultKind::Rotation => counts.svid_rotations += 1,
                FaultKind::Other => {}
            }
        }
        counts
    }

    /// Formats the events around `span` for a failure report.
    pub(super) fn format_around(&self, span: TimeSpan) -> String {
        let window = TimeSpan {
            start_ms: span.start_ms.saturating_sub(CONTEXT_BEFORE_MS),
            end_ms: span.end_ms + CONTEXT_AFTER_MS,
        };

        let mut text = format!("  at {}", self.format_span(span));
        for event in self.events().iter().filter(|event| event.span.overlaps(window)) {
            let _ = write!(text, "\n    {}: {}", self.format_span(event.span), event.description);
        }

        text
    }

    /// Formats the events of the last minutes, which cover the longest timeout.
    pub(super) fn format_recent(&self) -> String {
        self.format_around(TimeSpan::since(now_ms().saturating_sub(RECENT_MS)))
    }

    fn format_span(&self, span: TimeSpan) -> String {
        let seconds = |time_ms: u64| time_ms.saturating_sub(self.started_ms) as f64 / 1000.0;
        format!("{:.2} to {:.2} s", seconds(span.start_ms), seconds(span.end_ms))
    }

    fn events(&self) -> MutexGuard<'_, Vec<Event>> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
