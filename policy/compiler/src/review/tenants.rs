//! Reviews the `tenants` of the workload table. Turning audit mode on and lifting a ceiling need approval.

use std::collections::{BTreeMap, BTreeSet};

use nova_model::TenantSettings;

use super::held::{Accepted, Held};
use super::risk::{Risk, RiskKind, Risks};

/// Settings by tenant. A tenant that is not listed has the default ones.
pub(super) type Tenants = BTreeMap<String, TenantSettings>;

/// Updates `approved` and returns the held changes.
pub(super) fn step(approved: &mut Tenants, proposed: &Tenants, accepted: &Accepted) -> Vec<Held> {
    let unset = TenantSettings::default();
    let invalid = TenantSettings::invalid();
    let names: BTreeSet<_> = approved.keys().chain(proposed.keys()).cloned().collect();

    let mut held = Vec::new();
    for name in names {
        let before = approved.get(&name).unwrap_or(&unset);
        let after = proposed.get(&name).unwrap_or(&unset);
        // Invalid settings allow nothing. They are not recorded, so that correcting them needs no approval.
        if after == before || *after == invalid {
            continue;
        }

        let object = format!("tenant/{name}");
        let risks = risks(before, after);
        if !risks.is_empty() && !accepted.contains(&object) {
            held.push(Held::new(&object, Some(describe(before)), describe(after), risks));
        } else if *after == unset {
            approved.remove(&name);
        } else {
            approved.insert(name, after.clone());
        }
    }

    held
}

/// Returns the settings that allow only what both `approved` and `proposed` do, so that the restrictions in a held
/// change take effect at once.
pub(super) fn in_force(approved: &Tenants, proposed: &Tenants) -> Tenants {
    let mut tenants = proposed.clone();
    for (name, settings) in &mut tenants {
        settings.audit &= approved.get(name).is_some_and(|before| before.audit);
    }

    for (name, before) in approved.iter().filter(|(name, before)| proposed.get(*name) != Some(before)) {
        let settings = tenants.entry(name.clone()).or_default();
        let kept: Vec<_> = before.ceilings_lifted_by(settings).cloned().collect();
        settings.ceilings.extend(kept);
    }

    tenants
}

fn risks(before: &TenantSettings, after: &TenantSettings) -> Risks {
    let mut risks = Risks::new();
    if after.audit && !before.audit {
        risks.insert(Risk::new(RiskKind::AuditOn, "allows calls that match no rule, even without a certificate"));
    }
    for ceiling in before.ceilings_lifted_by(after) {
        risks.insert(Risk::new(RiskKind::CeilingLifted, format!("removes or widens the ceiling {}", ceiling.name)));
    }

    risks
}

fn describe(settings: &TenantSettings) -> String {
    // Serializing strings and numbers cannot fail.
    serde_json::to_string(settings).unwrap_or_default()
}
