//! Starts the services of a project in dependency order, and follows them in the foreground.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nova_agent::console::LineReader;
use nova_local::home::Home;
use nova_local::{records, volume};
use nova_local_api::{State, Workload, WorkloadStatus};
use tokio::signal::unix::{SignalKind, signal};

use super::ownership::ProjectLock;
use super::project::PlannedService;
use super::service::Condition;
use super::sharing;
use crate::lifecycle::{self, is_active};
use crate::terminal::write_output;
use crate::{observe, output, run};

/// Delay between checks of the services' states and logs.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of reads from one log in a row, so that a flood starves neither the others nor Ctrl-C.
const MAX_READS: usize = 40;
/// Exit code of a process that was interrupted by `SIGINT`.
const EXIT_INTERRUPTED: i32 = 130;

/// Set when a foreground `nova up` must stop its services.
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// The services that this command has started or found running.
pub(super) struct Runner<'a> {
    home: &'a Home,
    services: Vec<RunningService>,
    /// Width of the log prefixes. `None` if logs are not printed.
    prefix_width: Option<usize>,
}

struct RunningService {
    key: String,
    workload: Workload,
    depth: usize,
    log: LineReader,
    has_ended: bool,
    /// Whether this command has created its workload.
    is_new: bool,
    /// Restarts that happened before this command.
    earlier_restarts: u32,
}

impl<'a> Runner<'a> {
    pub(super) fn detached(home: &'a Home) -> Self {
        Self { home, services: Vec::new(), prefix_width: None }
    }

    /// Starts the services and prints their output until all have exited, or until a signal stops them.
    pub(super) fn run_in_foreground(
        home: &'a Home,
        plan: Vec<PlannedService>,
        lock: ProjectLock,
    ) -> anyhow::Result<()> {
        watch_signals().context("failed to install signal handlers")?;

        let prefix_width = plan.iter().map(|planned| planned.draft.workload.short_name().len()).max();
        let mut runner = Self { prefix_width, ..Self::detached(home) };

        let mut result = runner.start(plan, lock);
        if result.is_ok() {
            result = runner.follow();
        }
        if IS_INTERRUPTED.load(Ordering::Relaxed) {
            output::note("nova: stopping the services; press Ctrl-C again to stop waiting");
            result = runner.stop();
        }

        runner.print_logs()?;
        for service in &runner.services {
            observe::print_summary(home, &service.workload)?;
        }

        result
    }

    /// Returns, and unlocks the project, once all services have started.
    pub(super) fn start(&mut self, plan: Vec<PlannedService>, _lock: ProjectLock) -> anyhow::Result<()> {
        for planned in plan {
            let key = planned.service.key.clone();
            self.start_service(planned).with_context(|| format!("failed to start service {key}"))?;
        }

        let keys: Vec<String> = self.services.iter().map(|service| service.key.clone()).collect();
        for key in &keys {
            self.wait_for(key, Condition::Started)?;
        }

        Ok(())
    }

    /// Waits until the services in `with_healthcheck` are healthy, and fails if any other has exited with an error
    /// or has restarted.
    pub(super) fn wait_until_ready(&mut self, with_healthcheck: &[String]) -> anyhow::Result<()> {
        for key in with_healthcheck {
            self.wait_for(key, Condition::Healthy)?;
        }

        for RunningService { workload: workload @ Workload { name, .. }, earlier_restarts, .. } in &self.services {
            let status = self.checked_status(workload)?;
            ensure!(!status.is_oom_killed, "{}", output::out_of_memory(workload));

            if let State::Exited { exit_code: code @ 1.., .. } | State::Restarting { exit_code: Some(code @ 1..) } =
                status.state
            {
                bail!("{name} exited with code {code}; see `nova logs {name}`");
            }

            ensure!(
                status.restart_count <= *earlier_restarts,
                "{name} has exited and restarted; see `nova logs {name}`"
            );
        }

        Ok(())
    }

    fn checked_status(&self, workload: &Workload) -> anyhow::Result<WorkloadStatus> {
        let status = lifecycle::status(self.home, workload)?;
        lifecycle::check_boot(workload, &status)?;
        Ok(status)
    }

    fn start_service(&mut self, mut planned: PlannedService) -> anyhow::Result<()> {
        let mut must_restart = false;
        for (key, dependency) in &planned.service.depends_on {
            match self.wait_for(key, dependency.condition) {
                Err(error) if !dependency.is_required && !IS_INTERRUPTED.load(Ordering::Relaxed) => {
                    output::note(&format!("nova: warning: {error:#}"));
                }
                result => result?,
            }
            must_restart |= dependency.restarts && self.service(key)?.is_new;
        }

        for source in &planned.service.volumes_from {
            sharing::copy_anonymous(&mut planned.draft.workload, source, &self.service(&source.service)?.workload);
        }
        self.launch(planned, must_restart)
    }

    fn service(&self, key: &str) -> anyhow::Result<&RunningService> {
        self.services.iter().find(|service| service.key == key).with_context(|| format!("{key} was not started"))
    }

    /// Fails if a service has ended for lack of memory.
    pub(super) fn check_memory(&self) -> anyhow::Result<()> {
        for RunningService { workload, .. } in &self.services {
            ensure!(!lifecycle::status(self.home, workload)?.is_oom_killed, "{}", output::out_of_memory(workload));
        }
        Ok(())
    }

    fn wait_for(&mut self, key: &str, condition: Condition) -> anyhow::Result<()> {
        let workload = self.service(key)?.workload.clone();
        let name = &workload.name;
        loop {
            let status = self.checked_status(&workload)?;
            let problem = match (status.state, condition) {
                (State::Exited { error: Some(error), .. }, _) => format!("failed: {error}"),
                (State::Running { .. } | State::Restarting { .. } | State::Exited { .. }, Condition::Started)
                | (State::Running { is_healthy: Some(true), .. }, Condition::Healthy)
                | (State::Exited { exit_code: 0, .. }, Condition::Completed) => return Ok(()),
                (State::Running { is_healthy: Some(false), .. }, Condition::Healthy) => "is unhealthy".to_owned(),
                (State::Exited { exit_code, .. }, _)
                | (State::Restarting { exit_code: Some(exit_code) }, Condition::Healthy) => {
                    format!("exited with code {exit_code}")
                }
                _ => {
                    self.pause()?;
                    continue;
                }
            };

            ensure!(!status.is_oom_killed, "{}", output::out_of_memory(&workload));
            bail!("{name} {problem}; see `nova logs {name}`");
        }
    }

    /// Creates the service's workload, or reuses one with the same hash.
    fn launch(&mut self, planned: PlannedService, must_restart: bool) -> anyhow::Result<()> {
        let home = self.home;
        let existing = records::list(home)?.into_iter().find(|workload| planned.owns(workload));
        let is_reusable = existing.as_ref().is_some_and(|workload| planned.can_reuse(workload));

        let PlannedService { service, mut draft, .. } = planned;
        let name = draft.workload.short_name().to_owned();

        // Before the old workload is removed, which then keeps running if this fails.
        if let Some(ownership) = &draft.ownership {
            volume::apply_ownership(home, ownership, &mut draft.workload)?;
        }

        let mut earlier_restarts = 0;
        let (workload, log) = match existing {
            Some(workload) if is_reusable => {
                if must_restart {
                    lifecycle::stop_one(home, &workload)?;
                }

                let mut log = LineReader::new(&home.container_dir(&workload.pod_uid));
                if self.prefix_width.is_some() {
                    log.skip_existing()?;
                }

                let action = if is_active(home, &workload)? { "running" } else { "starting" };
                output::note(&format!("{name}: {action}"));
                lifecycle::start_one(home, &workload)?;

                earlier_restarts = lifecycle::status(home, &workload)?.restart_count;
                (workload, log)
            }
            existing => {
                let action = if existing.is_some() { "recreating" } else { "creating" };
                output::note(&format!("{name}: {action}"));
                if let Some(outdated) = existing {
                    lifecycle::stop_one(home, &outdated)?;
                    lifecycle::remove(home, &outdated, false)?;
                }

                let new = run::create(home, draft)?;
                lifecycle::boot(home, &new.workload, 0)?;

                let workload = new.workload;
                let log = LineReader::new(&home.container_dir(&workload.pod_uid));
                (workload, log)
            }
        };

        self.services.push(RunningService {
            key: service.key,
            workload,
            depth: service.depth,
            log,
            has_ended: false,
            is_new: !is_reusable,
            earlier_restarts,
        });

        ensure!(!IS_INTERRUPTED.load(Ordering::Relaxed), "interrupted");
        Ok(())
    }

    fn follow(&mut self) -> anyhow::Result<()> {
        while self.services.iter().any(|service| !service.has_ended) {
            self.pause()?;
        }
        self.check_memory()
    }

    /// Stops each service before its dependencies.
    fn stop(&mut self) -> anyhow::Result<()> {
        let mut order: Vec<_> = self.services.iter().map(|service| (service.depth, service.workload.clone())).collect();
        order.sort_by_key(|(depth, _)| Reverse(*depth));

        for level in order.chunk_by(|a, b| a.0 == b.0) {
            let workloads: Vec<_> = level.iter().map(|(_, workload)| workload.clone()).collect();
            lifecycle::stop_all(self.home, &workloads)?;
            self.print_logs()?;
        }
        Ok(())
    }

    fn pause(&mut self) -> anyhow::Result<()> {
        self.print_logs()?;
        ensure!(!IS_INTERRUPTED.load(Ordering::Relaxed), "interrupted");
        sleep(POLL_INTERVAL);
        Ok(())
    }

    /// Prints new output, and reports the services that have ended.
    fn print_logs(&mut self) -> anyhow::Result<()> {
        let Some(width) = self.prefix_width else { return Ok(()) };

        for RunningService { workload, log, has_ended, .. } in &mut self.services {
            let name = workload.short_name();
            let WorkloadStatus { state, is_oom_killed, .. } = lifecycle::status(self.home, workload)?;

            for _ in 0..MAX_READS {
                let Some(lines) = log.read()? else { break };
                for line in lines {
                    print_line(name, width, &line.data);
                }
            }

            let had_ended = *has_ended;
            *has_ended = !state.is_active();
            if *has_ended && !had_ended {
                for line in log.take_partial() {
                    print_line(name, width, &line.data);
                }
                output::note(&match state {
                    State::Exited { exit_code, .. } => format!("{name}: exited with code {exit_code}"),
                    State::Failed { error } => format!("{name}: failed: {error}"),
                    _ => format!("{name}: stopped"),
                });
                if is_oom_killed {
                    output::note(&output::out_of_memory(workload));
                }
            }
        }

        Ok(())
    }
}

/// Prints a line of a service. A closed stdout stops the services.
fn print_line(name: &str, width: usize, line: &[u8]) {
    if write_output(false, format_line(name, width, line).as_bytes()).is_err() {
        IS_INTERRUPTED.store(true, Ordering::Relaxed);
    }
}

/// Escapes control characters, with which a service could overwrite its prefix and speak for another.
pub(super) fn format_line(name: &str, width: usize, line: &[u8]) -> String {
    let mut text = format!("{name:width$} | ");
    for c in String::from_utf8_lossy(line).trim_end_matches(['\r', '\n']).chars() {
        if c.is_control() && c != '\t' { text.extend(c.escape_default()) } else { text.push(c) }
    }
    text + "\n"
}

/// Sets [`IS_INTERRUPTED`] at the first signal, and exits at the second.
fn watch_signals() -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let _context = runtime.enter();
        let mut signals = signal(kind)?;
        runtime.spawn(async move {
            while signals.recv().await.is_some() {
                if IS_INTERRUPTED.swap(true, Ordering::Relaxed) {
                    std::process::exit(EXIT_INTERRUPTED);
                }
            }
        });
    }

    thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(())
}
