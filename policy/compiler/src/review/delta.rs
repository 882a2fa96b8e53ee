//! Describes a gate by its differences from an earlier one, so that storing a change does not write every rule.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use nova_engine::data::SiteSources;
use nova_model::TenantSettings;
use serde::{Deserialize, Serialize};

use super::Gate;
use super::grant::{Grant, rules_of};
use super::ports::{ApprovedPorts, PortKinds};
use super::tenants::Tenants;
use crate::rules::{Declaration, ObjectId, match_rules};

/// The differences between a gate and its base. A serialized [`Gate`] is a valid delta from the empty base.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct GateDelta {
    id: String,
    rules: Vec<Run>,
    retired: Vec<Run>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    revoked: Vec<Run>,
    definitions: MapDelta<ObjectId, Declaration>,
    /// `None` if they are those of the base.
    revoked_profiles: Option<BTreeSet<String>>,
    ports: MapDelta<String, PortKinds>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    tenants: MapDelta<String, TenantSettings>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    site_modules: MapDelta<String, String>,
    pending: MapDelta<String, u64>,
    counter: u64,
}

/// A serialized [`Gate`], read as a base. Its rules are not parsed, since dropping one would shift the others.
#[derive(Default, Deserialize)]
pub(crate) struct GateSnapshot {
    rules: Vec<Declaration>,
    retired: Vec<Declaration>,
    #[serde(default)]
    revoked: Vec<Declaration>,
    definitions: BTreeMap<ObjectId, Declaration>,
    revoked_profiles: BTreeSet<String>,
    ports: ApprovedPorts,
    #[serde(default)]
    tenants: Tenants,
    #[serde(default)]
    site_modules: SiteSources,
    pending: BTreeMap<String, u64>,
}

/// A part of a list of rules.
#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
enum Run {
    New(Declaration),
    /// Indices into the list of the base.
    Kept(Range<usize>),
}

/// The new value of each changed key, or `None` if the key was removed.
type MapDelta<K, V> = BTreeMap<K, Option<V>>;

impl GateDelta {
    /// Compares `gate` with `base`. The latter keeps its value, but shares its equal rules with `gate` afterwards.
    pub(crate) fn new(base: &mut Gate, gate: &Gate) -> Self {
        let Gate {
            id,
            rules,
            retired,
            revoked,
            definitions,
            revoked_profiles,
            ports,
            tenants,
            site_modules,
            pending,
            counter,
        } = gate;
        Self {
            id: id.clone(),
            rules: diff_rules(&mut base.rules, rules),
            retired: diff_rules(&mut base.retired, retired),
            revoked: diff_rules(&mut base.revoked, revoked),
            definitions: diff_map(&base.definitions, definitions),
            revoked_profiles: (base.revoked_profiles != *revoked_profiles).then(|| revoked_profiles.clone()),
            ports: diff_map(&base.ports, ports),
            tenants: diff_map(&base.tenants, tenants),
            site_modules: diff_map(&base.site_modules, site_modules),
            pending: diff_map(&base.pending, pending),
            counter: *counter,
        }
    }

    /// Rebuilds the gate. Returns `None` if `base` lacks a rule that the delta refers to.
    pub(crate) fn apply(self, base: GateSnapshot) -> Option<Gate> {
        Some(Gate {
            id: self.id,
            rules: apply_rules(&base.rules, self.rules)?,
            retired: apply_rules(&base.retired, self.retired)?,
            revoked: apply_rules(&base.revoked, self.revoked)?,
            definitions: apply_map(base.definitions, self.definitions),
            revoked_profiles: self.revoked_profiles.unwrap_or(base.revoked_profiles),
            ports: apply_map(base.ports, self.ports),
            tenants: apply_map(base.tenants, self.tenants),
            site_modules: apply_map(base.site_modules, self.site_modules),
            pending: apply_map(base.pending, self.pending),
            counter: self.counter,
        })
    }
}

fn diff_rules(base: &mut [Arc<Grant>], grants: &[Arc<Grant>]) -> Vec<Run> {
    let matches = match_rules(rules_of(base), rules_of(grants));

    let mut runs = Vec::new();
    for (grant, previous) in grants.iter().zip(matches) {
        let Some(index) = previous.filter(|index| base[*index] == *grant) else {
            runs.push(Run::New(grant.declaration.clone()));
            continue;
        };

        if !Arc::ptr_eq(&base[index], grant) {
            base[index] = Arc::clone(grant);
        }

        match runs.last_mut() {
            Some(Run::Kept(range)) if range.end == index => range.end += 1,
            _ => runs.push(Run::Kept(index..index + 1)),
        }
    }

    runs
}

/// Drops each rule that no longer parses, so that it grants nothing.
fn apply_rules(base: &[Declaration], runs: Vec<Run>) -> Option<Vec<Arc<Grant>>> {
    let mut grants = Vec::new();
    for run in runs {
        match run {
            Run::New(declaration) => grants.extend(Grant::restore(declaration)),
            Run::Kept(range) => grants.extend(base.get(range)?.iter().cloned().filter_map(Grant::restore)),
        }
    }

    Some(grants)
}

fn diff_map<K: Ord + Clone, V: PartialEq + Clone>(base: &BTreeMap<K, V>, map: &BTreeMap<K, V>) -> MapDelta<K, V> {
    let mut delta = MapDelta::new();
    let mut base = base.iter().peekable();
    for (key, value) in map {
        while let Some((removed, _)) = base.next_if(|(old, _)| *old < key) {
            delta.insert(removed.clone(), None);
        }

        let previous = base.next_if(|(old, _)| *old == key);
        if previous.is_none_or(|(_, old)| old != value) {
            delta.insert(key.clone(), Some(value.clone()));
        }
    }

    delta.extend(base.map(|(removed, _)| (removed.clone(), None)));
    delta
}

fn apply_map<K: Ord, V>(mut map: BTreeMap<K, V>, delta: MapDelta<K, V>) -> BTreeMap<K, V> {
    for (key, value) in delta {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }

    map
}
