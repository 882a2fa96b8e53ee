//! `nova top`: traffic and denials, derived from the audit logs.

mod model;
mod requests;
mod view;

use std::io::{IsTerminal, stdin, stdout};
use std::ops::ControlFlow;
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{panic, process, thread};

use anyhow::{Context, ensure};
use nix::sys::signal::{SigSet, Signal};
use nova_audit::Field;
use nova_daemon::audit::LogReader;
use nova_local::home::Home;
use nova_local::{pid_file, records};
use nova_local_api::{LabelSelector, State, WorkloadInfo};
use ratatui::crossterm::event::{self, KeyCode, KeyEvent, KeyModifiers};
use ratatui::crossterm::{cursor, execute};
use serde::Serialize;
use serde_json::json;

use self::model::{Model, Stats, WINDOW_SECS, is_recent, unix_second};
use super::allow::{self, PendingGrant};
use super::event::{Event, may_be_failure};
use super::files::{LogArgs, LogFiles};
use super::{log, platform, why};
use crate::node;
use crate::output::{self, now_ms};

const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// Lines before the window that are searched for denials, per log. It limits the time to start.
const MAX_OLDER_LINES: usize = 10_000;
const PAGE_ROWS: isize = 5;

#[derive(clap::Args)]
pub(crate) struct TopArgs {
    /// Print one snapshot as JSON, and exit
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    pub(crate) logs: LogArgs,
}

/// The owner of the logs.
enum Source {
    Local(Home),
    Files(LogFiles),
}

struct Top {
    source: Source,
    /// The Unix second of the newest record.
    newest: u64,
    logs: Vec<LogReader>,
    model: Model,
    rows: Vec<Row>,
    is_node_running: bool,
    dialog: Option<Dialog>,
}

/// A workload that is running, or that had traffic within the window.
#[derive(Serialize)]
struct Row {
    name: String,
    /// Known only on the local node.
    #[serde(flatten)]
    state: Option<State>,
    #[serde(flatten)]
    stats: Stats,
}

/// Text that covers the tables.
#[derive(Default)]
struct Dialog {
    text: String,
    /// The grant that `text` describes, if it awaits confirmation.
    pending: Option<PendingGrant>,
    scroll: usize,
    /// A grant can be confirmed only when the user has reached the end of its description.
    is_end_visible: bool,
}

pub(crate) fn top(home: &Home, args: &TopArgs) -> anyhow::Result<()> {
    run(Source::Local(home.clone()), args)
}

/// `nova top` on a platform's node, or with `--log`.
pub(crate) fn top_of_files(files: LogFiles, args: &TopArgs) -> anyhow::Result<()> {
    run(Source::Files(files), args)
}

fn run(source: Source, args: &TopArgs) -> anyhow::Result<()> {
    ensure!(
        args.json || (stdin().is_terminal() && stdout().is_terminal()),
        "top needs a terminal: use `nova top --json` for one snapshot, or `nova observe --follow`"
    );

    let mut top = Top::open(source)?;
    if args.json {
        let denials = top.model.denials.iter().map(|denial| &denial.event).map(|event| {
            json!({
                "short_id": event.id(), "time": event.time(), "workload": top.name_of(event),
                "verdict": event.record().verdict(), "reason": event.reason_label(), "call": event.call(),
                "count": event.count(),
            })
        });

        let denials: Vec<_> = denials.collect();
        let mut snapshot = json!({"window_s": WINDOW_SECS, "workloads": top.rows, "denials": denials});
        if let Some(end) = top.past_end() {
            snapshot["window_end"] = end.into();
        }
        return output::print_json(&snapshot);
    }

    restore_on_signal_or_panic()?;
    let result = top.interact();
    restore();
    result
}

fn restore_on_signal_or_panic() -> anyhow::Result<()> {
    let signals = SigSet::from_iter([Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM]);
    signals.thread_block()?;

    thread::spawn(move || {
        let Ok(signal) = signals.wait() else { return };
        // The lock keeps the main thread from drawing again.
        let _stdout = stdout().lock();
        restore();
        process::exit(128 + signal as i32);
    });

    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        restore();
        report(info);
    }));

    Ok(())
}

/// Errors are ignored, since the terminal may be gone.
fn restore() {
    let _ = ratatui::try_restore();
    let _ = execute!(stdout(), cursor::Show);
}

impl Top {
    fn open(source: Source) -> anyhow::Result<Self> {
        let logs = source.open()?;
        let newest = if source.may_be_copy() { newest_second(&logs)? } else { 0 };
        let now = source.window_end(newest);

        let mut model = match &source {
            Source::Local(home) => {
                let mut model = Model::default();
                model.track(records::list(home)?.iter().map(|workload| workload.pod_uid.as_str()), now);
                model
            }
            Source::Files(_) => Model::for_platform(),
        };

        for log in &logs {
            let mut older = 0;
            log.history(|line| {
                let is_old = !Field::Time.peek(line).is_some_and(|time| is_recent(unix_second(time), now));
                if is_old {
                    older += 1;
                }

                let is_relevant = !is_old || may_be_failure(line);
                if is_relevant && let Some(event) = Event::parse(line) {
                    model.count(&event, now);
                    model.list(event, true);
                }

                if older < MAX_OLDER_LINES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
        }

        model.denials.make_contiguous().sort_by(|a, b| b.event.time().cmp(a.event.time()));

        let mut top = Self { source, newest, logs, model, rows: Vec::new(), is_node_running: true, dialog: None };
        top.refresh()?;
        Ok(top)
    }

    fn refresh(&mut self) -> anyhow::Result<()> {
        match &self.source {
            Source::Local(home) => self.refresh_local(&home.clone()),
            Source::Files(files) => {
                files.open_added(&mut self.logs);
                self.refresh_files()
            }
        }
    }

    fn refresh_local(&mut self, home: &Home) -> anyhow::Result<()> {
        let workloads = node::local(home).list(&LabelSelector::default())?;
        let now = now_ms() / 1000;
        self.model.track(workloads.iter().map(|info| info.workload.pod_uid.as_str()), now);
        log::open_added(home, &mut self.logs);
        self.read_new_records()?;

        self.rows.clear();
        for WorkloadInfo { workload, status } in workloads {
            let state = status.state;
            let stats = self.model.stats(&workload.pod_uid, now.saturating_sub(workload.created_at / 1000));
            if state.is_active() || stats.inbound_per_s + stats.outbound_per_s > 0.0 {
                self.rows.push(Row { name: workload.spec.name, state: Some(state), stats });
            }
        }

        self.is_node_running = !pid_file::is_stopped(home);
        Ok(())
    }

    /// Lists the busiest workloads first, since a platform has more than fit on a screen.
    fn refresh_files(&mut self) -> anyhow::Result<()> {
        self.read_new_records()?;

        self.rows.clear();
        for name in self.model.active_workloads(self.source.window_end(self.newest)) {
            let stats = self.model.stats(&name, WINDOW_SECS);
            self.rows.push(Row { name, state: None, stats });
        }

        let rate = |row: &Row| row.stats.inbound_per_s + row.stats.outbound_per_s;
        self.rows.sort_by(|a, b| rate(b).total_cmp(&rate(a)));
        Ok(())
    }

    fn read_new_records(&mut self) -> anyhow::Result<()> {
        for log in &mut self.logs {
            log.poll(|line| {
                if let Some(event) = Event::parse(line) {
                    self.newest = self.newest.max(past_second(&event));
                    self.model.count(&event, self.source.window_end(self.newest));
                    self.model.list(event, false);
                }
            })?;
        }
        Ok(())
    }

    /// Returns the end of the window in RFC 3339, if that is in the past.
    fn past_end(&self) -> Option<String> {
        let end = self.source.window_end(self.newest);
        let is_past = end > 0 && !is_recent(end, now_ms() / 1000);
        is_past.then(|| humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(end)).to_string())
    }

    fn name_of(&self, event: &Event) -> String {
        match self.source {
            Source::Local(_) => event.workload().to_owned(),
            Source::Files(_) => event.workload_key(),
        }
    }

    fn interact(&mut self) -> anyhow::Result<()> {
        let mut terminal = ratatui::try_init().context("failed to set up the terminal")?;
        let mut refreshed = Instant::now();
        loop {
            terminal.draw(|frame| view::draw(frame, self))?;

            // A key is handled before new records, so it applies to the screen as it was drawn.
            if event::poll(REFRESH_INTERVAL.saturating_sub(refreshed.elapsed()))?
                && let Some(key) = event::read()?.as_key_press_event()
                && self.handle_key(key).is_break()
            {
                return Ok(());
            }

            if refreshed.elapsed() >= REFRESH_INTERVAL {
                self.refresh()?;
                refreshed = Instant::now();
            }
        }
    }

    fn handle_key(&mut self, key: KeyEvent) -> ControlFlow<()> {
        let rows = match key.code {
            KeyCode::Up | KeyCode::Char('k') => -1,
            KeyCode::Down | KeyCode::Char('j') => 1,
            KeyCode::PageUp => -PAGE_ROWS,
            KeyCode::PageDown => PAGE_ROWS,
            _ => 0,
        };

        match (&mut self.dialog, key.code) {
            (_, KeyCode::Char('c')) if key.modifiers == KeyModifiers::CONTROL => return ControlFlow::Break(()),
            (_, KeyCode::Char('q')) => return ControlFlow::Break(()),
            (Some(_), KeyCode::Esc | KeyCode::Enter | KeyCode::Char('n')) => self.dialog = None,
            (Some(Dialog { pending: Some(grant), is_end_visible: true, .. }), KeyCode::Char('y'))
                if let Source::Local(home) = &self.source =>
            {
                let applied = grant.apply(home);
                self.dialog = Some(Dialog::new(applied.map(|text| (text, None))));
            }
            (Some(dialog), _) => dialog.scroll = dialog.scroll.saturating_add_signed(rows),
            (None, KeyCode::Esc) => self.model.deselect(),
            (None, KeyCode::Enter | KeyCode::Char('w')) => {
                self.dialog = self.model.select(0).map(|event| Dialog::why(&self.source, event));
            }
            (None, KeyCode::Char('a')) if let Source::Local(home) = &self.source => {
                self.dialog = self.model.select(0).map(|event| Dialog::allow(home, event));
            }
            (None, _) if rows != 0 => _ = self.model.select(rows),
            (None, _) => {}
        }

        ControlFlow::Continue(())
    }
}

impl Source {
    fn open(&self) -> anyhow::Result<Vec<LogReader>> {
        match self {
            Self::Local(home) => log::open_all(home),
            Self::Files(files) => files.open(),
        }
    }

    /// Returns the Unix second at which the window ends. In copies of logs, that is the time of the `newest` record.
    fn window_end(&self, newest: u64) -> u64 {
        let now = now_ms() / 1000;
        if self.may_be_copy() && newest + WINDOW_SECS <= now { newest } else { now }
    }

    fn may_be_copy(&self) -> bool {
        matches!(self, Self::Files(files) if files.is_named)
    }
}

/// Returns the Unix second of a record, or 0 for one from the future, which must not move the window of the others.
fn past_second(event: &Event) -> u64 {
    let second = unix_second(event.time());
    if second < now_ms() / 1000 + WINDOW_SECS { second } else { 0 }
}

/// Returns the Unix second of the newest call in `logs`, or 0.
fn newest_second(logs: &[LogReader]) -> anyhow::Result<u64> {
    let mut newest = 0;
    for log in logs {
        log.history(|line| {
            let Some(event) = Event::parse(line) else { return ControlFlow::Continue(()) };
            newest = newest.max(past_second(&event));
            ControlFlow::Break(())
        })?;
    }
    Ok(newest)
}

impl Dialog {
    fn why(source: &Source, event: &Event) -> Self {
        let explained = source.open().and_then(|logs| match source {
            Source::Local(home) => why::explain(home, &logs, event, false),
            Source::Files(_) => platform::explain(&logs, event, false),
        });
        Self::new(explained.map(|text| (text, None)))
    }

    fn allow(home: &Home, event: &Event) -> Self {
        let planned = log::open_all(home).and_then(|logs| allow::plan(home, &logs, event, None));
        Self::new(planned)
    }

    fn new(result: anyhow::Result<(String, Option<PendingGrant>)>) -> Self {
        let (text, pending) = result.unwrap_or_else(|error| (output::wrap(&format!("{error:#}")), None));
        Self { text, pending, ..Self::default() }
    }
}
