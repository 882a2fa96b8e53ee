//! Detects that a rule takes over requests from another one.
//!
//! A request gets the settings of one rule, so adding, removing, narrowing or moving a rule can change the credential
//! and the connection settings of requests that another rule also allows.

use nova_engine::data::AppCredentials;
use nova_engine::input::FilteredContent;

use super::grant::Grant;
use super::risk::{Risk, RiskKind};
use super::scope;
use crate::rules::pattern::Pattern;

/// Returns the settings that would make it risky for `next` to win a request that `previous` won.
pub(super) fn differences(next: &Grant, previous: &Grant) -> Vec<Risk> {
    let mut risks = next.privileges_beyond(Some(previous));
    risks.extend(next.connection_changes(previous));

    // `next` is approved for any bytes. Suspending it would make every revocation beside a wildcard an outage.
    let ends_inspection = next.is_passthrough() && !previous.rule.entry.l4;
    // The requests that a filter denies were left to `next` all along.
    let ends_removal = previous.rule.app_credentials == AppCredentials::Remove && next.rule.app_credentials.is_allow();

    risks.retain(|risk| match risk.kind {
        RiskKind::TlsChanged | RiskKind::CaChanged => !ends_inspection,
        RiskKind::FilterRelaxed => ends_removal && !ends_inspection,
        _ => true,
    });
    risks
}

/// Returns whether some request may match both rules and none of `earlier`, which are the rules that now precede `next`
/// and those that used to precede `previous`.
pub(super) fn takes_over(next: &Grant, previous: &Grant, mut earlier: Vec<&Grant>) -> bool {
    earlier.retain(|other| scope::covers_shared(&other.rule, &next.rule, &previous.rule));
    earlier.retain(|other| other.covers_messages(next) || other.covers_messages(previous));

    let is_refused = |content| next.rule.entry.refuses(content) || previous.rule.entry.refuses(content);
    earlier.retain(|other| other.rule.entry.request_filters().all(is_refused));

    // A request that matches no rule uses the settings of the first audit-mode rule.
    if next.audits() && previous.audits() && !earlier.iter().any(|other| other.audits()) {
        return true;
    }

    let is_opaque = next.rule.entry.l4 && previous.rule.entry.l4;
    if is_opaque && !is_refused(FilteredContent::AppTls) {
        earlier.retain(|other| !other.rule.entry.is_tcp_certificate_rule());
    }

    // Only a rule that also admits the special requests of both can stand between them.
    let shared = || next.options().into_iter().zip(previous.options()).map(|(left, right)| left.2 && right.2);
    earlier.retain(|other| {
        (other.rule.entry.l4 || !is_opaque) && shared().zip(other.options()).all(|(shared, own)| own.2 || !shared)
    });
    let shared = || next.unchecked_requests().into_iter().zip(previous.unchecked_requests());
    earlier
        .retain(|other| shared().zip(other.unchecked_requests()).all(|((left, right), own)| own || !(left && right)));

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
