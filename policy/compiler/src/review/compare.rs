//! Compares the grants of each source and destination pair.

use std::collections::{BTreeMap, BTreeSet};

use nova_engine::risk::{RiskKind, RiskSet, or_none};

use super::flat::{DataPath, DisplayNames, FlatData, Pair, PairKey};
use super::grant::{Grant, join};
use super::in_use::InUse;
use super::matcher::Matcher;

pub(super) type Pairs = BTreeMap<PairKey, Pair>;

/// Reports grants that `next` adds or widens, and grants that it removes.
pub(super) fn compare_pairs(live: &FlatData, next: &FlatData, in_use: Option<&InUse>, risks: &mut RiskSet) {
    let names = live.names.merged(&next.names);
    let empty = Pairs::new();
    for (scope, pairs) in &next.scopes {
        let before = live.scopes.get(scope).unwrap_or(&empty);
        let patterns = patterns(before);
        for (key, pair) in pairs {
            let label = format_pair(scope, key, &pair.matcher, &names);
            let live_rules = covering_rules(before, &patterns, key, &pair.matcher);
            if live_rules.is_empty() {
                review_new_pair(scope, &label, pair, &names, risks);
            } else {
                review_existing_pair(&label, &pair.rules, &live_rules, risks);
            }
        }
    }
    for (scope, pairs) in &live.scopes {
        let after = next.scopes.get(scope).unwrap_or(&empty);
        let patterns = patterns(after);
        for (key, pair) in pairs {
            let remaining = covering_rules(after, &patterns, key, &pair.matcher);
            let label = format_pair(scope, key, &pair.matcher, &names);
            if in_use.is_none_or(|in_use| in_use.contains_pair(&label)) {
                review_removals(&label, &pair.rules, &remaining, risks);
            }
        }
    }
}

pub(super) fn patterns(pairs: &Pairs) -> Vec<(&PairKey, &Pair)> {
    pairs.iter().filter(|(_, pair)| pair.matcher.is_pattern()).collect()
}

/// Returns the rules of this pair and of all patterns that cover it.
pub(super) fn covering_rules<'p>(
    pairs: &'p Pairs,
    patterns: &[(&'p PairKey, &'p Pair)],
    key: &PairKey,
    matcher: &Matcher,
) -> Vec<&'p Grant> {
    let same = pairs.get(key).map(|pair| &pair.rules).into_iter().flatten();
    let wider = patterns
        .iter()
        .filter(|(pattern_key, pair)| *pattern_key != key && covers((pattern_key, &pair.matcher), (key, matcher)));
    same.chain(wider.flat_map(|(_, pair)| &pair.rules)).collect()
}

fn review_new_pair(scope: &DataPath, label: &str, pair: &Pair, names: &DisplayNames, risks: &mut RiskSet) {
    let is_external =
        matches!(pair.matcher, Matcher::Destination { .. } | Matcher::Suffix { .. } | Matcher::Range { .. });
    let egress = scope.get(1).is_some_and(|direction| direction == "egress");
    let http = match &pair.matcher {
        Matcher::Destination { host, port } if egress => names.is_http(&names.destination(&format!("{host}:{port}"))),
        _ if egress => None,
        _ => names.is_http(&scope[2..].join(":")),
    };
    for rule in &pair.rules {
        let mut add = |kind, after: String| risks.add(kind, label, &rule.id, "(no such pair)", after);
        if let Some(kind) = pair.matcher.risk() {
            add(kind, label.to_owned());
        }
        if !rule.credential.is_empty() {
            let kind =
                if egress && is_external { RiskKind::NewExternalCredential } else { RiskKind::CredentialChanged };
            add(kind, rule.credential.clone());
        }
        match (pair.matcher.udp_port(), http) {
            (Some("53"), _) => add(RiskKind::DirectDns, "DNS queries for any name".to_owned()),
            (Some(_), _) => add(RiskKind::NewUdpPeer, "any datagram".to_owned()),
            (None, Some(false)) => add(RiskKind::NewTcpPeer, rule.methods_text()),
            (None, None) if rule.l4 => add(RiskKind::NewTcpPeer, rule.methods_text()),
            _ if rule.l4 => add(RiskKind::WildcardPath, rule.methods_text()),
            _ => {}
        }
        let wildcards: Vec<_> = rule.paths.iter().filter(|path| path.is_wildcard()).collect();
        if !wildcards.is_empty() && !rule.l4 {
            add(RiskKind::WildcardPath, join(wildcards));
        }
        if rule.audit {
            add(RiskKind::NewAuditPair, "audit mode".to_owned());
        }
        for (kind, text) in rule.extra_permissions() {
            add(kind, text);
        }
    }
}

/// Reports rules that grant more than the pair's live rules do together, or under looser conditions.
fn review_existing_pair(label: &str, rules: &[Grant], live_rules: &[&Grant], risks: &mut RiskSet) {
    for rule in rules {
        review_credential(label, rule, live_rules, risks);
        let as_open: Vec<&Grant> = live_rules.iter().copied().filter(|live| live.is_as_open_as(rule)).collect();
        let widenings = find_widenings(rule, if as_open.is_empty() { live_rules } else { &as_open });
        if widenings.is_empty() && !as_open.is_empty() {
            continue;
        }
        // If a live rule grants the same requests under a stricter condition, report the condition instead.
        let same = live_rules.iter().find(|live| live.id == rule.id && find_widenings(rule, &[live]).is_empty());
        let stricter = same.or_else(|| live_rules.iter().find(|live| find_widenings(rule, &[live]).is_empty()));
        let nearest = stricter.or_else(|| live_rules.first().filter(|_| as_open.is_empty()));
        for (kind, before, after) in nearest.into_iter().flat_map(|live| live.widenings(rule)) {
            risks.add(kind, label, &rule.id, before, after);
        }
        for (kind, before, after) in widenings.into_iter().filter(|_| stricter.is_none()) {
            risks.add(kind, label, &rule.id, before, after);
        }
    }
}

fn review_credential(label: &str, rule: &Grant, live_rules: &[&Grant], risks: &mut RiskSet) {
    let same = live_rules.iter().find(|live| live.id == rule.id);
    let credentials: BTreeSet<&str> = live_rules.iter().map(|live| live.credential.as_str()).collect();
    let swapped = same.is_some_and(|live| live.credential != rule.credential);
    if swapped || (!rule.credential.is_empty() && !credentials.contains(rule.credential.as_str())) {
        let before = same.map_or_else(|| join(&credentials), |live| live.credential.clone());
        risks.add(RiskKind::CredentialChanged, label, &rule.id, or_none(&before), or_none(&rule.credential));
    }
}

/// Returns the risks of granting methods and paths that `live_rules` do not, ignoring conditions.
fn find_widenings(rule: &Grant, live_rules: &[&Grant]) -> Vec<(RiskKind, String, String)> {
    if live_rules.iter().any(|live| live.l4) {
        return Vec::new();
    }
    let paths = || join(live_rules.iter().flat_map(|live| &live.paths).map(ToString::to_string));
    if rule.l4 {
        let all = "no http block: every method and path, and opaque bytes".to_owned();
        return vec![(RiskKind::HttpBlockDropped, paths(), all)];
    }
    let mut widenings = Vec::new();
    let (old, new): (Vec<&str>, Vec<&str>) =
        rule.write_methods().into_iter().partition(|name| live_rules.iter().any(|live| live.has_method(name)));
    if !new.is_empty() {
        let before: BTreeSet<&String> = live_rules.iter().flat_map(|live| &live.methods).collect();
        widenings.push((RiskKind::NewWriteMethod, join(before), rule.methods_text()));
    }
    // Each write method must already have been allowed on the wildcard path, not just some method.
    let covered = |path| {
        live_rules.iter().any(|live| live.covers_path(path))
            && old.iter().all(|name| live_rules.iter().any(|live| live.has_method(name) && live.covers_path(path)))
    };
    let wildcards: Vec<_> = rule.paths.iter().filter(|path| path.is_wildcard() && !covered(path)).collect();
    if !wildcards.is_empty() {
        widenings.push((RiskKind::WildcardPath, paths(), join(wildcards)));
    }
    widenings
}

/// Reports rules whose grant no longer exists under any ID. A narrowed rule does not count as removed.
fn review_removals(label: &str, rules: &[Grant], remaining: &[&Grant], risks: &mut RiskSet) {
    for rule in rules {
        let narrowed = remaining.iter().any(|next| next.id == rule.id && (!rule.l4 || next.l4));
        let superseded = if rule.l4 {
            remaining.iter().any(|next| next.l4)
        } else {
            rule.methods.iter().all(|name| remaining.iter().any(|next| next.has_method(name)))
                && rule.paths.iter().all(|path| remaining.iter().any(|next| next.covers_path(path)))
                && !remaining.is_empty()
        };
        if !narrowed && !superseded {
            let paths = if rule.l4 { String::new() } else { format!(" {}", join(&rule.paths)) };
            let ids = remaining.iter().map(|next| &next.id);
            let after = if remaining.is_empty() { "(no such pair)".to_owned() } else { join(ids) };
            risks.add(RiskKind::RuleRemoved, label, &rule.id, format!("{}{paths}", rule.methods_text()), after);
        }
    }
}

/// Returns whether `outer` is the same entry as `inner`, or a wider one for the same kind of peer.
fn covers(outer: (&PairKey, &Matcher), inner: (&PairKey, &Matcher)) -> bool {
    outer.0 == inner.0 || (list_group(outer.0) == list_group(inner.0) && outer.1.covers(inner.1))
}

/// Groups the lists whose entries can contain each other. Different CAs never overlap, and neither do URIs and DNS
/// names.
fn list_group(key: &PairKey) -> (&str, &str) {
    let part = |index: usize| key.list.get(index).map(String::as_str).unwrap_or_default();
    match (part(0), part(2)) {
        ("external", "exact" | "prefix") => (part(1), "uri"),
        ("external", "dns" | "dns_suffix") => (part(1), "dns"),
        ("external", kind) => (part(1), kind),
        ("exact" | "suffix" | "cidr" | "udp", _) => ("", ""),
        (kind, _) => ("", kind),
    }
}

/// Formats a pair as `caller -> callee`.
pub(super) fn format_pair(scope: &[String], key: &PairKey, matcher: &Matcher, names: &DisplayNames) -> String {
    let remote = match matcher {
        Matcher::Destination { host, port } => names.destination(&format!("{host}:{port}")),
        Matcher::Suffix { suffix, port } => format!("*{suffix}:{port}"),
        Matcher::Range { range, port: Some(port) } => format!("{range}:{port}"),
        Matcher::Range { range, port: None } => range.to_string(),
        Matcher::Peer(peer) => names.identity(peer),
        Matcher::PeerPrefix(prefix) => format!("{prefix}*"),
        Matcher::PeerSuffix(suffix) => format!("*{suffix}"),
        Matcher::Other => format!("{} {}", key.list.join("/"), key.entry),
    };
    let remote = match list_group(key) {
        ("", "" | "peer") => remote,
        ("", kind) => format!("{remote} ({kind})"),
        (ca, "uri") => format!("{remote} (CA {ca})"),
        (ca, kind) => format!("{remote} (CA {ca}, {kind})"),
    };
    match scope.get(1).map(String::as_str) {
        Some("egress") => format!("{} -> {remote}", scope[2]),
        _ => format!("{remote} -> {}", scope[2..].join(":")),
    }
}
