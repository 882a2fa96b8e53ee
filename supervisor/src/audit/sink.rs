//! A thread's side of the log: its lines, and its sums of what is too much to be written line by line.

use std::cell::{Cell, RefCell};
use std::fmt::Write;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use nova_daemon::audit::{Lines, Log, Purpose};
use nova_daemon::metrics::Sheet;
use nova_daemon::part::Part;
use nova_proto::ids::PodUid;
use serde::Serialize;

use super::budget::Budgets;
use super::counts::Ended;
use super::flood::{self, Counted, Floods};
use super::line::{Kind, Line};
use super::opa::Events;
use crate::config::{AuditConfig, NodeConfig};
use crate::endpoint::EndpointSpec;

/// Denials beyond an endpoint's budget are summed up this often.
const SUM_EVERY: Duration = Duration::from_secs(1);

const LOG: Purpose = Purpose { name: "the audit log", while_it_fails: "new requests are refused until it can" };
const EVENTS: Purpose =
    Purpose { name: "the decision log in OPA's form", while_it_fails: "its events are held, then counted" };

/// The way into the log. One per process; clones lead into the same one.
#[derive(Clone)]
pub struct AuditSink {
    log: Log,
    required: bool,
    /// Denials of an endpoint that this thread may write in a second.
    denials: u32,
    budgets: Arc<Budgets>,
    sums: Arc<Mutex<Sums>>,
    ended: Arc<Ended>,
    /// The log in OPA's form, if it is wanted. A copy for collectors: lost events cause a warning, but refuse no call.
    events: Option<(Arc<Events>, Log)>,
}

/// What all threads have counted instead of written.
struct Sums {
    all: Vec<Counted>,
    /// When the sums were written last.
    written: Instant,
}

thread_local! {
    static BUFFER: RefCell<Buffer> = RefCell::default();
    static IDS: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
}

/// What a thread has yet to hand over.
#[derive(Default)]
struct Buffer {
    lines: Lines,
    events: Lines,
    floods: Floods,
}

impl AuditSink {
    /// Opens the log for appending (0600) and starts the writer.
    ///
    /// # Errors
    /// When a file cannot be opened.
    pub fn open(config: &AuditConfig, node: &NodeConfig) -> io::Result<Arc<Self>> {
        let log = Log::open_chained(&config.file, LOG)?;
        let open = |file| io::Result::Ok((Arc::new(Events::new(&node.id)?), Log::open(file, EVENTS)?));
        let events = config.opa_file.as_deref().map(open).transpose()?;
        let threads = u32::try_from(node.workers).unwrap_or(u32::MAX).max(1);
        let denials = (config.denials_per_second / threads).max(1);
        let budgets = Arc::new(Budgets::new(config.bytes_per_hour, log.health()));
        let sums = Arc::new(Mutex::new(Sums { all: Vec::new(), written: Instant::now() }));
        Ok(Arc::new(Self { log, required: config.required, denials, budgets, sums, ended: Arc::default(), events }))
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

    fn events_warning(&self) -> Option<String> {
        let (_, log) = self.events.as_ref()?;
        let (problem, lost) = (log.problem(), log.lost());
        let whole = problem.is_none() && lost == 0;
        let why = problem.unwrap_or_else(|| "it can be written again".to_owned());
        let remedy = "free space on its disk, or move it; the audit log is another file";
        (!whole).then(|| format!("[audit] opa_file cannot be written ({why}), {lost} events were lost; {remedy}"))
    }

    /// Hands over this thread's lines if they are old enough. Each thread that writes calls it every [`super::FLUSH_EVERY`].
    pub fn tick(&self) {
        BUFFER.with_borrow_mut(|buffer| {
            self.sum_up(buffer, false);
            self.log.tick(&mut buffer.lines);
            if let Some((_, log)) = &self.events {
                log.tick(&mut buffer.events);
            }
        });
    }

    /// Hands over this thread's lines and waits until everything handed over so far is in the file. Gives the number of lines
    /// that could not be written and are held; `None`: the writer stands still.
    pub fn flush(&self) -> Option<u64> {
        BUFFER.with_borrow_mut(|buffer| {
            self.sum_up(buffer, true);
            if let Some((_, log)) = &self.events {
                log.flush(&mut buffer.events);
            }
            self.log.flush(&mut buffer.lines)
        })
    }

    /// Must be awaited before a call is decided. Holds up callers and endpoints whose lines take more of the disk than
    /// they may. `from` is the caller's address; without one, the call comes from the endpoint's app.
    pub async fn turn(&self, endpoint: &EndpointSpec, from: Option<SocketAddr>) {
        let wait = BUFFER.with_borrow(|buffer| buffer.floods.wait(endpoint, from, &self.budgets));
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    /// Must be awaited before a caller is told of a denial. Lets other tasks run, since a refusal waits for nothing
    /// else. If the endpoint has used up its denials of this second, it waits for the next one.
    pub async fn throttle(&self, pod: &PodUid) {
        match BUFFER.with_borrow(|buffer| buffer.floods.rest(pod, self.denials)) {
            Some(rest) => tokio::time::sleep(rest).await,
            None => tokio::task::yield_now().await,
        }
    }

    /// Counts a record that ends.
    pub(super) fn ended(&self, line: &Line) {
        self.ended.count(line);
    }

    /// Writes the metrics of `known` workloads into `sheet`.
    pub fn measure(&self, sheet: &mut Sheet, known: impl Fn(&str) -> bool) {
        self.ended.measure(sheet, known);
        sheet.counter("nova_audit_lines_lost_total", "Audit lines that could not be written.", &[], self.lost());
    }

    pub(super) fn has_events(&self) -> bool {
        self.events.is_some()
    }

    pub(super) fn write(&self, line: &Line, at_once: bool) {
        BUFFER.with_borrow_mut(|buffer| {
            if buffer.floods.counts(line, self.denials) {
                return;
            }
            let mut bytes = self.log.append(&mut buffer.lines, at_once, |to| write_line(line, to));
            if let Some((events, log)) = &self.events {
                bytes += log.append(&mut buffer.events, at_once, |to| events.write(line, to));
            }
            buffer.floods.wrote(line, bytes, &self.budgets);
        });
    }

    /// Writes a line about a stream that an earlier process left open. It is charged to no endpoint: none may be there any more.
    pub(super) fn write_lost(&self, lines: &mut Lines, line: &impl Serialize) {
        self.log.append(lines, false, |to| write_line(line, to));
    }

    /// Waits until the lines about such streams are in the file, or the writer stands still, which `ready` tells.
    pub(super) fn flush_lost(&self, lines: &mut Lines) {
        let _ = self.log.flush(lines);
    }

    /// Adds this thread's counts to those of all threads. When they are due, or `now`, writes one line for each sum.
    fn sum_up(&self, buffer: &mut Buffer, now: bool) {
        let due = {
            // Each change leaves every sum whole, also when it ends by a panic.
            let mut sums = self.sums.lock().unwrap_or_else(PoisonError::into_inner);
            buffer.floods.take().into_iter().for_each(|counted| flood::add(&mut sums.all, counted));
            if !now && sums.written.elapsed() < SUM_EVERY {
                return;
            }
            sums.written = Instant::now();
            std::mem::take(&mut sums.all)
        };
        for sum in due {
            let line = Line {
                time: SystemTime::now(),
                verdict: sum.verdict,
                reason: sum.reason,
                count: Some(sum.count),
                ..Line::new(Kind::Summary, sum.direction, &sum.endpoint)
            };
            self.log.append(&mut buffer.lines, true, |to| write_line(&line, to));
        }
    }
}

impl Part for AuditSink {
    fn name(&self) -> String {
        "audit".to_owned()
    }

    fn is_needed(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<String> {
        let remedy = "free space on its disk, let the supervisor's user write its folder, or move it with [audit] file; restart if its directory was replaced";
        let why = self.log.problem().filter(|_| !self.is_writable())?;
        Some(format!("the audit log cannot be written ({why}): {remedy}"))
    }

    /// Warns when the disk of the log is nearly full, and of endpoints that write too much.
    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        self.log.warning().into_iter().chain(self.budgets.warning()).chain(self.events_warning()).collect()
    }
}

fn write_line(line: &impl Serialize, to: &mut Vec<u8>) -> serde_json::Result<()> {
    serde_json::to_writer(&mut *to, line)?;
    to.push(b'\n');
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
