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
/// The end of a fault that is still in progress.
const IN_PROGRESS: u64 = u64::MAX;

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
        Self { end_ms: self.end_ms.saturating_add(extra_ms), ..self }
    }

    /// Moves the start of the interval back by `extra_ms`.
    pub(super) fn preceded_by(self, extra_ms: u64) -> Self {
        Self { start_ms: self.start_ms.saturating_sub(extra_ms), ..self }
    }

    pub(super) fn overlaps(self, other: Self) -> bool {
        self.start_ms <= other.end_ms && other.start_ms <= self.end_ms
    }
}

/// The categories of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// The supervisor in this slot was killed.
    Kill(usize),
    /// The named pod was restarted.
    Restart(&'static str),
    /// The link of the named pod carried nothing.
    StalledLink(&'static str),
    /// The external clients could not reach the node.
    LinkDown,
    /// One supervisor could not write its audit log.
    FullDisk,
    /// The rule with this ID was missing from the bundle.
    Revocation(&'static str),
    /// All workloads got SVIDs from a new CA, and the previous one is no longer trusted.
    SvidRotation,
    /// Likewise, for the certificate of the external clients.
    ClientRotation,
    /// A short-lived workload was started.
    NewPod,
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

/// One injected fault.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    pub(super) span: TimeSpan,
}

struct Event {
    fault: Fault,
    description: String,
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
        let fault = Fault { kind, span: TimeSpan { start_ms: now_ms(), end_ms: IN_PROGRESS } };

        let mut events = self.events();
        let index = events.len();
        events.push(Event { fault, description: description.clone() });
        drop(events);

        let result = action().context(description);
        self.events()[index].fault.span.end_ms = now_ms();
        result
    }

    /// Returns the faults that overlap `span`.
    pub(super) fn during(&self, span: TimeSpan) -> Vec<Fault> {
        self.events().iter().map(|event| event.fault).filter(|fault| fault.span.overlaps(span)).collect()
    }

    /// Returns whether the supervisor in `slot`, or any if `None`, was killed during `span`.
    pub(super) fn has_kill(&self, slot: Option<usize>, span: TimeSpan) -> bool {
        let is_match = |kind| matches!(kind, FaultKind::Kill(killed) if slot.is_none_or(|slot| slot == killed));
        self.during(span).iter().any(|fault| is_match(fault.kind))
    }

    /// Returns whether `pod` was restarted during `span`.
    pub(super) fn has_restart(&self, pod: &'static str, span: TimeSpan) -> bool {
        self.during(span).iter().any(|fault| fault.kind == FaultKind::Restart(pod))
    }

    /// Counts the faults by category.
    pub(super) fn count(&self) -> FaultCounts {
        let mut counts = FaultCounts::default();
        for event in self.events().iter() {
            match event.fault.kind {
                FaultKind::Kill(_) => counts.supervisor_kills += 1,
                FaultKind::Restart(_) => counts.pod_restarts += 1,
                FaultKind::NewPod => counts.new_pods += 1,
                FaultKind::SvidRotation => counts.svid_rotations += 1,
                _ => {}
            }
        }
        counts
    }

    /// Describes a problem, with the faults that were injected around the same time.
    pub(super) fn annotate(&self, problem: &str, span: TimeSpan) -> String {
        format!("{problem}\n{}", self.format_around(span))
    }

    fn format_around(&self, span: TimeSpan) -> String {
        let window = span.preceded_by(CONTEXT_BEFORE_MS).extended_by(CONTEXT_AFTER_MS);

        let mut text = format!("  at {}", self.format_span(span));
        for event in self.events().iter().filter(|event| event.fault.span.overlaps(window)) {
            let _ = write!(text, "\n    {}: {}", self.format_span(event.fault.span), event.description);
        }

        text
    }

    /// Formats the events of the last minutes, which cover the longest timeout.
    pub(super) fn format_recent(&self) -> String {
        self.format_around(TimeSpan::since(now_ms().saturating_sub(RECENT_MS)))
    }

    fn format_span(&self, span: TimeSpan) -> String {
        let seconds = |time_ms: u64| time_ms.min(now_ms()).saturating_sub(self.started_ms) as f64 / 1000.0;
        format!("{:.2} to {:.2} s", seconds(span.start_ms), seconds(span.end_ms))
    }

    fn events(&self) -> MutexGuard<'_, Vec<Event>> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
