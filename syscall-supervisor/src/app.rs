//! Daemon startup. Privileges are dropped before any thread starts or any untrusted input is read.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::admin::{self, AdminSocket};
use nova_daemon::audit::{self, AuditLog, LogDescription, RecordBuffer};
use nova_daemon::component::{Component, ComponentRegistry};
use nova_daemon::files::parent_dir;
use nova_daemon::guest::VsockListener;
use nova_daemon::metrics::MetricsSnapshot;
use nova_daemon::metrics_server::MetricsServer;
use nova_daemon::pressure::AcceptPressure;
use nova_daemon::process::privileges::{self, CapabilitySet};
use nova_daemon::process::{ShutdownSignal, watchdog};
use nova_daemon::sandbox::{self, Confinement, Sandbox};
use nova_profile::store::ProfileStore;
use nova_proto::admin::Problem;
use nova_syscall_config::Config;
use serde::Serialize;

use crate::admin::AdminState;
use crate::decider::SyscallDecider;
use crate::endpoints;
use crate::guests::GuestRegistry;

/// A fatal error during startup or shutdown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AppError {
    #[error("failed to raise the open file limit")]
    FileLimit(#[source] io::Error),
    #[error(transparent)]
    Privileges(#[from] privileges::PrivilegeError),
    #[error(transparent)]
    Sandbox(#[from] sandbox::SandboxError),
    #[error("failed to start the async runtime")]
    Runtime(#[source] io::Error),
    #[error("{}: {error}; make it writable by the daemon's user", path.display())]
    Audit { path: PathBuf, error: io::Error },
    #[error("AF_VSOCK port {port}: {error}; is vhost_vsock loaded?")]
    Vsock { port: u32, error: io::Error },
    #[error(transparent)]
    AdminSocket(#[from] admin::AdminSocketError),
    #[error(transparent)]
    Io(io::Error),
    #[error("the last audit records may be missing")]
    AuditRecordsLost,
}

/// Runs the daemon until it receives a shutdown signal.
pub(crate) fn run(config: &Config) -> Result<(), AppError> {
    if let Some(interval) = config.file_poll_interval {
        nova_daemon::file_watch::set_idle_interval(interval);
    }

    privileges::raise_file_limit().map_err(AppError::FileLimit)?;
    privileges::drop(CapabilitySet::empty(), config.run_as)?;
    let confinement = build_sandbox(config).enter()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.map_err(AppError::Runtime)?.block_on(serve(config, confinement))
}

/// Lists everything that this daemon opens after startup.
fn build_sandbox(config: &Config) -> Sandbox {
    let mut sandbox = Sandbox::new(&config.sandbox);
    let profiles = &config.profiles;
    for path in [&config.endpoints, &profiles.dir, &profiles.keys].into_iter().chain(&profiles.bundle) {
        sandbox.read(path);
    }

    if let Some(file) = &profiles.serials {
        sandbox.write(file);
    }
    if let Some(dir) = &config.recordings {
        sandbox.write_beneath(dir);
    }

    sandbox.log(&config.audit.file, config.audit.limits.rotate_bytes.is_some());
    sandbox.listen(&config.socket);
    sandbox.listen_beneath(&config.guests.root);
    sandbox
}

/// Validates the files and directories that the configuration refers to.
pub(crate) fn check_files(config: &Config) -> Vec<String> {
    let profiles = ProfileStore::new(&config.profiles, &config.node);
    let mut diagnostics: Vec<_> = profiles.refresh().iter().map(ToString::to_string).collect();
    diagnostics.extend(profiles.ignored());
    let sandbox_check = sandbox::check(&config.sandbox, privileges::final_uid(config.run_as));
    diagnostics.extend(sandbox_check.err().map(|error| error.to_string()));

    match endpoints::read(&config.endpoints, &config.node) {
        Ok(file) => diagnostics.extend(file.errors.iter().map(ToString::to_string)),
        Err(error) => diagnostics.push(error.to_string()),
    }

    let audit_file = &config.audit.file;
    let dirs = [("[guests] root", config.guests.root.as_path()), ("[audit] file", parent_dir(audit_file))];
    for (key, path) in dirs.into_iter().chain(config.recordings.as_deref().map(|dir| ("[recording] dir", dir))) {
        if !path.is_dir() {
            diagnostics.push(format!("{} is not a directory, but {key} requires one; create it", path.display()));
        }
    }

    if let Ok(Err(error)) = std::fs::metadata(audit_file).map(|metadata| audit::check_file_type(metadata.file_type())) {
        diagnostics.push(format!("{}: {error}; configure a different file", audit_file.display()));
    }

    diagnostics
}

async fn serve(config: &Config, confinement: Confinement) -> Result<(), AppError> {
    let mut shutdown = ShutdownSignal::install().map_err(AppError::Io)?;
    let impact = if config.audit.required {
        "all supervised syscalls are denied until it is writable"
    } else {
        "syscalls continue unaudited"
    };

    let description = LogDescription { name: "the audit log", impact };
    let log = AuditLog::open_chained(&config.audit.file, config.audit.limits, description)
        .map_err(|error| AppError::Audit { path: config.audit.file.clone(), error })?;

    // Write a record now to find out whether the log is writable before the first syscall arrives.
    let time = humantime::format_rfc3339_micros(SystemTime::now()).to_string();
    log.record(&StartedRecord { time, node: &config.node, kind: "started" });
    let _ = log.flush(&mut RecordBuffer::default());
    let profiles = Arc::new(ProfileStore::new(&config.profiles, &config.node));
    let required_log = config.audit.required.then(|| log.clone());
    let decider = Arc::new(SyscallDecider::new(&profiles, config.record, config.hold, required_log));
    let pressure = AcceptPressure::default();
    let guests = GuestRegistry::new(config, &decider, &log, &pressure);

    // Load profiles before accepting guests, so that none is rejected for a profile that is still loading.
    for diagnostic in profiles.refresh_and_persist() {
        tracing::error!("profiles: {diagnostic}");
    }

    if config.guests.vsock {
        let listener = VsockListener::bind(config.guests.port)
            .map_err(|error| AppError::Vsock { port: config.guests.port, error })?;
        tokio::spawn(Arc::clone(&guests).accept_vsock(listener));
    }

    let audit_component = AuditComponent { log: log.clone(), required: config.audit.required };
    let components: [Arc<dyn Component>; 5] =
        [profiles, Arc::clone(&guests) as _, Arc::new(audit_component), Arc::new(pressure), Arc::new(confinement)];

    let metrics = config.metrics.clone().map(|config| {
        let guests = Arc::clone(&guests);
        // The server shares its runtime with the guests' tasks, so any response proves liveness.
        MetricsServer::new(config, move |ip| guests.is_workload_address(ip), || async { true })
    });

    let registry =
        ComponentRegistry::new(components.into_iter().chain(metrics.clone().map(|server| server as _)).collect());
    if let Some(server) = metrics {
        let guests = Arc::clone(&guests);
        let registry = Arc::clone(&registry);
        tokio::spawn(async move {
            // Until then, the server could not tell workloads from other clients.
            guests.until_loaded().await;
            server.run(registry).await;
        });
    }

    tokio::spawn(Arc::clone(&registry).watch());
    tokio::spawn(Arc::clone(&guests).flush_journals());
    let socket = AdminSocket::bind(&config.socket)?;

    let admin = AdminState {
        node: config.node.clone(),
        components: registry,
        guests: Arc::clone(&guests),
        decider,
        log_path: config.audit.file.clone(),
    };

    let handler = move |request| admin.handle(request);
    watchdog::notify_ready();
    admin::serve(&socket, handler, shutdown.wait()).await.map_err(AppError::Io)?;
    watchdog::notify_stopping();
    guests.close();

    match log.flush(&mut RecordBuffer::default()) {
        Some(0) => Ok(()),
        _ => Err(AppError::AuditRecordsLost),
    }
}

/// The first audit record written by this process.
#[derive(Serialize)]
struct StartedRecord<'a> {
    time: String,
    node: &'a str,
    kind: &'a str,
}

/// Reports the audit log's health and metrics.
struct AuditComponent {
    log: AuditLog,
    required: bool,
}

impl Component for AuditComponent {
    fn name(&self) -> String {
        "audit".to_owned()
    }

    fn is_required(&self) -> bool {
        self.required
    }

    fn problem(&self) -> Option<Problem> {
        let remedy = "free up disk space, or make it writable by the daemon's user";
        self.log.problem().map(|problem| Problem::new(problem.code, format!("{problem}; {remedy}")))
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        // If the log is required, this is already reported as the component's problem.
        let problem = if self.required { None } else { self.problem() };
        let warning =
            problem.map(|problem| Problem::new(problem.code, format!("the audit log cannot be written: {problem}")));
        warning.into_iter().chain(self.log.warning()).collect()
    }

    fn collect_metrics(&self, metrics: &mut MetricsSnapshot) {
        let help = "Audit records that could not be written.";
        metrics.counter("nova_syscall_audit_lost_total", help, &[], self.log.lost());
    }
}
