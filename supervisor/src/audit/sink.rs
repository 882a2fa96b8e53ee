//! Per-thread buffering of audit records, and periodic summaries of suppressed ones.

use std::cell::{Cell, RefCell};
use std::fmt::Write;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use compact_str::CompactString;
use nova_audit::RecordKind;
use nova_daemon::audit::{AuditLog, BacklogShare, LogDescription, RecordBuffer};
use nova_daemon::component::Component;
use nova_daemon::metrics::MetricsSnapshot;
use nova_proto::admin::Problem;
use nova_proto::admin::supervisor::AuditBudgetView;
use nova_proto::ids::PodUid;
use nova_supervisor_config::{AuditConfig, Deployment, NodeConfig};
use serde::Serialize;

use super::budget::{AuditBudgets, BudgetEffect};
use super::counts::{LabelScope, TrafficCounters};
use super::event::{AuditEvent, write_json_line};
use super::flood::{self, FloodControl, RecordWriter, Suppressed};
use crate::endpoint::EndpointSpec;
use crate::limits::Source;
use crate::sync::lock;

const SUMMARY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const AUDIT_LOG: LogDescription =
    LogDescription { name: "the audit log", impact: "new requests are denied until it is writable again" };

/// A handle to the process's audit log. Clones write to the same log.
#[derive(Clone)]
pub struct AuditSink {
    log: AuditLog,
    required: bool,
    /// Number of denials per endpoint that each thread may write per second.
    denials_per_second: u32,
    budgets: Arc<AuditBudgets>,
    lost_backlog: BacklogShare,
    summaries: Arc<Mutex<Summaries>>,
    pub(super) counters: Arc<TrafficCounters>,
    pub(super) deployment: Deployment,
    /// The absolute path of the log.
    pub(super) path: Arc<Path>,
}

/// The suppressed record counts of all threads.
struct Summaries {
    pending: Vec<Suppressed>,
    last_written: Instant,
}

thread_local! {
    static BUFFER: RefCell<ThreadBuffer> = RefCell::default();
    static ID_PREFIX: String = format!("{:012x}-", random_prefix());
    static ID_COUNT: Cell<u64> = const { Cell::new(0) };
}

/// The records that a thread has not yet submitted to the writer.
#[derive(Default)]
struct ThreadBuffer {
    records: RecordBuffer,
    flood_control: FloodControl,
}

impl AuditSink {
    /// Opens the log for appending, with mode 0600, and starts the writer thread.
    pub fn open(config: &AuditConfig, node: &NodeConfig) -> io::Result<Arc<Self>> {
        let log = AuditLog::open_chained(&config.file, config.limits, AUDIT_LOG)?;
        let threads = u32::try_from(node.workers).unwrap_or(u32::MAX).max(1);
        let denials_per_second = (config.denials_per_second / threads).max(1);
        let budgets = Arc::new(AuditBudgets::new(config.bytes_per_hour, config.limits, log.health()));
        let summaries = Arc::new(Mutex::new(Summaries { pending: Vec::new(), last_written: Instant::now() }));
        let required = config.required;
        let counters = Arc::default();
        Ok(Arc::new(Self {
            log,
            required,
            denials_per_second,
            budgets,
            lost_backlog: BacklogShare::default(),
            summaries,
            counters,
            deployment: node.deployment,
            path: std::path::absolute(&config.file)?.into(),
        }))
    }

    /// Returns whether new requests may be allowed: either the log is writable, or `[audit] required` is off.
    pub fn is_writable(&self) -> bool {
        !self.required || self.log.is_writable()
    }

    /// Returns whether new calls of `endpoint` must be refused, because too many of its records wait for the disk.
    pub(crate) fn is_backlogged(&self, endpoint: &EndpointSpec) -> bool {
        self.required
            && BUFFER.with_borrow(|buffer| buffer.flood_control.is_backlogged(endpoint, &self.log, &self.budgets))
    }

    /// Returns the number of records lost since startup.
    pub fn lost(&self) -> u64 {
        self.log.lost()
    }

    /// Submits this thread's records, and the summaries that are due. Every thread that writes records must call this
    /// every [`super::FLUSH_INTERVAL`].
    pub fn tick(&self) {
        BUFFER.with_borrow_mut(|buffer| {
            self.write_summaries(buffer, false);
            self.log.tick(&mut buffer.records);
        });
    }

    /// Submits this thread's records, so that a later [`Self::flush`] on any thread covers them.
    pub(crate) fn submit(&self) {
        BUFFER.with_borrow_mut(|buffer| {
            self.write_repeats(buffer, true);
            self.log.submit(&mut buffer.records);
        });
    }

    /// Submits this thread's records, and waits until everything submitted so far is in the file.
    ///
    /// Returns the number of records still buffered after a write failure, or `None` if the writer is stuck.
    pub fn flush(&self) -> Option<u64> {
        BUFFER.with_borrow_mut(|buffer| {
            self.write_summaries(buffer, true);
            self.log.flush(&mut buffer.records)
        })
    }

    /// Delays callers and endpoints that have exceeded their audit budget. Must be awaited before a call is decided.
    ///
    /// `client_addr` is `None` for calls from the endpoint's own app. `path` is that of an HTTP request, without its
    /// query, and empty for other calls. It only predicts whether the call will be summarized, so it may be unvalidated.
    pub(crate) async fn throttle(&self, endpoint: &EndpointSpec, client_addr: Option<SocketAddr>, path: &str) {
        let source = Source::new(client_addr.map(|addr| addr.ip()));
        let delay =
            BUFFER.with_borrow(|buffer| buffer.flood_control.budget_delay(endpoint, source, path, &self.budgets));
        if delay.is_zero() {
            return;
        }

        self.counters.count_budget_effect(endpoint, BudgetEffect::Throttled, 1);
        self.budgets.for_endpoint(endpoint).report(BudgetEffect::Throttled, delay);
        tokio::time::sleep(delay).await;
    }

    /// Returns the recent effects of an endpoint's budget.
    pub(crate) fn budget_view(&self, pod: &PodUid) -> AuditBudgetView {
        self.budgets.view(pod)
    }

    /// Yields to other tasks, since a denial has no other await point, or sleeps until the next second if the
    /// endpoint's denial budget is exhausted. Must be awaited before a denial is sent.
    pub(crate) async fn throttle_denial(&self, pod: &PodUid) {
        match BUFFER.with_borrow(|buffer| buffer.flood_control.denial_backoff(pod, self.denials_per_second)) {
            Some(backoff) => tokio::time::sleep(backoff).await,
            None => tokio::task::yield_now().await,
        }
    }

    pub(crate) fn observe_decision(&self, duration: Duration) {
        self.counters.observe_decision(duration);
    }

    /// Collects the traffic counters of all threads, and frees those of workloads and rules that are not in `scope`.
    pub(crate) fn merge_counters(&self, scope: &LabelScope<'_>) {
        self.counters.merge(scope);
    }

    /// Adds the log's metrics to `snapshot`, and the traffic as of the last [`Self::merge_counters`].
    pub(crate) fn measure(&self, snapshot: &mut MetricsSnapshot) {
        self.counters.measure(snapshot);
        snapshot.counter("nova_audit_lines_lost_total", "Audit records that could not be written.", &[], self.lost());
        let free = self.log.health().free_bytes();
        if free != u64::MAX {
            snapshot.gauge("nova_audit_disk_free_bytes", "Free space on the audit log's file system.", &[], free);
        }
    }

    pub(super) fn write(&self, event: &AuditEvent, now: Instant, immediate: bool) {
        BUFFER.with_borrow_mut(|ThreadBuffer { records, flood_control }| {
            flood_control.write(event, self.denials_per_second, &mut self.writer(records, now, immediate));
        });
    }

    fn writer<'a>(&'a self, records: &'a mut RecordBuffer, now: Instant, immediate: bool) -> RecordWriter<'a> {
        RecordWriter { log: &self.log, records, budgets: &self.budgets, now, immediate, required: self.required }
    }

    /// Writes a `lost` record. It is not charged to a budget, since its endpoint may no longer exist.
    pub(super) fn write_lost(&self, records: &mut RecordBuffer, event: &impl Serialize) {
        self.log.append(records, &self.lost_backlog, false, |out| write_json_line(event, out));
    }

    /// Waits until the `lost` records are in the file. A stuck writer is reported by the readiness check instead.
    pub(super) fn flush_lost(&self, records: &mut RecordBuffer) {
        let _ = self.log.flush(records);
    }

    fn write_repeats(&self, ThreadBuffer { records, flood_control }: &mut ThreadBuffer, force: bool) {
        flood_control.write_repeats(force, &mut self.writer(records, Instant::now(), false), &self.counters);
    }

    /// Merges this thread's suppressed counts into the shared ones, and writes the summary records if they are due or
    /// `force` is set.
    fn write_summaries(&self, buffer: &mut ThreadBuffer, force: bool) {
        self.write_repeats(buffer, force);

        let due = {
            let mut summaries = lock(&self.summaries);
            for suppressed in buffer.flood_control.take_suppressed() {
                flood::merge(&mut summaries.pending, suppressed);
            }

            if !force && summaries.last_written.elapsed() < SUMMARY_INTERVAL {
                return;
            }

            summaries.last_written = Instant::now();
            std::mem::take(&mut summaries.pending)
        };

        for summary in due {
            let budget = self.budgets.for_endpoint(&summary.endpoint);
            if !force && self.log.is_backlogged(&budget.backlog) {
                // The count keeps growing, which takes no more memory.
                flood::merge(&mut lock(&self.summaries).pending, summary);
                continue;
            }

            let event = AuditEvent {
                time: SystemTime::now(),
                verdict: summary.verdict,
                reason: summary.reason,
                count: Some(summary.count),
                ..AuditEvent::new(RecordKind::Summary, summary.direction, &summary.endpoint)
            };
            self.log.append(&mut buffer.records, &budget.backlog, true, |out| event.write_line(out));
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

    fn problem(&self) -> Option<Problem> {
        let remedy = "free space on its disk, make its directory writable by the supervisor's user, or move it with \
             [audit] file; restart if its directory was replaced";
        let cause = self.log.problem()?;
        if self.is_writable() {
            return None;
        }

        Some(Problem::new(cause.code, format!("the audit log cannot be written ({cause}): {remedy}")))
    }

    /// Warns when the log's disk is nearly full, and about endpoints that exceed their budget.
    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        let is_local = self.deployment == Deployment::Local;
        let setting = if is_local { "NOVA_AUDIT_BYTES_PER_HOUR" } else { "[audit] bytes_per_hour" };
        let summarized = self.budgets.warning(BudgetEffect::Summarized, setting);
        let throttled = self.budgets.warning(BudgetEffect::Throttled, setting);
        [self.log.warning(), summarized, throttled].into_iter().flatten().collect()
    }
}

/// Returns a new decision ID, made of a random per-thread prefix and a counter.
pub fn next_decision_id() -> String {
    next_inline_id().into_string()
}

/// Like [`next_decision_id`], without an allocation.
pub(super) fn next_inline_id() -> CompactString {
    let mut id = ID_PREFIX.with(|prefix| CompactString::new(prefix));
    // Writing to a string cannot fail.
    let _ = write!(id, "{:x}", ID_COUNT.replace(ID_COUNT.get() + 1));
    id
}

fn random_prefix() -> u64 {
    let mut bytes = [0; 8];
    // Without entropy, fall back to the address of a thread-local, which is unique within this process.
    if getrandom::fill(&mut bytes).is_err() {
        return ID_COUNT.with(|count| std::ptr::from_ref(count) as u64);
    }
    u64::from_le_bytes(bytes) & 0xffff_ffff_ffff
}
