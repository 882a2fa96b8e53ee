//! The ports that workloads offer on their networks, and the restrictions that networks impose.
//!
//! Under Docker, every port of a peer is reachable. A supervisor needs a listener and a rule for each, so the node
//! infers the ports that are not exposed from the settings of both sides.

use std::collections::BTreeSet;

use nova_local_api::{Workload, WorkloadSpec};
use nova_model::MAX_PORTS;

use super::error::RuleError;
use crate::names;

/// The defaults of common web frameworks, for a workload that names no port.
const COMMON_PORTS: [u16; 5] = [80, 3000, 5000, 8000, 8080];
/// The number of peers from which no ports are guessed. Each port adds a rule for each peer.
const MAX_PEERS_FOR_GUESS: usize = 12;

/// Checks the names of a workload's networks, and that it has no access that they rule out.
pub(crate) fn check(workload: &WorkloadSpec) -> Result<(), RuleError> {
    for (network, membership) in &workload.networks {
        if network.is_empty() {
            return Err(RuleError::UnnamedNetwork);
        }

        for alias in &membership.aliases {
            if names::parse_alias(alias)? != *alias {
                return Err(RuleError::AliasNotCanonical { alias: alias.to_owned() });
            }
        }
    }

    let name = workload.short_name();
    if workload.is_offline {
        let is_unconnected = workload.grants.is_empty() && workload.networks.is_empty();
        if !is_unconnected || !workload.published.is_empty() {
            return Err(RuleError::Offline { name: name.to_owned() });
        }
    }

    Ok(())
}

/// Sets the [`Workload::network_ports`] of a new workload.
pub fn infer_ports(workload: &mut Workload, others: &[&Workload]) {
    workload.network_ports.clear();
    if workload.networks.is_empty() {
        return;
    }

    let mut ports = listening_ports(workload);
    let mut all = others.to_vec();
    all.push(workload);

    let peers: Vec<_> = others.iter().filter(|other| other.shares_network(workload)).collect();
    if ports.is_empty() && workload.exposed.is_empty() && peers.len() < MAX_PEERS_FOR_GUESS {
        ports.extend(COMMON_PORTS);
    }
    for peer in peers {
        ports.extend(missing_ports(peer, workload, &all));
    }

    add_ports(workload, ports);
}

/// Returns the ports of a peer that the grants or settings of `caller` name, and that the peer does not offer yet.
pub fn missing_ports(caller: &Workload, callee: &Workload, all: &[&Workload]) -> BTreeSet<u16> {
    if !caller.shares_network(callee) {
        return BTreeSet::new();
    }

    let mut ports = BTreeSet::new();
    let mut may_call_any_port = caller.network_to(callee).is_some();
    for grant in caller.grants.iter().filter(|grant| !grant.is_inspected()) {
        if names::is_grant_to(grant, callee) {
            ports.extend(grant.port);
            may_call_any_port |= grant.port.is_none();
        }
    }

    if may_call_any_port {
        let hosts = names::aliases(caller, callee, all);
        let mentioned = addresses(caller).into_iter().filter(|(host, _)| hosts.contains(&host.to_ascii_lowercase()));
        ports.extend(mentioned.map(|(_, port)| port));
    }

    ports.retain(|port| !callee.offers(*port));
    ports
}

/// Adds network ports, as far as the pod has room for them.
pub fn add_ports(workload: &mut Workload, ports: BTreeSet<u16>) {
    for port in ports {
        if !workload.offers(port) && workload.offered_ports().count() + workload.published.len() < MAX_PORTS {
            workload.network_ports.insert(port);
        }
    }
}

/// Returns the ports on which a workload's own settings say that it listens.
fn listening_ports(workload: &Workload) -> BTreeSet<u16> {
    let mut ports: BTreeSet<_> = workload.published.iter().map(|port| port.target).collect();
    ports.extend(workload.guest.env.get("PORT").and_then(|text| leading_port(text)));
    ports.extend(addresses(workload).into_iter().filter(|(host, _)| *host == "0.0.0.0").map(|(_, port)| port));

    for rest in workload.guest.command.join(" ").split("--port").skip(1) {
        ports.extend(leading_port(rest.trim_start_matches([' ', '='])));
    }
    ports
}

/// Finds each `HOST:PORT` in the environment and commands, and each pair of variables such as `DB_HOST` and `DB_PORT`.
fn addresses(workload: &Workload) -> Vec<(&str, u16)> {
    let guest = &workload.guest;
    let health_test = guest.healthcheck.iter().flat_map(|check| &check.test);
    let words = guest.command.iter().chain(guest.entrypoint.iter().flatten()).chain(health_test);

    let mut found = Vec::new();
    for text in words.chain(guest.env.values()) {
        for (before, after) in text.split(':').zip(text.split(':').skip(1)) {
            let host = before.rsplit(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c)).next();
            found.extend(host.zip(leading_port(after)));
        }
    }

    for (name, host) in &guest.env {
        if let Some(prefix) = name.strip_suffix("HOST")
            && let Some(port) = guest.env.get(&format!("{prefix}PORT")).and_then(|text| leading_port(text))
        {
            found.push((host, port));
        }
    }
    found
}

fn leading_port(text: &str) -> Option<u16> {
    let word = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '@').next()?;
    word.parse().ok().filter(|port| *port != 0)
}

#[cfg(test)]
mod tests {
    use nova_local_api::NetworkMembership;

    use super::*;
    use crate::grant;

    fn member(name: &str) -> Workload {
        Workload::from(WorkloadSpec {
            name: name.to_owned(),
            networks: [("net".to_owned(), NetworkMembership::default())].into(),
            ..WorkloadSpec::default()
        })
    }

    #[test]
    fn infers_ports_from_both_sides() {
        let mut web = member("web");
        let env = [("URL", "pg://db:1@DB:2/x,mydb:3"), ("A_HOST", "db"), ("A_PORT", "4")];
        web.spec.guest.env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).into();

        let mut db = member("db");
        db.spec.guest.command = vec!["serve --port=5 -b 0.0.0.0:6 --admin 127.0.0.1:7".to_owned()];
        infer_ports(&mut db, &[&web]);
        assert_eq!(db.network_ports, [2, 4, 5, 6].into());

        web.spec.networks.clear();
        infer_ports(&mut db, &[&web]);
        assert_eq!(db.network_ports, [5, 6].into());
    }

    #[test]
    fn offline_workload_has_no_access() {
        let offline = WorkloadSpec { is_offline: true, ..WorkloadSpec::default() };
        check(&offline).unwrap();

        check(&WorkloadSpec { grants: vec![grant::parse("db").unwrap()], ..offline.clone() }).unwrap_err();
        check(&WorkloadSpec { networks: member("web").spec.networks, ..offline }).unwrap_err();
    }
}
