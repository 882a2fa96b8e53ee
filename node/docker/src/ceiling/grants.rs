//! Decides whether one list of grants is within another. If in doubt, it is not.
//!
//! A sublist allows no further request, but can change how one is handled: beside a wildcard, the grant for a host
//! still decides that its TLS is intercepted, and that the app's credentials are removed.

use std::collections::BTreeSet;

use nova_local::rules::flag;
use nova_local::rules::plan::with_ports;
use nova_proto::local::{Destination, Grant, GrantOption, HTTPS_PORT, Scheme};

/// The options that restrict requests. All others but `inspect` permit more.
const FILTERS: [GrantOption; 2] = [GrantOption::NoCredentials, GrantOption::NoGetBody];

/// A list of grants allows a call that the ceiling does not.
#[derive(Debug, thiserror::Error)]
pub(super) enum WideningError {
    #[error("the grant {0} needs `nova serve {flag}`", flag = flag(.0))]
    NotGranted(Box<Grant>),
    #[error("the grant {wide} would lift the limits of {limit}: request that too, or name the hosts")]
    LiftsLimit { wide: Box<Grant>, limit: Box<Grant> },
}

pub(super) fn check(requested: &[Grant], ceiling: &[Grant], is_any_host_open: bool) -> Result<(), WideningError> {
    let requested = normalize(requested);
    let ceiling = normalize(ceiling);

    for grant in &requested {
        let is_named = ceiling.iter().any(|wide| includes(&wide.to, &grant.to) && is_within(grant, wide));
        let is_granted = is_named || (is_any_host_open && is_within_any_host(grant, &ceiling));
        if !is_granted {
            return Err(WideningError::NotGranted(grant.clone().into()));
        }

        if let Some(limit) = ceiling.iter().find(|limit| !requested.contains(limit) && limits(limit, grant)) {
            return Err(WideningError::LiftsLimit { wide: grant.clone().into(), limit: limit.clone().into() });
        }
    }

    Ok(())
}

/// Gives each grant to a host one port, and the scheme that it has there.
fn normalize(grants: &[Grant]) -> Vec<Grant> {
    let mut grants: Vec<_> = grants.iter().flat_map(with_ports).collect();
    for grant in &mut grants {
        if matches!(grant.to, Destination::Host(_)) && grant.scheme == Scheme::Tcp && grant.port == Some(HTTPS_PORT) {
            grant.scheme = Scheme::Https;
        }
    }

    grants
}

fn includes(wide: &Destination, narrow: &Destination) -> bool {
    match narrow {
        // Only its exact name opens a port of the host.
        Destination::Host(name) if !narrow.is_host_alias() => wide.includes(name),
        _ => wide == narrow,
    }
}

fn overlaps(left: &Grant, right: &Grant) -> bool {
    let is_same_port = left.port.zip(right.port).is_none_or(|(left, right)| left == right);
    is_same_port && (includes(&left.to, &right.to) || includes(&right.to, &left.to))
}

fn is_within_any_host(grant: &Grant, ceiling: &[Grant]) -> bool {
    let is_public = matches!(grant.to, Destination::Host(_)) && !grant.to.is_host_alias() && grant.addresses.is_empty();
    let is_named_elsewhere = ceiling.iter().any(|other| overlaps(other, grant));
    is_public && !is_named_elsewhere && ceiling.iter().any(|wide| wide.to.is_any_host() && is_within(grant, wide))
}

/// Compares everything but the destinations.
fn is_within(narrow: &Grant, wide: &Grant) -> bool {
    let is_same_service = narrow.scheme == wide.scheme && (wide.port.is_none() || narrow.port == wide.port);
    let keeps_sni =
        !narrow.options.contains(&GrantOption::SniOptional) || wide.options.contains(&GrantOption::SniOptional);
    if !is_same_service || !keeps_sni || !narrow.addresses.is_subset(&wide.addresses) {
        return false;
    }

    !wide.is_inspected() || (narrow.is_inspected() && are_requests_within(narrow, wide))
}

fn are_requests_within(narrow: &Grant, wide: &Grant) -> bool {
    let has_methods =
        wide.methods.is_empty() || (!narrow.methods.is_empty() && narrow.methods.is_subset(&wide.methods));
    let has_options = keeps_filters(narrow, wide) && permissions(narrow).is_subset(&permissions(wide));
    has_methods && has_options && is_path_within(narrow, wide) && (!wide.is_mcp() || are_tools_within(narrow, wide))
}

fn is_path_within(narrow: &Grant, wide: &Grant) -> bool {
    let narrow = narrow.path.as_deref().unwrap_or("/**");
    let wide = wide.path.as_deref().unwrap_or("/**");
    narrow == wide || wide.strip_suffix("**").is_some_and(|prefix| narrow.starts_with(prefix))
}

fn are_tools_within(narrow: &Grant, wide: &Grant) -> bool {
    let has_tools = wide.tools.contains("*") || narrow.tools.is_subset(&wide.tools);
    narrow.is_mcp() && has_tools && narrow.mcp_methods.is_subset(&wide.mcp_methods)
}

fn keeps_filters(narrow: &Grant, wide: &Grant) -> bool {
    FILTERS.iter().all(|filter| narrow.options.contains(filter) || !wide.options.contains(filter))
}

/// Returns the options with which a grant accepts more requests, including the implied ones.
fn permissions(grant: &Grant) -> BTreeSet<GrantOption> {
    let mut options = grant.options.clone();
    options.retain(|option| !FILTERS.contains(option) && *option != GrantOption::Inspect);
    if grant.methods.is_empty() && grant.path.is_none() {
        options.extend(GrantOption::ANY_REQUEST);
    }

    options
}

/// Returns whether `grant` may pass on more unchecked without `limit` than with it.
fn limits(limit: &Grant, grant: &Grant) -> bool {
    if grant.to.is_any_host() {
        return matches!(limit.to, Destination::Host(_)) && limit.port == grant.port;
    }

    overlaps(limit, grant) && !keeps_filters(grant, limit)
}
