//! What an operator should know of the node's own SVIDs, and how old the roots are.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_daemon::metrics::Sheet;
use nova_daemon::part::Part;

use crate::endpoint::table::EndpointTable;
use crate::identity::{IdentitySource, Svid};

/// The SVIDs that are in force.
pub(super) struct Identities {
    pub(super) source: Arc<dyn IdentitySource>,
    pub(super) endpoints: Arc<EndpointTable>,
    /// The longest life of an SVID that this site wants.
    pub(super) max_ttl: Option<Duration>,
}

impl Identities {
    fn of_workloads(&self) -> Vec<(String, Arc<Svid>)> {
        let endpoints = self.endpoints.load();
        let svids =
            endpoints.iter().map(|endpoint| Some((endpoint.spec().workload.id.to_string(), endpoint.svid.current()?)));
        svids.flatten().collect()
    }
}

impl Part for Identities {
    fn name(&self) -> String {
        "SVIDs".to_owned()
    }

    fn warnings(&self, now: SystemTime) -> Vec<String> {
        let all = self.of_workloads();
        let longest = all.iter().max_by_key(|(_, svid)| svid.lifetime);
        let too_long =
            longest.zip(self.max_ttl).filter(|((_, svid), max)| svid.lifetime > *max).map(|((workload, svid), max)| {
                let (life, max) = (humantime::format_duration(svid.lifetime), humantime::format_duration(max));
                format!(
                    "the SVID of {workload} lives for {life}, longer than max_ttl ({max}): have shorter ones issued"
                )
            });
        let overdue: Vec<_> = all.iter().filter(|(_, svid)| is_overdue(svid, now)).collect();
        let overdue = overdue.iter().min_by_key(|(_, svid)| svid.not_after).map(|(workload, svid)| {
            let left = Duration::from_secs(svid.not_after.duration_since(now).unwrap_or_default().as_secs());
            let (left, count) = (humantime::format_duration(left), overdue.len());
            format!(
                "SVIDs that should have been renewed by now: {count}; that of {workload} ends in {left}: look at the identity source \
                 (with SPIRE at its server, too)"
            )
        });
        let unlocked = all.iter().filter(|(_, svid)| !svid.is_locked).count();
        let remedy = "raise the limit of locked memory (LimitMEMLOCK)";
        let unlocked = (unlocked > 0).then(|| format!("{unlocked} private keys may be swapped to disk: {remedy}"));
        too_long.into_iter().chain(overdue).chain(unlocked).collect()
    }

    fn measure(&self, sheet: &mut Sheet) {
        let age = self.source.age_of_roots().as_secs();
        sheet.gauge("nova_trust_roots_age_seconds", "Time since the identity source said whom to trust.", &[], age);
    }
}

/// Whether less than a third of its life is left. Sources renew at half of it; certificates that live longer than a week are often renewed
/// by hand, some days before their end.
fn is_overdue(svid: &Svid, now: SystemTime) -> bool {
    const WEEK: Duration = Duration::from_hours(7 * 24);
    svid.not_after.duration_since(now).unwrap_or_default() < svid.lifetime.min(WEEK) / 3
}
