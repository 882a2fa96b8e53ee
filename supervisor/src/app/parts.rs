//! The parts of the supervisor that follow files, warn the operator, keep the node from being ready, or have metrics.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use nova_daemon::metrics::Sheet;
use nova_daemon::part::Part;

use super::data::Shared;
use super::endings::PodCaEndings;
use super::identities::Identities;
use super::migration::Migration;
use super::sockets::Sockets;
use crate::audit::AuditSink;
use crate::config::{Config, Mode};
use crate::endpoint::table::EndpointTable;
use crate::identity::IdentityConfig;
use crate::tls::web_roots_warning;

pub(super) fn all(
    config: &Config,
    shared: &Shared,
    running: impl IntoIterator<Item = Arc<dyn Part>>,
) -> Vec<Arc<dyn Part>> {
    let mut all: Vec<Arc<dyn Part>> = running.into_iter().collect();
    all.push(Arc::clone(&shared.audit) as _);
    all.push(Arc::new(Exceptions::of(config)));
    all.push(Arc::new(Migration));
    all.push(Arc::new(Traffic { audit: Arc::clone(&shared.audit), endpoints: Arc::clone(&shared.endpoints) }));
    all.push(Arc::new(Sockets {
        sockets: Arc::clone(&shared.links.sockets),
        endpoints: Arc::clone(&shared.endpoints),
    }));
    all.extend(shared.inputs.parts());
    all.push(Arc::new(Identities {
        source: Arc::clone(&shared.inputs.identity),
        endpoints: Arc::clone(&shared.endpoints),
        max_ttl: config.trust.max_ttl,
    }));
    all.push(Arc::new(PodCaEndings::new(&shared.inputs.pod_cas, &shared.endpoints)));
    all.push(Arc::clone(&shared.endpoints) as _);
    all
}

/// Metrics of finished calls, for the workloads that are on this node.
struct Traffic {
    audit: Arc<AuditSink>,
    endpoints: Arc<EndpointTable>,
}

impl Part for Traffic {
    fn name(&self) -> String {
        "traffic".to_owned()
    }

    fn measure(&self, sheet: &mut Sheet) {
        let endpoints = self.endpoints.load();
        let here: HashSet<_> = endpoints.iter().map(|endpoint| endpoint.spec().workload.id.to_string()).collect();
        self.audit.measure(sheet, |workload| here.contains(workload));
    }
}

/// Whether the supervisor was told to stop.
#[derive(Default)]
pub(super) struct Stopping(AtomicBool);

impl Stopping {
    pub(super) fn begin(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Part for Stopping {
    fn name(&self) -> String {
        "process".to_owned()
    }

    fn is_needed(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<String> {
        let is_stopping = self.0.load(Ordering::Relaxed);
        is_stopping.then(|| "the supervisor was told to stop, and takes no new calls: start it again".to_owned())
    }
}

/// Warnings about settings that are not for production, and about what is missing to call out: names, and CAs of the system.
struct Exceptions(Vec<String>);

impl Exceptions {
    fn of(config: &Config) -> Self {
        let dev = (config.node.mode == Mode::Dev).then(|| match config.identity {
            IdentityConfig::Dev { .. } => {
                "mode is dev: SVIDs come from an embedded CA that nobody else trusts".to_owned()
            }
            _ => "mode is dev: what is unsafe outside a lab is allowed".to_owned(),
        });
        let ranges = &config.lab_destinations;
        let lab =
            (!ranges.is_empty()).then(|| format!("[lab] allow_destinations opens {ranges:?} in the address guard"));
        let has_names = !config.resolver.servers.is_empty() || !config.resolver.hosts.is_empty();
        let nameless = (!has_names).then(|| {
            "[resolver] has neither servers nor hosts: names lead to workloads of this node alone, others to 502"
                .to_owned()
        });
        Self(dev.into_iter().chain(lab).chain(nameless).chain(web_roots_warning().map(str::to_owned)).collect())
    }
}

impl Part for Exceptions {
    fn name(&self) -> String {
        "configuration".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        self.0.clone()
    }
}
