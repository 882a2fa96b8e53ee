//! Checks the host ports of a project before any of its services is stopped to be recreated.

use std::net::SocketAddr;

use anyhow::{Context, bail};
use nova_local::home::Home;
use nova_proto::local::Workload;

use super::project::PlannedService;
use super::service::Condition;
use crate::lifecycle;

/// Fails if a service could not listen. Returns the outdated workloads whose port moves to a service that starts
/// earlier, and that must therefore stop first.
pub(super) fn check(home: &Home, plan: &[PlannedService], existing: &[Workload]) -> anyhow::Result<Vec<Workload>> {
    check_distinct(plan)?;

    let mut running = Vec::new();
    for workload in existing {
        if plan.iter().any(|planned| planned.owns(workload)) && lifecycle::is_active(home, workload)? {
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

            nova_local::ports::listen(address)
                .with_context(|| format!("cannot start service {}", planned.service.key))?;
        }
    }

    Ok(blocking)
}

fn check_distinct(plan: &[PlannedService]) -> anyhow::Result<()> {
    let mut claimed: Vec<(&str, SocketAddr)> = Vec::new();
    for PlannedService { service, draft, .. } in plan {
        claimed.retain(|(owner, _)| service.condition(owner) != Some(Condition::Completed));

        let key = &service.key;
        for address in addresses(&draft.workload) {
            if let Some((owner, _)) = claimed.iter().find(|(_, other)| overlaps(address, *other)) {
                bail!("cannot start service {key}: {owner} already publishes {address}; choose another port");
            }
            claimed.push((key, address));
        }
    }

    Ok(())
}

fn holders<'a>(running: &[&'a Workload], address: SocketAddr) -> Vec<&'a Workload> {
    running.iter().copied().filter(|workload| addresses(workload).any(|held| overlaps(held, address))).collect()
}

fn addresses(workload: &Workload) -> impl Iterator<Item = SocketAddr> {
    workload.published.iter().map(|port| port.listen)
}

fn overlaps(left: SocketAddr, right: SocketAddr) -> bool {
    left.port() != 0 && left.port() == right.port() && (covers(left, right) || covers(right, left))
}

/// A listener on `[::]` also accepts IPv4.
fn covers(wide: SocketAddr, narrow: SocketAddr) -> bool {
    wide.ip() == narrow.ip() || (wide.ip().is_unspecified() && (wide.is_ipv6() || narrow.is_ipv4()))
}
