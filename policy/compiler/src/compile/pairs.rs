//! What two rules of one pair may not contradict each other in.

use std::collections::BTreeMap;

use nova_daemon::report::{Problem, Report};

use super::resolve::Resolved;
use crate::rules::{Destination, HostPattern, Rule};

/// Something that the rules of one pair must agree in: what it is called, and how it shows where a rule has it.
struct Shared {
    what: &'static str,
    remedy: &'static str,
    of: fn(&Rule) -> Option<String>,
}

const SHARED: [Shared; 5] = [
    Shared { what: "credential", remedy: "use one credential per pair", of: credential },
    Shared {
        what: "tls",
        remedy: "use one tls mode per destination",
        of: |rule| (!rule.entry.l4).then(|| format!("{:?} {}", rule.tls, rule.intercept)),
    },
    Shared { what: "ca", remedy: "use one CA per destination", of: |rule| (!rule.entry.l4).then(|| ca(rule)) },
    Shared { what: "via", remedy: "use one parent proxy per destination", of: via },
    Shared {
        what: "kind of requests",
        remedy: "use http or grpc for all rules of a destination",
        of: |rule| (!rule.entry.l4).then(|| rule.grpc.to_string()),
    },
];

/// Where in [`SHARED`] stands how TLS is treated.
const TLS: usize = 1;

/// The first rule of a pair that has each of [`SHARED`].
type Firsts<'a> = [Option<&'a Rule>; SHARED.len()];

/// Notes rules of one (source, external destination) that name different credentials, or another TLS mode, CA or proxy.
/// Each is held against the first that has the thing, so many rules of one pair take no more time than many pairs.
pub(super) fn check(file: &str, resolved: &[Resolved<'_>], report: &mut Report) {
    let mut first: BTreeMap<(&str, &str, u16), Firsts<'_>> = BTreeMap::new();
    for current in resolved {
        let Destination::External { host, port, .. } = &current.rule.to else { continue };
        let name = match host {
            HostPattern::Exact(host) => host.as_str(),
            HostPattern::Suffix(suffix) => suffix.as_str(),
        };
        for source in &current.sources {
            let firsts = first.entry((source.id.as_str(), name, *port)).or_default();
            for (shared, first) in SHARED.iter().zip(firsts) {
                let Some(value) = (shared.of)(current.rule) else { continue };
                match first {
                    None => *first = Some(current.rule),
                    Some(other) if (shared.of)(other).as_ref() == Some(&value) => {}
                    Some(other) => clash(file, current.rule, other, shared, report),
                }
            }
        }
    }
    overlapping(file, &first, report);
}

/// Notes rules that intercept beside others that do not, where a wildcard of the one covers the destination of the other: an app could
/// not know what becomes of its TLS, since the path of each request decides which of them grants it.
fn overlapping(file: &str, first: &BTreeMap<(&str, &str, u16), Firsts<'_>>, report: &mut Report) {
    for ((source, name, port), firsts) in first {
        let Some(rule) = firsts[TLS] else { continue };
        // A family starts with its dot, and so do those that contain it.
        let wider = name.match_indices('.').filter(|(at, _)| *at > 0).map(|(at, _)| &name[at..]);
        for family in wider {
            let other = first.get(&(*source, family, *port)).and_then(|firsts| firsts[TLS]);
            if let Some(other) = other.filter(|other| other.intercept != rule.intercept) {
                clash(file, rule, other, &SHARED[TLS], report);
            }
        }
    }
}

fn clash(file: &str, current: &Rule, other: &Rule, shared: &Shared, report: &mut Report) {
    report.push(Problem {
        file: file.to_owned(),
        line: current.at.line,
        column: current.at.column,
        subject: format!("rule {}", current.entry.id),
        message: format!(
            "rule {} (line {}) covers the same source and destination with another {}",
            other.entry.id, other.at.line, shared.what
        ),
        remedy: shared.remedy.to_owned(),
    });
}

fn credential(rule: &Rule) -> Option<String> {
    Some(rule.entry.credential.clone()).filter(|name| !name.is_empty())
}

fn ca(rule: &Rule) -> String {
    match &rule.to {
        Destination::External { ca: Some(ca), .. } => ca.clone(),
        _ => String::new(),
    }
}

/// Every rule has an answer here: one that goes directly contradicts one that must not.
fn via(rule: &Rule) -> Option<String> {
    match &rule.to {
        Destination::External { via, .. } => Some(via.clone().unwrap_or_default()),
        _ => None,
    }
}
