//! `nova top`: traffic and denials, derived from the audit logs.

mod model;
mod requests;
mod view;

use std::io::{IsTerminal, stdin, stdout};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};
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
use super::log;
use super::why;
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
}

struct Top {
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
    #[serde(flatten)]
    state: State,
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
    ensure!(
        args.json || (stdin().is_terminal() && stdout().is_terminal()),
        "top needs a terminal: use `nova top --json` for one snapshot, or `nova observe --follow`"
    );

    let mut top = Top::open(home)?;
    if args.json {
        let denials = top.model.denials.iter().map(|denial| &denial.event).map(|event| {
            json!({
                "short_id": event.id(), "time": event.time(), "workload": event.workload(),
                "verdict": event.record().verdict(), "reason": event.reason_label(), "call": event.call(),
                "count": event.count(),
            })
        });

        let denials: Vec<_> = denials.collect();
        return output::print_json(&json!({"window_s": WINDOW_SECS, "workloads": top.rows, "denials": denials}));
    }

    restore_on_signal_or_panic()?;
    let result = top.interact(home);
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
    fn open(home: &Home) -> anyhow::Result<Self> {
        let logs = log::open_all(home)?;
        let mut model = Model::default();
        let now = now_ms() / 1000;
        let workloads = records::list(home)?;
        model.track(workloads.iter().map(|workload| workload.pod_uid.as_str()), now);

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

        let mut top = Self { logs, model, rows: Vec::new(), is_node_running: false, dialog: None };
        top.refresh(home)?;
        Ok(top)
    }

    fn refresh(&mut self, home: &Home) -> anyhow::Result<()> {
        let workloads = node::local(home).list(&LabelSelector::default())?;
        let now = now_ms() / 1000;
        self.model.track(workloads.iter().map(|info| info.workload.pod_uid.as_str()), now);
        log::open_added(home, &mut self.logs);

        for log in &mut self.logs {
            log.poll(|line| {
                if let Some(event) = Event::parse(line) {
                    self.model.count(&event, now);
                    self.model.list(event, false);
                }
            })?;
        }

        self.rows.clear();
        for WorkloadInfo { workload, status } in workloads {
            let state = status.state;
            let stats = self.model.stats(&workload.pod_uid, now.saturating_sub(workload.created_at / 1000));
            if state.is_active() || stats.inbound_per_s + stats.outbound_per_s > 0.0 {
                self.rows.push(Row { name: workload.spec.name, state, stats });
            }
        }

        self.is_node_running = !pid_file::is_stopped(home);
        Ok(())
    }

    fn interact(&mut self, home: &Home) -> anyhow::Result<()> {
        let mut terminal = ratatui::try_init().context("failed to set up the terminal")?;
        let mut refreshed = Instant::now();
        loop {
            terminal.draw(|frame| view::draw(frame, self))?;

            // A key is handled before new records, so it applies to the screen as it was drawn.
            if event::poll(REFRESH_INTERVAL.saturating_sub(refreshed.elapsed()))?
                && let Some(key) = event::read()?.as_key_press_event()
                && self.handle_key(home, key).is_break()
            {
                return Ok(());
            }

            if refreshed.elapsed() >= REFRESH_INTERVAL {
                self.refresh(home)?;
                refreshed = Instant::now();
            }
        }
    }

    fn handle_key(&mut self, home: &Home, key: KeyEvent) -> ControlFlow<()> {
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
            (Some(Dialog { pending: Some(grant), is_end_visible: true, .. }), KeyCode::Char('y')) => {
                let applied = grant.apply(home);
                self.dialog = Some(Dialog::new(applied.map(|text| (text, None))));
            }
            (Some(dialog), _) => dialog.scroll = dialog.scroll.saturating_add_signed(rows),
            (None, KeyCode::Esc) => self.model.deselect(),
            (None, KeyCode::Enter | KeyCode::Char('w')) => {
                self.dialog = self.model.select(0).map(|event| Dialog::why(home, event));
            }
            (None, KeyCode::Char('a')) => {
                self.dialog = self.model.select(0).map(|event| Dialog::allow(home, event));
            }
            (None, _) if rows != 0 => _ = self.model.select(rows),
            (None, _) => {}
        }

        ControlFlow::Continue(())
    }
}

impl Dialog {
    fn why(home: &Home, event: &Event) -> Self {
        let explained = log::open_all(home).and_then(|logs| why::explain(home, &logs, event, false));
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
