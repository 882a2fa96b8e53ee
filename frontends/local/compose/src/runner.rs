//! Starts the services of a project in dependency order, and follows them in the foreground.

use std::cmp::Reverse;
use std::io;
use std::thread::sleep;
use std::time::Duration;

use nova_agent::console::LineReader;
use nova_local::home::StateError;
use nova_local::records;
use nova_local::volume::{self, VolumeError};
use nova_local_api::{State, Workload, WorkloadStatus};
use nova_local_client::{CreateError, LifecycleError, LocalNode, OutOfMemoryError, check_boot, create};

use crate::event::{Event, Observer, ServiceStep};
use crate::ownership::ProjectLock;
use crate::project::PlannedService;
use crate::service::Condition;
use crate::sharing;
use crate::up::ReadyProject;

/// Delay between checks of the services' states and logs.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of reads from one log in a row, so that a flood starves neither the others nor Ctrl-C.
const MAX_READS: usize = 40;

/// The services of a project that this process has started or found running.
pub struct Runner<'a> {
    node: &'a LocalNode,
    observer: &'a dyn Observer,
    services: Vec<RunningService>,
    /// Whether the observer receives the services' output.
    is_attached: bool,
}

/// A service that has not started, or has not stayed up. Each `name` is that of a workload.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("failed to start service {key}: {cause}")]
    Start { key: String, cause: Box<RunError> },
    #[error("{name} exited with code {code}; see `nova logs {name}`")]
    Exited { name: String, code: u8 },
    #[error("{name} has exited and restarted; see `nova logs {name}`")]
    Restarted { name: String },
    #[error("{key} was not started")]
    NotStarted { key: String },
    #[error("interrupted")]
    Interrupted,
    #[error(transparent)]
    OutOfMemory(OutOfMemoryError),
    #[error("{name} failed: {error}; see `nova logs {name}`")]
    Failed { name: String, error: String },
    #[error("{name} is unhealthy; see `nova logs {name}`")]
    Unhealthy { name: String },
    #[error(transparent)]
    Create(#[from] CreateError),
    #[error(transparent)]
    Lifecycle(#[from] LifecycleError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Log(#[from] io::Error),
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
    /// Creates a runner without services.
    pub fn new(node: &'a LocalNode, observer: &'a dyn Observer) -> Self {
        Self { node, observer, services: Vec::new(), is_attached: false }
    }

    /// Starts the services, and returns once they have started or, if `waits`, once their health checks pass.
    pub fn run_detached(&mut self, project: ReadyProject, waits: bool) -> Result<(), RunError> {
        self.start(project.services, project.lock)?;
        if waits {
            self.wait_until_ready(&project.with_healthcheck)?;
        }

        self.check_memory()
    }

    /// Starts the services and reports their output until all have exited. Stops them if the observer is interrupted.
    pub fn run_attached(&mut self, project: ReadyProject) -> Result<(), RunError> {
        self.is_attached = true;

        let mut result = self.start(project.services, project.lock);
        if result.is_ok() {
            result = self.follow();
        }

        if self.observer.is_interrupted() {
            self.observer.report(Event::Stopping);
            return self.stop();
        }
        result
    }

    /// Reports new output and the services that have ended. Call it after [`Self::run_attached`] for the last lines.
    pub fn report_output(&mut self) -> Result<(), RunError> {
        if !self.is_attached {
            return Ok(());
        }

        for service in &mut self.services {
            let status = self.node.status(&service.workload)?;
            service.report(&status, self.observer)?;
        }
        Ok(())
    }

    /// Returns the workloads of the services that have been started.
    pub fn workloads(&self) -> impl Iterator<Item = &Workload> {
        self.services.iter().map(|service| &service.workload)
    }

    /// Returns, and unlocks the project, once all services have started.
    fn start(&mut self, plan: Vec<PlannedService>, _lock: ProjectLock) -> Result<(), RunError> {
        for planned in plan {
            let key = planned.service.key.clone();
            self.start_service(planned).map_err(|cause| RunError::Start { key, cause: Box::new(cause) })?;
        }

        let keys: Vec<String> = self.services.iter().map(|service| service.key.clone()).collect();
        for key in &keys {
            self.wait_for(key, Condition::Started)?;
        }

        Ok(())
    }

    /// Waits until the services in `with_healthcheck` are healthy, and fails if any other has exited with an error
    /// or has restarted.
    fn wait_until_ready(&mut self, with_healthcheck: &[String]) -> Result<(), RunError> {
        for key in with_healthcheck {
            self.wait_for(key, Condition::Healthy)?;
        }

        for RunningService { workload, earlier_restarts, .. } in &self.services {
            let name = &workload.name;
            let status = self.checked_status(workload)?;
            if status.is_oom_killed {
                return Err(RunError::OutOfMemory(OutOfMemoryError::new(workload)));
            }

            if let State::Exited { exit_code: code @ 1.., .. } | State::Restarting { exit_code: Some(code @ 1..) } =
                status.state
            {
                return Err(RunError::Exited { name: name.clone(), code });
            }

            if status.restart_count > *earlier_restarts {
                return Err(RunError::Restarted { name: name.clone() });
            }
        }

        Ok(())
    }

    fn checked_status(&self, workload: &Workload) -> Result<WorkloadStatus, RunError> {
        let status = self.node.status(workload)?;
        check_boot(workload, &status)?;
        Ok(status)
    }

    fn start_service(&mut self, mut planned: PlannedService) -> Result<(), RunError> {
        let mut must_restart = false;
        for (key, dependency) in &planned.service.depends_on {
            match self.wait_for(key, dependency.condition) {
                Err(error) if !dependency.is_required && !self.observer.is_interrupted() => {
                    self.observer.report(Event::Warning(&error.to_string()));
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

    fn service(&self, key: &str) -> Result<&RunningService, RunError> {
        self.services
            .iter()
            .find(|service| service.key == key)
            .ok_or_else(|| RunError::NotStarted { key: key.to_owned() })
    }

    /// Fails if a service has ended for lack of memory.
    fn check_memory(&self) -> Result<(), RunError> {
        for RunningService { workload, .. } in &self.services {
            if self.node.status(workload)?.is_oom_killed {
                return Err(RunError::OutOfMemory(OutOfMemoryError::new(workload)));
            }
        }
        Ok(())
    }

    fn wait_for(&mut self, key: &str, condition: Condition) -> Result<(), RunError> {
        let workload = &self.service(key)?.workload.clone();
        let name = &workload.name;
        loop {
            let status = self.checked_status(workload)?;
            let problem = match (status.state, condition) {
                (State::Exited { error: Some(error), .. }, _) => RunError::Failed { name: name.clone(), error },
                (State::Running { .. } | State::Restarting { .. } | State::Exited { .. }, Condition::Started)
                | (State::Running { is_healthy: Some(true), .. }, Condition::Healthy)
                | (State::Exited { exit_code: 0, .. }, Condition::Completed) => return Ok(()),
                (State::Running { is_healthy: Some(false), .. }, Condition::Healthy) => {
                    RunError::Unhealthy { name: name.clone() }
                }
                (State::Exited { exit_code, .. }, _)
                | (State::Restarting { exit_code: Some(exit_code) }, Condition::Healthy) => {
                    RunError::Exited { name: name.clone(), code: exit_code }
                }
                _ => {
                    self.pause()?;
                    continue;
                }
            };

            if status.is_oom_killed {
                return Err(RunError::OutOfMemory(OutOfMemoryError::new(workload)));
            }

            return Err(problem);
        }
    }

    /// Creates the service's workload, or reuses one with the same hash.
    fn launch(&mut self, planned: PlannedService, must_restart: bool) -> Result<(), RunError> {
        let node = self.node;
        let existing = records::list(node.home())?.into_iter().find(|workload| planned.owns(workload));
        let is_reusable = existing.as_ref().is_some_and(|workload| planned.can_reuse(workload));

        let PlannedService { service, mut draft, .. } = planned;
        let name = draft.workload.short_name().to_owned();

        // Before the old workload is removed, which then keeps running if this fails.
        if let Some(ownership) = &draft.ownership {
            volume::apply_ownership(node.home(), ownership, &mut draft.workload)?;
        }

        let mut earlier_restarts = 0;
        let (workload, log) = match existing {
            Some(workload) if is_reusable => {
                if must_restart {
                    node.stop(&workload)?;
                }

                let mut log = LineReader::new(&node.home().container_dir(&workload.pod_uid));
                if self.is_attached {
                    log.skip_existing()?;
                }

                let step = if node.is_active(&workload)? { ServiceStep::Running } else { ServiceStep::Starting };
                self.observer.report(Event::Service { name: &name, step });
                node.start(&workload)?;

                earlier_restarts = node.status(&workload)?.restart_count;
                (workload, log)
            }
            existing => {
                let step = if existing.is_some() { ServiceStep::Recreating } else { ServiceStep::Creating };
                self.observer.report(Event::Service { name: &name, step });
                if let Some(outdated) = existing {
                    node.stop(&outdated)?;
                    node.remove(&outdated, false)?;
                }

                let new = create(node, draft)?;
                node.boot(&new.workload, 0)?;

                let workload = new.workload;
                let log = LineReader::new(&node.home().container_dir(&workload.pod_uid));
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

        if self.observer.is_interrupted() {
            return Err(RunError::Interrupted);
        }
        Ok(())
    }

    fn follow(&mut self) -> Result<(), RunError> {
        while self.services.iter().any(|service| !service.has_ended) {
            self.pause()?;
        }
        self.check_memory()
    }

    /// Stops each service before its dependencies.
    fn stop(&mut self) -> Result<(), RunError> {
        let mut order: Vec<_> = self.services.iter().map(|service| (service.depth, service.workload.clone())).collect();
        order.sort_by_key(|(depth, _)| Reverse(*depth));

        for level in order.chunk_by(|a, b| a.0 == b.0) {
            let workloads: Vec<_> = level.iter().map(|(_, workload)| workload.clone()).collect();
            self.node.stop_all(&workloads)?;
            self.report_output()?;
        }
        Ok(())
    }

    fn pause(&mut self) -> Result<(), RunError> {
        self.report_output()?;
        if self.observer.is_interrupted() {
            return Err(RunError::Interrupted);
        }

        sleep(POLL_INTERVAL);
        Ok(())
    }
}

impl RunningService {
    fn report(&mut self, status: &WorkloadStatus, observer: &dyn Observer) -> io::Result<()> {
        let name = self.workload.short_name();
        for _ in 0..MAX_READS {
            let Some(lines) = self.log.read()? else { break };
            for line in lines {
                observer.report(Event::Output { name, line: &line.data });
            }
        }

        let had_ended = self.has_ended;
        self.has_ended = !status.state.is_active();
        if self.has_ended && !had_ended {
            for line in self.log.take_partial() {
                observer.report(Event::Output { name, line: &line.data });
            }
            observer.report(Event::Ended { workload: &self.workload, status });
        }

        Ok(())
    }
}
