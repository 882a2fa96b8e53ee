//! Detects that a rule takes over requests from another one.
//!
//! The first matching rule wins, so adding, removing, narrowing or moving one rule can change the credential and the
//! connection settings of requests that another rule grants.

use super::grant::Grant;
use super::pattern::Pattern;
use super::risk::Risk;
use super::{mcp, scope};

/// Returns the settings that would make it risky for `next` to win a request that `previous` won.
pub(super) fn differences(next: &Grant, previous: &Grant) -> Vec<Risk> {
    let mut risks = next.privileges_beyond(Some(previous));
    risks.extend(next.connection_changes(previous));
    risks
}

/// Returns whether some request may match both rules and none of `earlier`, which are the rules that now precede `next`
/// and those that used to precede `previous`.
pub(super) fn takes_over(next: &Grant, previous: &Grant, mut earlier: Vec<&Grant>) -> bool {
    earlier.retain(|other| scope::covers_shared(&other.rule, &next.rule, &previous.rule));
    earlier.retain(|other| mcp::covers_messages(other, next) || mcp::covers_messages(other, previous));

    // A request that matches no rule uses the settings of the first audit-mode rule.
    if next.audits() && previous.audits() && !earlier.iter().any(|other| other.audits()) {
        return true;
    }

    // Only a rule that also admits the special requests of both can stand between them.
    let is_opaque = next.rule.entry.l4 && previous.rule.entry.l4;
    let shared = || next.options().into_iter().zip(previous.options()).map(|(left, right)| left.2 && right.2);
    earlier.retain(|other| {
        (other.rule.entry.l4 || !is_opaque) && shared().zip(other.options()).all(|(shared, own)| own.2 || !shared)
    });
    let of_next = next.methods().filter(|method| previous.has_method(method));
    let methods: Vec<&str> = of_next.chain(previous.methods().filter(|method| next.has_method(method))).collect();
    let left = open_paths(next, &methods, &earlier);
    let right = open_paths(previous, &methods, &earlier);
    left.iter().any(|(left, open)| {
        right.iter().any(|(right, also_open)| left.overlaps(right) && open.iter().zip(also_open).any(|(a, b)| a & b))
    })
}

/// Returns each path of `grant`, and for each of `methods` whether `earlier` leave it open on that path.
fn open_paths<'g>(grant: &'g Grant, methods: &[&str], earlier: &[&Grant]) -> Vec<(&'g Pattern, Vec<bool>)> {
    let open = |path| {
        let with_path: Vec<_> = earlier.iter().filter(|other| other.covers_path(path)).collect();
        (path, methods.iter().map(|method| !with_path.iter().any(|other| other.has_method(method))).collect())
    };
    grant.paths.iter().map(open).collect()
}
