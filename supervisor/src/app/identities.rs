//! Warnings and metrics for the node's SVIDs and trust bundles.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_daemon::component::Component;
use nova_daemon::metrics::MetricsSnapshot;

use crate::endpoint::table::EndpointTable;
use crate::identity::{IdentitySource, Svid};

/// A component that monitors the SVIDs in use.
pub(super) struct SvidMonitor {
    pub(super) source: Arc<dyn IdentitySource>,
    pub(super) endpoints: Arc<EndpointTable>,
    /// The longest SVID lifetime that the operator accepts without a warning.
    pub(super) max_ttl: Option<Duration>,
}

impl SvidMonitor {
    fn workload_svids(&self) -> Vec<(String, Arc<Svid>)> {
        let endpoints = self.endpoints.load();
        let svids =
            endpoints.iter().map(|endpoint| Some((endpoint.spec().workload.id.to_string(), endpoint.svid.current()?)));
        svids.flatten().collect()
    }
}

impl Component for SvidMonitor {
    fn name(&self) -> String {
        "SVIDs".to_owned()
    }

    fn warnings(&self, now: SystemTime) -> Vec<String> {
        let svids = self.workload_svids();
        let longest = svids.iter().max_by_key(|(_, svid)| svid.lifetime);
        let too_long =
            longest.zip(self.max_ttl).filter(|((_, svid), max)| svid.lifetime > *max).map(|((workload, svid), max)| {
                let (lifetime, max) = (humantime::format_duration(svid.lifetime), humantime::format_duration(max));
                format!(
                    "the SVID of {workload} is valid for {lifetime}, longer than max_ttl ({max}): configure \
                     the issuer with a shorter TTL"
                )
            });
        let overdue: Vec<_> = svids.iter().filter(|(_, svid)| is_overdue(svid, now)).collect();
        let overdue = overdue.iter().min_by_key(|(_, svid)| svid.not_after).map(|(workload, svid)| {
            let remaining = Duration::from_secs(svid.not_after.duration_since(now).unwrap_or_default().as_secs());
            let (remaining, count) = (humantime::format_duration(remaining), overdue.len());
            format!(
                "SVIDs overdue for renewal: {count}; the SVID of {workload} expires in {remaining}: check \
                 the identity source (with SPIRE, also its server)"
            )
        });
        let unlocked = svids.iter().filter(|(_, svid)| !svid.is_locked).count();
        let remedy = "raise the locked memory limit (LimitMEMLOCK)";
        let unlocked = (unlocked > 0).then(|| format!("{unlocked} private keys may be swapped to disk: {remedy}"));
        too_long.into_iter().chain(overdue).chain(unlocked).collect()
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        let age = self.source.roots_age().as_secs();
        snapshot.gauge(
            "nova_trust_roots_age_seconds",
            "Time since the identity source last confirmed the trust bundles.",
            &[],
            age,
        );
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
