//! Reconciles a workload's grants and secrets, so that each resulting grant becomes exactly one rule.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use nova_proto::local::{Destination, Grant, GrantOption, HTTP_PORT, HTTPS_PORT, Scheme, Workload};

/// Returns the effective grants of `workload` in order of precedence. Grants to workloads remain as written.
pub(super) fn effective_grants(workload: &Workload) -> Vec<Grant> {
    let mut grants: Vec<Grant> = workload.grants.iter().flat_map(with_ports).collect();
    for host in workload.secrets.iter().flat_map(|secret| &secret.hosts) {
        intercept_host(&mut grants, host);
    }

    let all = grants.clone();
    // Only the first matching rule applies, so it needs the settings of every grant for its destination.
    for grant in &mut grants {
        for other in &all {
            if other.covers(grant) {
                grant.addresses.extend(&other.addresses);
                if other.options.contains(&GrantOption::SniOptional) && !grant.is_inspected() {
                    grant.options.insert(GrantOption::SniOptional);
                }
            }
        }
    }

    // For the same reason, filtered grants follow the others for their host.
    grants.sort_by_key(Grant::is_filtered);

    // Exact names precede wildcards, and longer wildcards precede shorter ones.
    grants.sort_by_key(|grant| match &grant.to {
        Destination::Host(name) if name.starts_with('*') => Some(Reverse(name.len())),
        _ => None,
    });

    grants
}

/// Returns the grant that intercepts TLS where `grant` expects plain HTTP. The rule language rejects such a pair.
pub(super) fn conflict<'a>(grant: &Grant, grants: &'a [Grant]) -> Option<&'a Grant> {
    if grant.scheme != Scheme::Http {
        return None;
    }

    grants.iter().find(|other| other.intercepts() && (other.covers(grant) || grant.covers(other)))
}

/// Returns the ports on which a grant that names `host` or its domain allows HTTPS.
pub fn https_ports(grants: &[Grant], host: &str) -> BTreeSet<u16> {
    let matching = grants.iter().flat_map(with_ports).filter(|grant| is_https(grant) && grant.to.includes(host));
    matching.filter_map(|grant| grant.port).collect()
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

/// Makes all HTTPS to `host` pass through rules that intercept it and name it exactly, as a credential requires.
fn intercept_host(grants: &mut Vec<Grant>, host: &str) {
    let ports: Vec<_> =
        grants.iter().filter(|grant| is_https(grant) && grant.to.includes(host)).map(|grant| grant.port).collect();

    let mut exact = Vec::new();
    for grant in grants.iter_mut().filter(|grant| grant.to.includes(host) && ports.contains(&grant.port)) {
        // A passthrough rule would take precedence, even as a wildcard.
        if matches!(grant.scheme, Scheme::Tcp | Scheme::Https) && !grant.is_inspected() {
            grant.scheme = Scheme::Https;
            grant.options = GrantOption::ANY_REQUEST.into();
        }
        if grant.intercepts() {
            exact.push(Grant { to: Destination::Host(host.to_owned()), ..grant.clone() });
        }
    }

    exact.retain(|grant| !grants.contains(grant));
    grants.extend(exact);
}
