//! Assembles the supervisor's components, which watch files and report readiness, warnings and metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use nova_daemon::component::Component;
use nova_daemon::metrics_server::MetricsServer;
use nova_proto::admin::{Problem, ProblemCode};
use nova_supervisor_config::{Config, IdentityConfig, Mode};
use tokio::runtime::Handle;

use super::monitors::{
    AppSocketMonitor, AuditModeMonitor, CredentialMonitor, PodCaExpiryMonitor, PortMonitor, SvidMonitor, TaskMonitor,
    TcpMigrationCheck,
};
use super::traffic_metrics::TrafficMetrics;
use super::worker::SharedState;
use crate::net::addressing::Addressing;
use crate::proxy::accept::Workers;
use crate::tls::web_roots_warning;

pub(super) fn all(
    config: &Config,
    shared: &SharedState,
    workers: &Workers,
    running: impl IntoIterator<Item = Arc<dyn Component>>,
) -> Vec<Arc<dyn Component>> {
    let inputs = &shared.inputs;
    let endpoints = || Arc::clone(&shared.endpoints);
    let mut components: Vec<Arc<dyn Component>> = running.into_iter().collect();
    components.push(Arc::clone(&shared.audit) as _);
    components.push(Arc::new(ConfigWarnings::from_config(config)));

    if shared.addressing == Addressing::Routed {
        components.push(Arc::new(TcpMigrationCheck));
    }

    components.push(Arc::new(TrafficMetrics::new(shared)));
    components.push(Arc::new(AppSocketMonitor { sockets: Arc::clone(&shared.links.sockets), endpoints: endpoints() }));
    components.push(Arc::new(AuditModeMonitor(Arc::clone(&shared.policy))));
    components.push(Arc::new(TaskMonitor { control: Handle::current().metrics(), workers: workers.clone() }));
    components.extend(inputs.components());
    let source = Arc::clone(&inputs.identity);
    components.push(Arc::new(SvidMonitor { source, endpoints: endpoints(), max_ttl: config.trust.max_ttl }));
    components.push(Arc::new(PodCaExpiryMonitor { pod_cas: Arc::clone(&inputs.pod_cas), endpoints: endpoints() }));
    let credentials = Arc::clone(&inputs.credentials);
    components.push(Arc::new(CredentialMonitor {
        credentials,
        endpoints: endpoints(),
        policy: Arc::clone(&shared.policy),
    }));
    components.push(Arc::new(PortMonitor { endpoints: endpoints(), policy: Arc::clone(&shared.policy) }));
    components.push(endpoints());
    components
}

pub(super) fn metrics_server(config: &Config, shared: &SharedState, workers: &Workers) -> Option<Arc<MetricsServer>> {
    let endpoints = Arc::clone(&shared.endpoints);
    let subnets = config.routes.subnets().to_vec();
    let workers = workers.clone();

    // With managed routes, the subnets also cover the workloads of dedicated instances, which are not in this table.
    let is_workload = move |ip| endpoints.load().by_ip(ip).is_some() || subnets.iter().any(|net| net.contains(&ip));
    let is_alive = move || {
        let workers = workers.clone();
        async move { workers.are_alive().await }
    };
    Some(MetricsServer::new(config.metrics.clone()?, is_workload, is_alive))
}

/// A readiness check that fails once shutdown has begun.
#[derive(Default)]
pub(super) struct ShutdownFlag(AtomicBool);

impl ShutdownFlag {
    pub(super) fn begin(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Component for ShutdownFlag {
    fn name(&self) -> String {
        "process".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<Problem> {
        let is_stopping = self.0.load(Ordering::Relaxed);
        is_stopping.then(|| Problem::other("the supervisor is shutting down and accepts no new calls: start it again"))
    }
}

/// Warnings about settings unfit for production, and about missing DNS configuration or system CAs.
struct ConfigWarnings(Vec<Problem>);

impl ConfigWarnings {
    fn from_config(config: &Config) -> Self {
        let mut warnings = Vec::new();
        if config.node.mode == Mode::Dev {
            let warning = match config.identity {
                IdentityConfig::Dev { .. } => {
                    "mode is dev: SVIDs come from an embedded CA that is not trusted anywhere else"
                }
                _ => "mode is dev: settings that are unsafe outside a lab are allowed",
            };
            warnings.push(Problem::new(ProblemCode::LabSettings, warning));
        }

        let ranges = &config.lab_destinations;
        if !ranges.is_empty() {
            warnings.push(Problem::new(
                ProblemCode::LabSettings,
                format!("[lab] allow_destinations exempts {ranges:?} from the address guard"),
            ));
        }

        let resolver = &config.resolver;
        let has_servers = !resolver.servers.is_empty() || resolver.resolv_conf.is_some();
        if !has_servers && resolver.hosts.is_empty() && resolver.hosts_file.is_none() {
            let warning = "[resolver] has neither servers nor hosts: only local workloads and those in the address \
                           table resolve, and other names fail with 502";
            warnings.push(Problem::new(ProblemCode::ResolverMissing, warning));
        }

        warnings.extend(web_roots_warning().map(|message| Problem::new(ProblemCode::WebRootsMissing, message)));
        Self(warnings)
    }
}

impl Component for ConfigWarnings {
    fn name(&self) -> String {
        "configuration".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        self.0.clone()
    }
}
