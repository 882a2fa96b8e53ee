//! The `controller` command.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use clap::Args;
use ipnet::IpNet;
use nova_daemon::component::{Component, ComponentRegistry};
use nova_daemon::config::MetricsConfig;
use nova_daemon::error_chain::format_error_chain;
use nova_daemon::file_watch::PollTimer;
use nova_daemon::metrics::{Buckets, Histogram, MetricsSnapshot};
use nova_daemon::metrics_server::MetricsServer;
use nova_daemon::process::ShutdownSignal;
use nova_policy::controller::{
    DirectoryConfig, DirectoryController, DirectoryError, InputPaths, NodeId, Outcome, STATUS_FILE,
};
use nova_policy::publish::EngineKind;
use nova_proto::admin::Problem;
use tokio::task::{JoinError, spawn_blocking};

use super::{EXIT_HELD, files, time};

#[derive(Args)]
pub(super) struct ControllerArgs {
    /// Directory of rules files (*.yaml), or one file
    #[arg(long)]
    rules: PathBuf,
    /// Workload table: a directory of TENANT.yaml files, or one file
    #[arg(long)]
    workloads: PathBuf,
    /// Rego module in the package nova.site, which can only deny (repeatable)
    #[arg(long, value_name = "FILE")]
    site_rego: Vec<PathBuf>,
    /// Private key file (PKCS#8 PEM, mode 0600)
    #[arg(long)]
    key: PathBuf,
    /// Key ID under which verifiers know the public key
    #[arg(long)]
    key_id: String,
    /// Directory for the approved rules, the serial and status.json
    #[arg(long, value_name = "DIR")]
    state: PathBuf,
    /// Directory for the bundles, NODE/bundle.tar.gz
    #[arg(short, long, value_name = "DIR")]
    output: PathBuf,
    /// File of approver keys; holds every widening change for approval
    #[arg(long, value_name = "FILE", requires = "approvals")]
    approvers: Option<PathBuf>,
    /// Directory of approvals (*.json) written by `approve`
    #[arg(long, value_name = "DIR", requires = "approvers")]
    approvals: Option<PathBuf>,
    /// Also publish for this node if the table does not name it (repeatable)
    #[arg(long = "node", value_name = "ID")]
    nodes: Vec<NodeId>,
    /// Validity period of the bundles, such as 15m, 24h or 7d
    #[arg(long, default_value = "24h", value_parser = time::parse_duration)]
    expires: u64,
    /// Policy engine that nodes evaluate the bundles with
    #[arg(long, value_enum, default_value = "rego")]
    engine: EngineKind,
    /// Lab mode: allow loopback destinations
    #[arg(long)]
    lab: bool,
    /// Serve /metrics, /healthz and /readyz on this address
    #[arg(long, value_name = "IP:PORT", conflicts_with = "once")]
    metrics: Option<SocketAddr>,
    /// Network of the permitted scrapers (repeatable)
    #[arg(long, value_name = "CIDR", requires = "metrics", default_values = ["127.0.0.0/8", "::1/128"])]
    metrics_from: Vec<IpNet>,
    /// Reconcile once and exit
    #[arg(long)]
    once: bool,
    /// With --once, print the status as JSON
    #[arg(long, requires = "once")]
    json: bool,
}

/// Reports the outcomes of reconciliations as logs and metrics.
struct Reporter {
    status_file: PathBuf,
    approvals: PathBuf,
    stats: Mutex<Stats>,
}

#[derive(Default)]
struct Stats {
    last: Option<Outcome>,
    /// The error of the last reconciliation, if it failed as a whole.
    error: Option<String>,
    /// The warnings that were logged and still apply.
    warnings: BTreeSet<String>,
    written: u64,
    failures: u64,
    last_success: u64,
    duration: Histogram,
}

pub(super) fn run(args: ControllerArgs) -> anyhow::Result<ExitCode> {
    let ControllerArgs { rules, workloads, key, key_id, state, output, nodes, expires, engine, lab, .. } = args;
    nova_daemon::logging::init()?;

    // Later errors in this file only pause approvals, but at the start they are more likely a wrong path.
    args.approvers.as_deref().map(files::read_keys).transpose()?;
    let approvals = args.approvals.clone().unwrap_or_default();
    let reporter = Arc::new(Reporter { status_file: state.join(STATUS_FILE), approvals, stats: Mutex::default() });
    let paths = InputPaths { rules, workloads, site: args.site_rego, key, gate: args.approvers.zip(args.approvals) };

    let config = DirectoryConfig { state, output, nodes, key_id, lifetime: expires, engine, lab };
    let controller = DirectoryController::open(paths, config)?;
    if args.once {
        return run_once(controller, &reporter, args.json);
    }

    let metrics = args.metrics.map(|listen| MetricsConfig { listen, allow_from: args.metrics_from });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(serve(controller, reporter, metrics));

    // A reconciliation can be interrupted at any point, so there is no need to wait for one.
    runtime.shutdown_background();
    result.map(|()| ExitCode::SUCCESS)
}

fn run_once(mut controller: DirectoryController, reporter: &Reporter, json: bool) -> anyhow::Result<ExitCode> {
    controller.poll(true, time::now_ms());
    let outcome = controller.reconcile(time::now_ms())?;
    for warning in reporter.warnings_of(&outcome) {
        eprintln!("{warning}");
    }

    let status = &outcome.status;
    let written = outcome.written.len();
    let total = outcome.bundles.len();

    let held = status.held.len();
    let invalid = status.invalid_count() + status.problems.len();
    if json {
        println!("{}", String::from_utf8(controller.status_json(&outcome))?);
    } else {
        println!("{written} of {total} bundle(s) written, {held} held, {invalid} invalid");
    }

    anyhow::ensure!(status.failed.is_empty(), "failed to publish {} bundle(s)", status.failed.len());
    Ok(if held + invalid > 0 { ExitCode::from(EXIT_HELD) } else { ExitCode::SUCCESS })
}

async fn serve(
    controller: DirectoryController,
    reporter: Arc<Reporter>,
    metrics: Option<MetricsConfig>,
) -> anyhow::Result<()> {
    let mut shutdown = ShutdownSignal::install()?;
    if let Some(config) = metrics {
        let server = MetricsServer::new(config, |_| false, || async { true });
        tokio::spawn(server.run(ComponentRegistry::new(vec![Arc::clone(&reporter) as _])));
    }

    nova_daemon::process::watchdog::notify_ready();
    tokio::select! {
        () = shutdown.wait() => nova_daemon::process::watchdog::notify_stopping(),
        Err(error) = watch(controller, reporter) => return Err(error.into()),
    }

    Ok(())
}

/// Polls, plans and publishes until one of them panics.
async fn watch(mut controller: DirectoryController, reporter: Arc<Reporter>) -> Result<Infallible, JoinError> {
    let mut timer = PollTimer::default();

    // This only notes the versions, so that a file which is being written now is not read.
    controller.poll(false, time::now_ms());
    loop {
        let is_interrupted = Arc::new(AtomicBool::new(false));
        let publishing = spawn_blocking({
            let reporter = Arc::clone(&reporter);
            let is_interrupted = Arc::clone(&is_interrupted);
            move || publish(controller, &reporter, &is_interrupted)
        });

        let is_settled = timer.wait().await;
        is_interrupted.store(true, Ordering::Relaxed);
        let idle = publishing.await?;

        let reporter = Arc::clone(&reporter);
        controller = spawn_blocking(move || plan(idle, &reporter, is_settled)).await?;
    }
}

fn plan(mut controller: DirectoryController, reporter: &Reporter, is_settled: bool) -> DirectoryController {
    if controller.poll(is_settled, time::now_ms())
        && let Err(error) = controller.plan(time::now_ms())
    {
        reporter.record_failure(&error);
    }
    controller
}

fn publish(
    mut controller: DirectoryController,
    reporter: &Reporter,
    is_interrupted: &AtomicBool,
) -> DirectoryController {
    let result = controller.publish(|| is_interrupted.load(Ordering::Relaxed));
    match result.and_then(|()| controller.report()) {
        Ok(Some(outcome)) => reporter.record(outcome),
        Ok(None) => {}
        Err(error) => reporter.record_failure(&error),
    }
    controller
}

impl Reporter {
    fn record_failure(&self, error: &DirectoryError) {
        let message = format_error_chain(error);
        tracing::error!("failed to reconcile, retrying: {message}");

        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        stats.failures += 1;
        stats.error = Some(message);
    }

    fn record(&self, outcome: Outcome) {
        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        stats.duration.observe(&duration_buckets(), outcome.duration);
        stats.error = None;

        for (object, approver) in &outcome.status.approved {
            tracing::info!(object, approver, "change approved");
        }

        if !outcome.written.is_empty() {
            tracing::info!(
                written = outcome.written.len(),
                total = outcome.bundles.len(),
                pending = outcome.pending,
                duration = ?outcome.duration,
                "published bundles"
            );
        }

        let warnings = self.warnings_of(&outcome);
        for warning in warnings.difference(&stats.warnings) {
            tracing::warn!("{warning}");
        }

        stats.written += outcome.written.len() as u64;
        stats.failures += outcome.status.failed.len() as u64;

        if outcome.status.failed.is_empty() && outcome.pending == 0 {
            stats.last_success = outcome.time;
        }

        stats.warnings = warnings;
        stats.last = Some(outcome);
    }

    fn warnings_of(&self, Outcome { status, pending, bundles, .. }: &Outcome) -> BTreeSet<String> {
        let problems = status.objects.values().flat_map(|object| &object.problems).chain(&status.problems);
        let mut warnings: BTreeSet<_> = problems.map(ToString::to_string).collect();
        warnings.extend(status.failed.iter().map(|(id, error)| format!("failed to publish bundle {id}: {error}")));

        for held in &status.held {
            let risks = held.risks.iter().map(|risk| format!("{}: {}", risk.kind, risk.detail));
            let waits_for = held.waits_for.iter().map(|other| format!("waits for {other}"));
            let refused = held.refused.iter().map(|reason| format!("approval rejected: {reason}"));
            let reasons = risks.chain(waits_for).chain(refused).collect::<Vec<_>>().join("; ");

            let object = &held.object;
            let file = Path::new(&held.object.replace('/', "-")).with_extension("json");
            warnings.insert(format!(
                "{object} is held ({reasons}); approve it with: nova-policy approve --held {} --object {object} \
                 --key KEY --key-id ID -o {}",
                self.status_file.display(),
                self.approvals.join(file).display()
            ));
        }

        if bundles.is_empty() && *pending == 0 && status.failed.is_empty() {
            warnings.insert("no bundles: set `node` in the workload table, or pass --node".to_owned());
        }

        warnings
    }
}

/// Returns buckets from 25 ms to 51 s.
fn duration_buckets() -> Buckets {
    Buckets(std::array::from_fn(|index| 25_000 << index))
}

impl Component for Reporter {
    fn name(&self) -> String {
        "controller".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<Problem> {
        let stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        match (&stats.error, &stats.last) {
            (Some(error), _) => Some(Problem::other(error)),
            (None, None) => Some(Problem::other("the first reconciliation is running")),
            (None, Some(_)) => None,
        }
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        let stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        let name = |suffix| format!("nova_controller_{suffix}");
        snapshot.counter(&name("bundles_written_total"), "Bundles written.", &[], stats.written);
        snapshot.counter(&name("failures_total"), "Failed bundles and reconciliations.", &[], stats.failures);
        let help = "Duration of a reconciliation.";
        snapshot.histogram(&name("reconcile_duration_seconds"), help, &[], &duration_buckets(), &stats.duration);
        let mut gauge = |suffix, help, value| snapshot.gauge(&name(suffix), help, &[], value);
        gauge("last_success_timestamp_seconds", "Last reconciliation without failures.", stats.last_success);
        let Some(Outcome { status, bundles, .. }) = &stats.last else { return };
        gauge("held_objects", "Changes that wait for approval.", status.held.len() as u64);
        gauge("invalid_objects", "Objects whose declaration is invalid.", status.invalid_count() as u64);
        gauge("rules_with_warnings", "Valid rules that do not fit the workload table.", status.warning_count() as u64);
        gauge("rules_over_limit", "Rules that are omitted because of a limit.", status.over_limit_count() as u64);
        gauge("input_errors", "Errors in input files that belong to no object.", status.problems.len() as u64);
        gauge("bundles", "Bundles in the output directory.", bundles.len() as u64);

        if let Some(expires) = bundles.values().map(|bundle| bundle.expires).min() {
            gauge("earliest_expiry_timestamp_seconds", "First expiry of any bundle.", expires);
        }

        for (id, bundle) in bundles {
            snapshot.gauge(&name("bundle_serial"), "Serial of the published bundle.", &[("bundle", id)], bundle.serial);
        }
    }
}
