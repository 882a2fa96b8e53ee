//! A thread's side of the log: its lines, and its sums of what is too much to be written line by line.

use std::cell::{Cell, RefCell};
use std::fmt::Write;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use nova_daemon::audit::{RecordBuffer, AuditLog, LogDescription};
use nova_daemon::metrics::MetricsSnapshot;
use nova_daemon::part::Component;
use nova_proto::ids::PodUid;
use serde::Serialize;

use super::budget::AuditBudgets;
use super::counts::TrafficCounters;
use super::flood::{self, Suppressed, FloodControl};
use super::line::{RecordKind, AuditEvent};
use super::opa::DecisionLogEncoder;
use crate::config::{AuditConfig, NodeConfig};
use crate::endpoint::EndpointSpec;

/// Denials beyond an endpoint's budget are summed up this often.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(1);

const AUDIT_LOG: LogDescription = LogDescription { name: "the audit log", impact: "new requests are refused until it can" };
const DECISION_LOG: LogDescription =
    LogDescription { name: "the decision log in OPA's form", impact: "its events are held, then counted" };

/// The way into the log. One per process; clones lead into the same one.
#[derive(Clone)]
pub struct AuditSink {
    log: AuditLog,
    required: bool,
    /// Denials of an endpoint that this thread may write in a second.
    denials_per_second: u32,
    budgets: Arc<AuditBudgets>,
    summaries: Arc<Mutex<Summaries>>,
    counters: Arc<TrafficCounters>,
    /// The log in OPA's form, if it is wanted. A copy for collectors: lost events cause a warning, but refuse no call.
    decision_log: Option<(Arc<DecisionLogEncoder>, AuditLog)>,
}

/// What all threads have counted instead of written.
struct Summaries {
    pending: Vec<Suppressed>,
    /// When the sums were written last.
    last_written: Instant,
}

thread_local! {
    static BUFFER: RefCell<ThreadBuffer> = RefCell::default();
    static IDS: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
}

/// What a thread has yet to hand over.
#[derive(Default)]
struct ThreadBuffer {
    records: RecordBuffer,
    events: RecordBuffer,
    flood_control: FloodControl,
}

impl AuditSink {
    /// Opens the log for appending (0600) and starts the writer.
    ///
    /// # Errors
    /// When a file cannot be opened.
    pub fn open(config: &AuditConfig, node: &NodeConfig) -> io::Result<Arc<Self>> {
        let log = AuditLog::open_chained(&config.file, AUDIT_LOG)?;
        let open = |file| io::Result::Ok((Arc::new(DecisionLogEncoder::new(&node.id)?), AuditLog::open(file, DECISION_LOG)?));
        let decision_log = config.opa_file.as_deref().map(open).transpose()?;
        let threads = u32::try_from(node.workers).unwrap_or(u32::MAX).max(1);
        let denials_per_second = (config.denials_per_second / threads).max(1);
        let budgets = Arc::new(AuditBudgets::new(config.bytes_per_hour, log.health()));
        let summaries = Arc::new(Mutex::new(Summaries { pending: Vec::new(), last_written: Instant::now() }));
        Ok(Arc::new(Self { log, required: config.required, denials_per_second, budgets, summaries, counters: Arc::default(), decision_log }))
    }

    /// Whether a new request may be allowed: the log can be written, or the operator said that it need not.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        !self.required || self.log.is_writable()
    }

    /// Lines that could not be written since the start.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.log.lost()
    }

    fn decision_log_warning(&self) -> Option<String> {
        let (_, log) = self.decision_log.as_ref()?;
        let (problem, lost) = (log.problem(), log.lost());
        let is_healthy = problem.is_none() && lost == 0;
        let cause = problem.unwrap_or_else(|| "it can be written again".to_owned());
        let remedy = "free space on its disk, or move it; the audit log is another file";
        (!is_healthy).then(|| format!("[audit] opa_file cannot be written ({cause}), {lost} events were lost; {remedy}"))
    }

    /// Hands over this thread's lines if they are old enough. Each thread that writes calls it every [`super::FLUSH_EVERY`].
    pub fn tick(&self) {
        BUFFER.with_borrow_mut(|buffer| {
            self.write_summaries(buffer, false);
            self.log.tick(&mut buffer.records);
            if let Some((_, log)) = &self.decision_log {
                log.tick(&mut buffer.events);
            }
        });
    }

    /// Hands over this thread's lines and waits until everything handed over so far is in the file. Gives the number of lines
    /// that could not be written and are held; `None`: the writer stands still.
    pub fn flush(&self) -> Option<u64> {
        BUFFER.with_borrow_mut(|buffer| {
            self.write_summaries(buffer, true);
            if let Some((_, log)) = &self.decision_log {
                log.flush(&mut buffer.events);
            }
            self.log.flush(&mut buffer.records)
        })
    }

    /// Must be awaited before a call is decided. Holds up callers and endpoints whose lines take more of the disk than
    /// they may. `from` is the caller's address; without one, the call comes from the endpoint's app.
    pub async fn throttle(&self, endpoint: &EndpointSpec, client_addr: Option<SocketAddr>) {
        let delay = BUFFER.with_borrow(|buffer| buffer.flood_control.budget_delay(endpoint, client_addr, &self.budgets));
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }

    /// Must be awaited before a caller is told of a denial. Lets other tasks run, since a refusal waits for nothing
    /// else. If the endpoint has used up its denials of this second, it waits for the next one.
    pub async fn throttle_denial(&self, pod: &PodUid) {
        match BUFFER.with_borrow(|buffer| buffer.flood_control.denial_backoff(pod, self.denials_per_second)) {
            Some(backoff) => tokio::time::sleep(backoff).await,
            None => tokio::task::yield_now().await,
        }
    }

    /// Counts a record that ends.
    pub(super) fn count_completed(&self, event: &AuditEvent) {
        self.counters.count(event);
    }

    /// Writes the metrics of `known` workloads into `sheet`.
    pub fn measure(&self, snapshot: &mut MetricsSnapshot, is_known: impl Fn(&str) -> bool) {
        self.counters.measure(snapshot, is_known);
        snapshot.counter("nova_audit_lines_lost_total", "Audit lines that could not be written.", &[], self.lost());
    }

    pub(super) fn has_decision_log(&self) -> bool {
        self.decision_log.is_some()
    }

    pub(super) fn write(&self, event: &AuditEvent, immediate: bool) {
        BUFFER.with_borrow_mut(|buffer| {
            if buffer.flood_control.try_suppress(event, self.denials_per_second) {
                return;
            }
            let mut bytes = self.log.append(&mut buffer.records, immediate, |out| write_json_line(event, out));
            if let Some((encoder, log)) = &self.decision_log {
                bytes += log.append(&mut buffer.events, immediate, |out| encoder.write(event, out));
            }
            buffer.flood_control.record_write(event, bytes, &self.budgets);
        });
    }

    /// Writes a line about a stream that an earlier process left open. It is charged to no endpoint: none may be there any more.
    pub(super) fn write_lost(&self, records: &mut RecordBuffer, event: &impl Serialize) {
        self.log.append(records, false, |out| write_json_line(event, out));
    }

    /// Waits until the lines about such streams are in the file, or the writer stands still, which `ready` tells.
    pub(super) fn flush_lost(&self, records: &mut RecordBuffer) {
        let _ = self.log.flush(records);
    }

    /// Adds this thread's counts to those of all threads. When they are due, or `now`, writes one line for each sum.
    fn write_summaries(&self, buffer: &mut ThreadBuffer, force: bool) {
        let due = {
            // Each change leaves every sum whole, also when it ends by a panic.
            let mut summaries = self.summaries.lock().unwrap_or_else(PoisonError::into_inner);
            buffer.flood_control.take_suppressed().into_iter().for_each(|suppressed| flood::merge(&mut summaries.pending, suppressed));
            if !force && summaries.last_written.elapsed() < SUMMARY_INTERVAL {
                return;
            }
            summaries.last_written = Instant::now();
            std::mem::take(&mut summaries.pending)
        };
        for summary in due {
            let event = AuditEvent {
                time: SystemTime::now(),
                verdict: summary.verdict,
                reason: summary.reason,
                count: Some(summary.count),
                ..AuditEvent::new(RecordKind::Summary, summary.direction, &summary.endpoint)
            };
            self.log.append(&mut buffer.records, true, |out| write_json_line(&event, out));
        }
    }
}

impl Component for AuditSink {
    fn name(&self) -> String {
        "audit".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<String> {
        let remedy = "free space on its disk, let the supervisor's user write its folder, or move it with [audit] file; restart if its directory was replaced";
        let cause = self.log.problem().filter(|_| !self.is_writable())?;
        Some(format!("the audit log cannot be written ({cause}): {remedy}"))
    }

    /// Warns when the disk of the log is nearly full, and of endpoints that write too much.
    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        self.log.warning().into_iter().chain(self.budgets.warning()).chain(self.decision_log_warning()).collect()
    }
}

fn write_json_line(event: &impl Serialize, out: &mut Vec<u8>) -> serde_json::Result<()> {
    serde_json::to_writer(&mut *out, event)?;
    out.push(b'\n');
    Ok(())
}

/// An id that names a decision to callers and operators: random per thread, counted within it.
pub fn next_decision_id() -> String {
    IDS.with(|ids| {
        let (mut prefix, count) = ids.get();
        if prefix == 0 {
            prefix = random_prefix();
        }
        ids.set((prefix, count + 1));
        // Room at once for what most ids take.
        let mut id = String::with_capacity(24);
        // Writing to a text cannot fail.
        let _ = write!(id, "{prefix:012x}-{count:x}");
        id
    })
}

fn random_prefix() -> u64 {
    let mut bytes = [0; 8];
    // Without entropy the id is still unique in this process: the address of a thread-local differs per thread.
    if getrandom::fill(&mut bytes).is_err() {
        return IDS.with(|ids| std::ptr::from_ref(ids) as u64) | 1;
    }
    (u64::from_le_bytes(bytes) & 0xffff_ffff_ffff) | 1
}
