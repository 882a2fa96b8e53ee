//! What an operator should know of the node's own SVIDs, and how old the roots are.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_daemon::metrics::MetricsSnapshot;
use nova_daemon::part::Component;

use crate::endpoint::table::EndpointTable;
use crate::identity::{IdentitySource, Svid};

/// The SVIDs that are in force.
pub(super) struct SvidMonitor {
    pub(super) source: Arc<dyn IdentitySource>,
    pub(super) endpoints: Arc<EndpointTable>,
    /// The longest life of an SVID that this site wants.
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
                    "the SVID of {workload} lives for {lifetime}, longer than max_ttl ({max}): have shorter ones issued"
                )
            });
        let overdue: Vec<_> = svids.iter().filter(|(_, svid)| is_overdue(svid, now)).collect();
        let overdue = overdue.iter().min_by_key(|(_, svid)| svid.not_after).map(|(workload, svid)| {
            let remaining = Duration::from_secs(svid.not_after.duration_since(now).unwrap_or_default().as_secs());
            let (remaining, count) = (humantime::format_duration(remaining), overdue.len());
            format!(
                "SVIDs that should have been renewed by now: {count}; that of {workload} ends in {remaining}: look at the identity source \
                 (with SPIRE at its server, too)"
            )
        });
        let unlocked = svids.iter().filter(|(_, svid)| !svid.is_locked).count();
        let remedy = "raise the limit of locked memory (LimitMEMLOCK)";
        let unlocked = (unlocked > 0).then(|| format!("{unlocked} private keys may be swapped to disk: {remedy}"));
        too_long.into_iter().chain(overdue).chain(unlocked).collect()
    }

    fn collect_metrics(&self, snapshot: &mut MetricsSnapshot) {
        let age = self.source.roots_age().as_secs();
        snapshot.gauge("nova_trust_roots_age_seconds", "Time since the identity source said whom to trust.", &[], age);
    }
}

/// Whether less than a third of its life is left. Sources renew at half of it; certificates that live longer than a week are often renewed
/// by hand, some days before their end.
fn is_overdue(svid: &Svid, now: SystemTime) -> bool {
    const WEEK: Duration = Duration::from_hours(7 * 24);
    svid.not_after.duration_since(now).unwrap_or_default() < svid.lifetime.min(WEEK) / 3
}
