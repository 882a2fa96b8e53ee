//! Containment between pairs, and their display names.

use super::flat::{DisplayNames, PairKey};
use super::matcher::Matcher;

/// Returns whether `outer` is the same entry as `inner`, or a wider one for the same kind of peer.
pub(super) fn covers(outer: (&PairKey, &Matcher), inner: (&PairKey, &Matcher)) -> bool {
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
        ("exact" | "suffix" | "cidr", _) => ("", ""),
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
        ("", "") => remote,
        ("", "peer") => remote,
        ("", kind) => format!("{remote} ({kind})"),
        (ca, "uri") => format!("{remote} (CA {ca})"),
        (ca, kind) => format!("{remote} (CA {ca}, {kind})"),
    };
    match scope.get(1).map(String::as_str) {
        Some("egress") => format!("{} -> {remote}", scope[2]),
        _ => format!("{remote} -> {}", scope[2..].join(":")),
    }
}
