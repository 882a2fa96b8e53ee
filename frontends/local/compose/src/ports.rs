//! Checks the host ports of a project before any of its services is stopped to be recreated.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use nova_local_api::{Workload, WorkloadSpec};
use nova_local_client::LocalNode;

use crate::error::ComposeError;
use crate::event::{Event, Observer};
use crate::project::PlannedService;
use crate::service::Condition;

/// Turns 80 and 443 into the customary 8080 and 8443.
const UNPRIVILEGED_OFFSET: u16 = 8000;
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// Moves the host ports that this user may not bind to higher ones, which are the same in every run.
pub(crate) fn avoid_privileged(plan: &mut [PlannedService], observer: &dyn Observer) {
    let all = plan.iter().flat_map(|planned| addresses(&planned.draft.workload));
    let taken: BTreeSet<_> = all.map(|address| address.port()).collect();

    for PlannedService { service, draft, .. } in plan {
        for address in draft.workload.published.iter_mut().map(|port| &mut port.listen).filter(|it| is_forbidden(**it))
        {
            let old = address.port();
            let mut candidates = (old + UNPRIVILEGED_OFFSET..=u16::MAX).step_by(10_000);
            let Some(new) = candidates.find(|port| !taken.contains(port)) else { continue };

            address.set_port(new);
            observer.report(Event::PortMoved { service: &service.key, old, new });
        }
    }
}

fn is_forbidden(address: SocketAddr) -> bool {
    address.port() < FIRST_UNPRIVILEGED_PORT
        && TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// Fails if a service could not listen. Returns the outdated workloads whose port moves to a service that starts
/// earlier, and that must therefore stop first.
pub(crate) fn check(
    node: &LocalNode,
    plan: &[PlannedService],
    existing: &[Workload],
) -> Result<Vec<Workload>, ComposeError> {
    check_distinct(plan)?;

    let mut running = Vec::new();
    for workload in existing {
        if plan.iter().any(|planned| planned.owns(workload)) && node.is_active(workload)? {
            running.push(workload);
        }
    }

    let mut blocking = Vec::new();
    for (index, planned) in plan.iter().enumerate() {
        for mut address in addresses(&planned.draft.workload) {
            for holder in holders(&running, address) {
                if plan[index + 1..].iter().any(|later| later.owns(holder) && !later.can_reuse(holder)) {
                    blocking.push(holder.clone());
                }

                // Only the IP address can be tested while the project holds the port.
                address.set_port(0);
            }

            nova_local::host::ports::listen(address)
                .map_err(|cause| ComposeError::Listen { key: planned.service.key.clone(), cause })?;
        }
    }

    Ok(blocking)
}

fn check_distinct(plan: &[PlannedService]) -> Result<(), ComposeError> {
    let mut claimed: Vec<(&str, SocketAddr)> = Vec::new();
    for PlannedService { service, draft, .. } in plan {
        claimed.retain(|(owner, _)| service.condition(owner) != Some(Condition::Completed));

        let key = &service.key;
        for address in addresses(&draft.workload) {
            if let Some((owner, _)) = claimed.iter().find(|(_, other)| overlaps(address, *other)) {
                return Err(ComposeError::PortConflict { key: key.clone(), owner: (*owner).to_owned(), address });
            }
            claimed.push((key, address));
        }
    }

    Ok(())
}

fn holders<'a>(running: &[&'a Workload], address: SocketAddr) -> Vec<&'a Workload> {
    running.iter().copied().filter(|workload| addresses(workload).any(|held| overlaps(held, address))).collect()
}

fn addresses(workload: &WorkloadSpec) -> impl Iterator<Item = SocketAddr> {
    workload.published.iter().map(|port| port.listen)
}

fn overlaps(left: SocketAddr, right: SocketAddr) -> bool {
    left.port() != 0 && left.port() == right.port() && (covers(left, right) || covers(right, left))
}

/// A listener on `[::]` also accepts IPv4.
fn covers(wide: SocketAddr, narrow: SocketAddr) -> bool {
    wide.ip() == narrow.ip() || (wide.ip().is_unspecified() && (wide.is_ipv6() || narrow.is_ipv4()))
}
