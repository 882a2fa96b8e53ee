//! Resolves the workload IDs and label selectors in rules.

use std::collections::BTreeMap;

use nova_daemon::report::Report;
use nova_model::{Port, Table, Workload};

use crate::rules::{Destination, PeerPattern, Rule, RuleSet, Source, incompatibility, is_foreign_uri};

/// Maximum number of (caller, callee) pairs across all rules. Selectors multiply, and each pair becomes a bundle entry.
const MAX_PAIRS: usize = 2_000_000;
/// Approximate limit on the total size of those entries. A rule with a thousand paths, copied into each entry, would
/// exhaust memory, and nodes reject bundles over 64 MiB anyway.
const MAX_COMPILED_BYTES: usize = 2 << 30;

/// Estimated fixed size of an entry, and overhead per string in it.
const ENTRY_BYTES: usize = 250;
const STRING_OVERHEAD_BYTES: usize = 60;

/// A rule with the workloads it selects. A list is empty if that side is not a workload.
pub(super) struct Resolved<'a> {
    pub(super) rule: &'a Rule,
    pub(super) rank: u32,
    pub(super) sources: Vec<&'a Workload>,
    pub(super) targets: Vec<(&'a Workload, &'a Port)>,
}

/// Resolves every rule, adding failures to `report`.
pub(super) fn resolve_rules<'a>(rules: &'a RuleSet, table: &'a Table, report: &mut Report) -> Vec<Resolved<'a>> {
    let mut resolver =
        Resolver { file: &rules.file, table, by_tenant: BTreeMap::new(), by_label: BTreeMap::new(), report };
    resolver.build_indexes();
    let (mut pairs, mut bytes) = (0usize, 0usize);
    let mut resolved_rules = Vec::new();
    for (rank, rule) in (0u32..).zip(&rules.rules) {
        let resolved = resolver.resolve_rule(rule, rank);
        let count = resolved.sources.len().max(1).saturating_mul(resolved.targets.len().max(1));
        pairs = pairs.saturating_add(count);
        bytes = bytes.saturating_add(count.saturating_mul(estimate_entry_size(rule)));
        if resolver.report.is_full() {
            break;
        }
        if pairs > MAX_PAIRS {
            let message = format!("this rule takes the file over the limit of {MAX_PAIRS} workload pairs");
            resolver.fail(rule, message, "narrow its selectors, or split the table");
            break;
        }
        if bytes > MAX_COMPILED_BYTES {
            let message = "this rule takes the compiled size over the limit of 2 GiB".to_owned();
            resolver.fail(rule, message, "narrow its selectors, list fewer paths, or split the table");
            break;
        }
        resolved_rules.push(resolved);
    }
    resolved_rules
}

/// Estimates the size in bytes of one entry for `rule`.
fn estimate_entry_size(rule: &Rule) -> usize {
    // Serialization cannot fail. The comma count approximates the number of values.
    let json = serde_json::to_string(&rule.entry).unwrap_or_default();
    ENTRY_BYTES + json.len() + json.matches(',').count() * STRING_OVERHEAD_BYTES
}

struct Resolver<'a, 'r> {
    file: &'a str,
    table: &'a Table,
    /// Workloads by tenant, then by ID.
    by_tenant: BTreeMap<&'a str, BTreeMap<&'a str, &'a Workload>>,
    /// Workloads by (tenant, label name, label value).
    by_label: BTreeMap<(&'a str, &'a str, &'a str), Vec<&'a Workload>>,
    report: &'r mut Report,
}

impl<'a> Resolver<'a, '_> {
    fn build_indexes(&mut self) {
        for workload in self.table.endpoints.iter().map(|row| &row.endpoint.workload) {
            let workloads = self.by_tenant.entry(workload.tenant.as_str()).or_default();
            workloads.entry(workload.id.as_str()).or_insert(workload);
        }
        for (tenant, workloads) in &self.by_tenant {
            for workload in workloads.values() {
                for (name, value) in &workload.labels {
                    self.by_label.entry((tenant, name, value)).or_default().push(workload);
                }
            }
        }
    }

    fn resolve_rule(&mut self, rule: &'a Rule, rank: u32) -> Resolved<'a> {
        let sources = match &rule.from {
            Source::Workload(id) => self.resolve_workload(rule, id.as_str(), "from"),
            Source::Labels(labels) => self.resolve_labels(rule, labels, "from"),
            Source::Range(_) | Source::Token(_) => Vec::new(),
            Source::External { name, .. } => {
                let domain = &self.table.trust_domain;
                if matches!(name, PeerPattern::Uri(uri) if !is_foreign_uri(uri, domain)) {
                    let message = format!("an external CA cannot issue identities in the local trust domain {domain}");
                    self.fail(rule, message, "specify a workload, or an identity in the CA's own trust domain");
                }
                Vec::new()
            }
        };
        let (found, port) = match &rule.to {
            Destination::Workload { workload, port } => {
                (self.resolve_workload(rule, workload.as_str(), "to"), Some(port))
            }
            Destination::Labels { labels, port } => (self.resolve_labels(rule, labels, "to"), Some(port)),
            Destination::External { .. } | Destination::Cidr { .. } | Destination::Icmp { .. } => (Vec::new(), None),
        };
        let mut targets = Vec::new();
        if let Some(name) = port {
            for workload in found {
                match workload.port(name.as_str()) {
                    Some(port) => {
                        self.check_port(rule, workload, port);
                        targets.push((workload, port));
                    }
                    None => self.report_unknown_port(rule, workload, name.as_str()),
                }
            }
        }
        Resolved { rule, rank, sources, targets }
    }

    fn resolve_workload(&mut self, rule: &Rule, id: &str, side: &str) -> Vec<&'a Workload> {
        let known = self.by_tenant.get(rule.tenant.as_str());
        if let Some(workload) = known.and_then(|workloads| workloads.get(id)) {
            return vec![workload];
        }
        let names: Vec<&str> = known.into_iter().flatten().map(|(name, _)| *name).take(8).collect();
        let remedy = if names.is_empty() {
            format!("tenant {:?} has no workloads: check the tenant name", rule.tenant.as_str())
        } else {
            format!("known workloads of the tenant: {}", names.join(", "))
        };
        self.fail(rule, format!("{side}: unknown workload {id:?} in tenant {:?}", rule.tenant.as_str()), remedy);
        Vec::new()
    }

    fn resolve_labels(&mut self, rule: &Rule, labels: &BTreeMap<String, String>, side: &str) -> Vec<&'a Workload> {
        let has_labels =
            |workload: &&'a Workload| labels.iter().all(|(name, value)| workload.labels.get(name) == Some(value));
        // Start from the rarest label and filter by the others.
        let keys = labels.iter().map(|(name, value)| (rule.tenant.as_str(), name.as_str(), value.as_str()));
        let candidates = keys.map(|key| self.by_label.get(&key).map_or(&[][..], Vec::as_slice));
        let rarest = candidates.min_by_key(|workloads| workloads.len()).unwrap_or_default();
        let found: Vec<&'a Workload> = rarest.iter().copied().filter(has_labels).collect();
        if labels.is_empty() {
            self.fail(rule, format!("{side}: an empty selector covers the whole tenant"), "name at least one label");
        } else if found.is_empty() {
            self.fail(rule, format!("{side}: no workload has these labels"), "check the labels of the endpoints");
        }
        found
    }

    fn report_unknown_port(&mut self, rule: &Rule, workload: &Workload, name: &str) {
        let names: Vec<&str> = workload.ports.iter().map(|port| port.name.as_str()).collect();
        let remedy = if names.is_empty() {
            format!("add a port to the endpoint of {}", workload.id)
        } else {
            format!("ports of {}: {}", workload.id, names.join(", "))
        };
        self.fail(rule, format!("to: workload {} has no port {name:?}", workload.id), remedy);
    }

    /// Checks that the port's mode and protocol can identify the rule's callers.
    fn check_port(&mut self, rule: &Rule, workload: &Workload, port: &Port) {
        if let Some((message, remedy)) = incompatibility(rule, port.mode, port.protocol) {
            self.fail(rule, format!("port {} of {} {message}", port.name, workload.id), remedy);
        }
    }

    fn fail(&mut self, rule: &Rule, message: String, remedy: impl Into<String>) {
        self.report.push(rule.diagnostic(self.file, message, remedy.into()));
    }
}
