//! Detects conflicting rules for the same source and destination.

use std::collections::BTreeMap;

use nova_daemon::report::Report;

use super::resolve::Resolved;
use crate::rules::{Destination, HostPattern, Rule};

/// A setting on which all rules of a pair must agree.
struct SharedSetting {
    name: &'static str,
    remedy: &'static str,
    value_of: fn(&Rule) -> Option<String>,
}

const SHARED_SETTINGS: [SharedSetting; 5] = [
    SharedSetting { name: "credential", remedy: "use one credential per pair", value_of: credential },
    SharedSetting {
        name: "tls",
        remedy: "use one tls mode per destination",
        value_of: |rule| (!rule.entry.l4).then(|| format!("{:?} {}", rule.tls, rule.intercept)),
    },
    SharedSetting { name: "ca", remedy: "use one CA per destination", value_of: ca },
    SharedSetting { name: "via", remedy: "use one parent proxy per destination", value_of: via },
    SharedSetting {
        name: "request type",
        remedy: "use http or grpc for all rules of a destination",
        value_of: |rule| (!rule.entry.l4).then(|| rule.grpc.to_string()),
    },
];

/// Index of the TLS setting in [`SHARED_SETTINGS`].
const TLS_INDEX: usize = 1;

/// For each of [`SHARED_SETTINGS`], the first rule of a pair that sets it.
type FirstRules<'a> = [Option<&'a Rule>; SHARED_SETTINGS.len()];

/// Reports rules with the same source and external destination that differ in credential, TLS mode, CA, proxy or
/// request type.
///
/// Each rule is compared only with the first one that has the setting, which keeps the check linear in the number of
/// rules.
pub(super) fn check(file: &str, resolved: &[Resolved<'_>], report: &mut Report) {
    let mut by_pair: BTreeMap<(&str, &str, u16), FirstRules<'_>> = BTreeMap::new();
    for current in resolved {
        let Destination::External { host, port, udp: false, .. } = &current.rule.to else { continue };
        let name = match host {
            HostPattern::Exact(host) => host.as_str(),
            HostPattern::Suffix(suffix) => suffix.as_str(),
        };
        for source in &current.sources {
            let first_rules = by_pair.entry((source.id.as_str(), name, *port)).or_default();
            for (setting, first) in SHARED_SETTINGS.iter().zip(first_rules) {
                let Some(value) = (setting.value_of)(current.rule) else { continue };
                match first {
                    None => *first = Some(current.rule),
                    Some(other) if (setting.value_of)(other).as_ref() == Some(&value) => {}
                    Some(other) => report_conflict(file, current.rule, other, setting, report),
                }
            }
        }
    }
    check_wildcard_overlap(file, &by_pair, report);
}

/// Reports rules that disagree on TLS interception when one's wildcard covers the other's destination.
///
/// The request path would select the granting rule, so the app could not know whether its TLS is intercepted.
fn check_wildcard_overlap(file: &str, by_pair: &BTreeMap<(&str, &str, u16), FirstRules<'_>>, report: &mut Report) {
    for ((source, name, port), first_rules) in by_pair {
        let Some(rule) = first_rules[TLS_INDEX] else { continue };
        // Wildcard suffixes are keyed with their leading dot.
        let suffixes = name.match_indices('.').filter(|(index, _)| *index > 0).map(|(index, _)| &name[index..]);
        for suffix in suffixes {
            let other = by_pair.get(&(*source, suffix, *port)).and_then(|first_rules| first_rules[TLS_INDEX]);
            if let Some(other) = other.filter(|other| other.intercept != rule.intercept) {
                report_conflict(file, rule, other, &SHARED_SETTINGS[TLS_INDEX], report);
            }
        }
    }
}

fn report_conflict(file: &str, current: &Rule, other: &Rule, setting: &SharedSetting, report: &mut Report) {
    let (id, line, name) = (&other.entry.id, other.position.line, setting.name);
    let message = format!("rule {id} (line {line}) covers the same source and destination with a different {name}");
    report.push(current.diagnostic(file, message, setting.remedy.to_owned()));
}

fn credential(rule: &Rule) -> Option<String> {
    Some(rule.entry.credential.clone()).filter(|name| !name.is_empty())
}

fn ca(rule: &Rule) -> Option<String> {
    let Destination::External { ca, .. } = &rule.to else { return None };
    (!rule.entry.l4).then(|| ca.clone().unwrap_or_default())
}

/// Returns an empty name for direct rules, so that they conflict with proxied ones.
fn via(rule: &Rule) -> Option<String> {
    let Destination::External { via, .. } = &rule.to else { return None };
    Some(via.clone().unwrap_or_default())
}
