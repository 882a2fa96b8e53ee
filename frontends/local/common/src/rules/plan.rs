//! Gives each grant the form of its rules. That depends on the workload's secrets, but never on its other grants.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use nova_local_api::{Destination, Grant, GrantOption, HTTP_PORT, HTTPS_PORT, Scheme, WorkloadSpec};

/// A grant that becomes one rule, or one for each port of a workload.
pub(super) struct PlannedGrant<'a> {
    /// The grant as the user wrote it.
    pub(super) written: &'a Grant,
    pub(super) effective: Grant,
}

/// Returns the grants of `workload` in the order of their rules.
pub(super) fn grants(workload: &WorkloadSpec) -> Vec<PlannedGrant<'_>> {
    let mut planned = Vec::new();
    for written in &workload.grants {
        for grant in with_ports(written) {
            planned.push(PlannedGrant { written, effective: intercept_for_secret(grant, workload) });
        }
    }

    // Among otherwise equal rules, a call gets the settings of the first, so the most permissive settings come first.
    planned.sort_by_key(|PlannedGrant { effective, .. }| {
        (
            Reverse(effective.addresses.len()),
            !is_sni_optional(effective),
            effective.is_inspected(),
            effective.is_filtered(),
        )
    });
    planned
}

/// Returns whether `secure` intercepts TLS where `plain` expects plain HTTP. The rule language rejects such a pair.
pub(super) fn is_conflict(plain: &Grant, secure: &Grant) -> bool {
    plain.scheme == Scheme::Http && secure.intercepts() && plain.to == secure.to && plain.port == secure.port
}

/// Returns the ports on which a grant that names `host` exactly allows HTTPS.
pub fn https_ports(grants: &[Grant], host: &str) -> BTreeSet<u16> {
    let matching = grants.iter().flat_map(with_ports).filter(|grant| is_https(grant) && grant.to.is_host(host));
    matching.filter_map(|grant| grant.port).collect()
}

/// Database clients often omit SNI. HTTPS clients do not, and without it a CDN may serve another site.
pub(super) fn is_sni_optional(grant: &Grant) -> bool {
    let is_other_protocol = grant.scheme == Scheme::Tcp && grant.port != Some(HTTPS_PORT);
    matches!(grant.to, Destination::Host(_)) && (is_other_protocol || grant.options.contains(&GrantOption::SniOptional))
}

fn is_https(grant: &Grant) -> bool {
    grant.scheme == Scheme::Https || (grant.scheme, grant.port) == (Scheme::Tcp, Some(HTTPS_PORT))
}

/// Splits a host without a port into HTTPS and HTTP.
pub fn with_ports(grant: &Grant) -> Vec<Grant> {
    if grant.port.is_some() || !matches!(grant.to, Destination::Host(_)) {
        return vec![grant.clone()];
    }

    let https = Grant { scheme: Scheme::Https, port: Some(HTTPS_PORT), ..grant.clone() };
    let http = Grant { scheme: Scheme::Http, port: Some(HTTP_PORT), options: [].into(), ..grant.clone() };
    vec![https, http]
}

/// Turns a grant for the app's own TLS into one for every request, if its host has a secret.
fn intercept_for_secret(grant: Grant, workload: &WorkloadSpec) -> Grant {
    let has_secret = workload.secrets.iter().any(|secret| secret.is_for(&grant.to));
    if !has_secret || !is_https(&grant) || grant.is_inspected() {
        return grant;
    }

    Grant { scheme: Scheme::Https, options: GrantOption::ANY_REQUEST.into(), ..grant }
}
