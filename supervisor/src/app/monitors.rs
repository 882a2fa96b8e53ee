//! Components that only report warnings and metrics: for SVIDs, CAs, credentials, ports, app sockets, audit mode,
//! tasks and kernel settings.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_daemon::component::Component;
use nova_daemon::metrics::MetricsSnapshot;
use nova_identity::{CaExpiry, IdentitySource, PodCaIssuer, Svid};
use nova_proto::admin::{Problem, ProblemCode};
use nova_proto::phase::PhaseReason;
use nova_proto::uds::UdsRejectReason;
use tokio::runtime::RuntimeMetrics;

use crate::control::delivery::is_mismatched;
use crate::credentials::Credentials;
use crate::endpoint::port_mismatch::PortMismatch;
use crate::endpoint::table::EndpointTable;
use crate::endpoint::{Endpoint, EndpointStage};
use crate::net::apps::AppSockets;
use crate::net::listen::TCP_MIGRATE_REQ_PATH;
use crate::policy::active::PolicyCell;
use crate::proxy::accept::Workers;

pub(super) struct SvidMonitor {
    pub(super) source: Arc<dyn IdentitySource>,
    pub(super) endpoints: Arc<EndpointTable>,
    /// The longest SVID lifetime that the operator accepts without a warning.
    pub(super) max_ttl: Option<Duration>,
}

impl SvidMonitor {
    fn workload_svids(&self) -> Vec<(String, Arc<Svid>)> {
        let endpoints = self.endpoints.load();
        let svids = endpoints
            .iter()
            .map(|endpoint| Some((endpoint.spec().workload.key().to_string(), endpoint.svid.current()?)));
        svids.flatten().collect()
    }
}

impl Component for SvidMonitor {
    fn name(&self) -> String {
        "SVIDs".to_owned()
    }

    fn warnings(&self, now: SystemTime) -> Vec<Problem> {
        let svids = self.workload_svids();
        let longest = svids.iter().max_by_key(|(_, svid)| svid.lifetime);
        let too_long =
            longest.zip(self.max_ttl).filter(|((_, svid), max)| svid.lifetime > *max).map(|((workload, svid), max)| {
                let lifetime = humantime::format_duration(svid.lifetime);
                let max = humantime::format_duration(max);
                format!(
                    "the SVID of {workload} is valid for {lifetime}, longer than max_ttl ({max}): configure \
                     the issuer with a shorter TTL"
                )
            });

        let overdue: Vec<_> = svids.iter().filter(|(_, svid)| is_overdue(svid, now)).collect();
        let overdue = overdue.iter().min_by_key(|(_, svid)| svid.not_after).map(|(workload, svid)| {
            let remaining = Duration::from_secs(svid.not_after.duration_since(now).unwrap_or_default().as_secs());
            let remaining = humantime::format_duration(remaining);
            let count = overdue.len();
            format!(
                "SVIDs overdue for renewal: {count}; the SVID of {workload} expires in {remaining}: check \
                 the identity source (with SPIRE, also its server)"
            )
        });

        let unlocked = svids.iter().filter(|(_, svid)| !svid.is_locked).count();
        let remedy = "raise the locked memory limit (LimitMEMLOCK), and allow the mlock syscall";
        let unlocked = (unlocked > 0).then(|| format!("{unlocked} private keys may be swapped to disk: {remedy}"));

        let overdue = overdue.map(|message| Problem::new(ProblemCode::SvidExpiring, message));
        let too_long = too_long.map(|message| Problem::new(ProblemCode::SvidTooLong, message));
        let unlocked = unlocked.map(|message| Problem::new(ProblemCode::MemoryUnlocked, message));
        too_long.into_iter().chain(unlocked).chain(overdue).collect()
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        let help = "Time since the identity source last confirmed the trust bundles.";
        snapshot.gauge("nova_trust_roots_age_seconds", help, &[], self.source.roots_age().as_secs());
    }
}

/// Returns whether less than a third of the SVID's lifetime remains. Sources renew at half.
///
/// The lifetime is capped at a week, because longer-lived certificates are often renewed manually a few days before
/// they expire.
fn is_overdue(svid: &Svid, now: SystemTime) -> bool {
    const WEEK: Duration = Duration::from_hours(7 * 24);
    svid.not_after.duration_since(now).unwrap_or_default() < svid.lifetime.min(WEEK) / 3
}

pub(super) struct PodCaExpiryMonitor {
    pub(super) pod_cas: Arc<PodCaIssuer>,
    pub(super) endpoints: Arc<EndpointTable>,
}

impl Component for PodCaExpiryMonitor {
    fn name(&self) -> String {
        "interception".to_owned()
    }

    fn warnings(&self, now: SystemTime) -> Vec<Problem> {
        // Guests trust the operator's root, and so also every new CA issued under it.
        if self.pod_cas.has_operator_root() {
            return Vec::new();
        }
        self.endpoints
            .load()
            .iter()
            .filter_map(|endpoint| expiry_warning(endpoint, now))
            .map(|message| Problem::new(ProblemCode::CertificateExpiring, message))
            .collect()
    }
}

fn expiry_warning(endpoint: &Arc<Endpoint>, now: SystemTime) -> Option<String> {
    let time = |time| humantime::format_rfc3339_seconds(time).to_string();
    let expiry = endpoint.pod_ca.expiry(now)?;

    let spec = endpoint.spec();
    let subject = format!("the interception CA of {} ({})", spec.workload.id, spec.pod_uid);
    Some(match expiry {
        CaExpiry::Expired => format!("{subject} has expired, and its guest has not installed another: restart the pod"),
        CaExpiry::NoSuccessor { expires_at: ends } => {
            format!("{subject} expires at {}, and its guest has not installed another: restart the pod", time(ends))
        }
        CaExpiry::HasSuccessor { expires_at: ends, successor_created_at: by } => format!(
            "{subject} expires at {}: processes in the guest that started before {} must be restarted by then",
            time(ends),
            time(by)
        ),
    })
}

/// A component that reports on the Unix sockets of apps on the node.
pub(super) struct AppSocketMonitor {
    pub(super) sockets: Arc<AppSockets>,
    pub(super) endpoints: Arc<EndpointTable>,
}

impl Component for AppSocketMonitor {
    fn name(&self) -> String {
        "sockets".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        self.sockets.warnings().collect()
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        for (result, count) in self.sockets.dial_counts() {
            let help = "Connection attempts to sockets of apps on the node, by result.";
            snapshot.counter("nova_socket_dials_total", help, &[("result", &result)], count);
        }

        let rejected = self.endpoints.rejections().list();
        let mismatched = self.endpoints.load().iter().filter(|endpoint| is_mismatched(&endpoint.spec())).count();
        for reason in UdsRejectReason::ALL {
            let count = rejected.iter().filter(|row| row.reason == PhaseReason::Socket(reason)).count();
            let count = if reason == UdsRejectReason::RuntimeMismatch { count + mismatched } else { count };
            let help = "Endpoints that currently cannot be reached on their requested socket.";
            snapshot.gauge("nova_sockets_refused", help, &[("reason", &reason)], count as u64);
        }
    }
}

/// A component that reports the tenants whose rules are not enforced.
pub(super) struct AuditModeMonitor(pub(super) Arc<PolicyCell>);

impl AuditModeMonitor {
    fn tenants(&self) -> Vec<String> {
        let Some(policy) = self.0.load() else { return Vec::new() };
        policy.data().tenants.iter().filter(|(_, entry)| entry.audit).map(|(name, _)| name.clone()).collect()
    }
}

impl Component for AuditModeMonitor {
    fn name(&self) -> String {
        "audit mode".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        let describe = |name| format!("tenant {name} is in audit mode: calls without a rule are logged, and allowed");
        self.tenants().into_iter().map(describe).map(|message| Problem::new(ProblemCode::AuditMode, message)).collect()
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        let help = "Tenants whose calls are allowed without a rule.";
        snapshot.gauge("nova_audit_mode_tenants", help, &[], self.tenants().len() as u64);
    }
}

/// Warns about ports that the endpoints and the bundle name differently.
pub(super) struct PortMonitor {
    pub(super) endpoints: Arc<EndpointTable>,
    pub(super) policy: Arc<PolicyCell>,
}

impl Component for PortMonitor {
    fn name(&self) -> String {
        "ports".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        const MAX_LISTED: usize = 20;

        let Some(policy) = self.policy.load() else { return Vec::new() };

        // The workload table may no longer have a pod that drains.
        let mut messages = BTreeSet::new();
        for endpoint in self.endpoints.load().iter().filter(|endpoint| endpoint.stage() < EndpointStage::Draining) {
            let spec = endpoint.spec();
            messages.extend(PortMismatch::all(&spec.workload, policy.data()).iter().map(ToString::to_string));
        }

        messages.into_iter().take(MAX_LISTED).map(|message| Problem::new(ProblemCode::PortMismatch, message)).collect()
    }
}

/// A component that counts Tokio's tasks, which no tool outside the process can see.
pub(super) struct TaskMonitor {
    /// The runtime of the control plane.
    pub(super) control: RuntimeMetrics,
    pub(super) workers: Workers,
}

impl Component for TaskMonitor {
    fn name(&self) -> String {
        "tasks".to_owned()
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        let count = self.control.num_alive_tasks() + self.workers.task_count();
        snapshot.gauge("nova_tasks", "Asynchronous tasks on all threads.", &[], count as u64);
    }
}

/// Warns if `net.ipv4.tcp_migrate_req` is off, so that a closing listener resets unaccepted connections instead of
/// moving them to another.
pub(super) struct TcpMigrationCheck;

impl Component for TcpMigrationCheck {
    fn name(&self) -> String {
        "TCP request migration".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        let is_off = fs::read_to_string(TCP_MIGRATE_REQ_PATH).is_ok_and(|value| value.trim() == "0");
        let warning = "net.ipv4.tcp_migrate_req is 0: connections that are not yet accepted are reset when an \
             instance stops listening; set it to 1 in this network namespace";
        if is_off { vec![Problem::new(ProblemCode::TcpMigrationOff, warning)] } else { Vec::new() }
    }
}

/// Warns about stored credentials that a rule uses and an endpoint lists, but that have no value.
pub(super) struct CredentialMonitor {
    pub(super) credentials: Arc<Credentials>,
    pub(super) endpoints: Arc<EndpointTable>,
    pub(super) policy: Arc<PolicyCell>,
}

impl Component for CredentialMonitor {
    fn name(&self) -> String {
        "credential values".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        let Some(policy) = self.policy.load() else { return Vec::new() };

        let mut messages = BTreeSet::new();
        for endpoint in self.endpoints.load().iter() {
            let spec = endpoint.spec();
            for name in &spec.credentials {
                let Some(declaration) = policy.data().credentials.get(name) else { continue };
                if declaration.is_stored() && declaration.tenant == spec.workload.tenant.as_str() {
                    messages.extend(self.credentials.missing_value_warning(&spec.workload, name));
                }
            }
        }

        messages.into_iter().map(|message| Problem::new(ProblemCode::CredentialInvalid, message)).collect()
    }
}
