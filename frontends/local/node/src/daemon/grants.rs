//! Changes to the access of an existing workload: grants and port forwards.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use nova_local::rules::{self, peers};
use nova_local::{grant, pod};
use nova_local_api::{
    AddGrants, Error, ErrorCode, EventKind, FORWARD_IDENTITY_PREFIX, Forward, ForwardedPort, Grant, Notes, OpenForward,
    RevokeGrants, State, Workload,
};

use super::entry::Entry;
use super::node::{Node, SUPERVISOR_TIMEOUT, failed_precondition, invalid, placement};
use super::publisher::Publisher;
use super::tracker;
use crate::bundle;

pub(super) async fn add(node: &Node, AddGrants { id, grants }: AddGrants) -> Result<Notes, Error> {
    grants.iter().try_for_each(grant::validate)?;

    let entry = node.get(&id)?;
    let previous = entry.workload();
    if node.update(&entry, move |workload, all| insert_grants(workload, grants, all)).await? {
        node.emit(&entry, EventKind::Granted);
    }

    let mut notes = open_peer_ports(node, &entry.workload()).await;
    notes.extend(publish_if_active(node, &entry, node.peer_publishers(&entry)).await?);
    notes.extend(rules::limits::warnings(&entry.workload(), Some(&previous), &node.snapshot().all()));
    Ok(notes)
}

/// Makes the workloads on the networks of `caller` offer the ports that it names.
pub(super) async fn open_peer_ports(node: &Node, caller: &Workload) -> Notes {
    let snapshot = node.snapshot();
    let all = snapshot.all();

    let mut notes = Notes::new();
    for callee in &all {
        let ports = peers::missing_ports(caller, callee, &all);
        if !ports.is_empty()
            && let Err(error) = open_ports(node, &callee.pod_uid, ports).await
        {
            notes.push(format!("warning: failed to open a port of {}: {error}", callee.name));
        }
    }
    notes
}

async fn open_ports(node: &Node, id: &str, ports: BTreeSet<u16>) -> Result<(), Error> {
    let entry = node.get(id)?;
    let updated = node.update(&entry, move |workload, _| {
        peers::add_ports(workload, ports);
        placement(workload).map(drop)
    });
    updated.await?;

    activate_ports(node, &entry).await
}

async fn activate_ports(node: &Node, entry: &Entry) -> Result<(), Error> {
    let published = publish_if_active(node, entry, node.peer_publishers(entry)).await;
    // A first placement would boot it.
    if entry.pod.get().is_some() {
        node.place(entry)?;
    }
    published.map(drop)
}

fn insert_grants(workload: &mut Workload, grants: Vec<Grant>, all: &[&Workload]) -> Result<(), Error> {
    for grant in grants {
        if !workload.grants.contains(&grant) {
            workload.spec.grants.push(grant);
        }
    }

    Ok(bundle::check(workload, all)?)
}

pub(super) async fn revoke(node: &Node, RevokeGrants { id, grants, networks }: RevokeGrants) -> Result<Notes, Error> {
    let entry = node.get(&id)?;
    let missing = format!("{0} has none of these grants: see `nova grants {0}`", entry.name);

    // The callee must learn of the change too, although it is no peer afterwards.
    let peers = node.peer_publishers(&entry);

    let updated = node.update(&entry, move |workload, _| delete_grants(workload, &grants, networks)).await;
    let has_changed = updated.map_err(|error| {
        Error::new(error.code, format!("the grant remains: {error}; to end all calls, run `nova stop {}`", entry.name))
    })?;
    if has_changed {
        node.emit(&entry, EventKind::Revoked);
    }

    // Also without a change, since an earlier attempt may have ended between saving and publishing.
    let notes = publish_if_active(node, &entry, peers).await?;
    if has_changed { Ok(notes) } else { Err(Error::new(ErrorCode::NotFound, missing)) }
}

/// Never fails, since a revocation must not depend on the validity of the remaining grants.
fn delete_grants(workload: &mut Workload, grants: &[Grant], with_networks: bool) -> Result<(), Error> {
    workload.spec.grants.retain(|grant| !grants.contains(grant));
    for membership in workload.spec.networks.values_mut() {
        membership.is_inbound_only |= with_networks;
    }
    Ok(())
}

async fn publish_if_active(node: &Node, entry: &Entry, peers: Vec<Arc<Publisher>>) -> Result<Notes, Error> {
    if !entry.is_active() {
        return Ok(Notes::new());
    }

    entry
        .unless_removed(node.publish_to(entry, peers))
        .await?
        .map_err(|error| Error::new(error.code, format!("the change is saved, but is not in force yet: {error}")))
}

/// Adds a forward. After a success, the caller must [close](close_forward) it.
pub(super) async fn open_forward(node: &Node, request: OpenForward) -> Result<BTreeMap<u16, SocketAddr>, Error> {
    let entry = node.get(&request.id)?;
    if !matches!(tracker::refresh(node, &entry).state, State::Running { .. }) {
        return Err(entry.not_running());
    }

    let name = request.name.clone();
    node.update(&entry, move |workload, all| insert_forward(workload, request, all)).await?;

    let result = activate_forward(node, &entry, &name).await;
    if result.is_err() {
        close_forward(node, &entry.id, name).await;
    }
    result
}

fn insert_forward(workload: &mut Workload, request: OpenForward, all: &[&Workload]) -> Result<(), Error> {
    let OpenForward { name, identity, ca_pem, ports, .. } = request;
    if !identity.starts_with(FORWARD_IDENTITY_PREFIX) {
        return Err(invalid(format!("the identity of a forward must start with {FORWARD_IDENTITY_PREFIX}")));
    }
    if all.iter().flat_map(|other| &other.forwards).any(|other| other.name == name) {
        return Err(Error::new(ErrorCode::AlreadyExists, format!("another forward is named {name:?}")));
    }

    let ports = assign_numbers(workload, ports)?;
    workload.forwards.push(Forward { name, identity, ca_pem, ports });

    placement(workload)?;
    Ok(bundle::check(workload, all)?)
}

/// Gives each target a port number that the workload does not use: its own, or else the highest.
fn assign_numbers(workload: &Workload, targets: BTreeSet<u16>) -> Result<Vec<ForwardedPort>, Error> {
    let mut taken: BTreeSet<u64> = pod::spec(workload).ports.iter().map(|port| port.port).collect();

    let mut assigned = Vec::new();
    for target in targets {
        let mut candidates = [target].into_iter().chain((1..=u16::MAX).rev());
        let number = candidates.find(|number| !taken.contains(&u64::from(*number)));
        let number = number.ok_or_else(|| failed_precondition("the workload has no free port"))?;

        taken.insert(number.into());
        assigned.push(ForwardedPort { number, target });
    }

    Ok(assigned)
}

async fn activate_forward(node: &Node, entry: &Entry, name: &str) -> Result<BTreeMap<u16, SocketAddr>, Error> {
    // The rules precede the ports, which refuse connections until the supervisor has opened them.
    entry.publisher.invalidate();
    entry.publisher.flush(|| node.snapshot(), SUPERVISOR_TIMEOUT).await?;
    node.place(entry)?;

    let workload = entry.workload();
    let mut addrs = BTreeMap::new();
    for port in workload.forwards.iter().filter(|forward| forward.name == name).flat_map(|forward| &forward.ports) {
        addrs.insert(port.target, node.allocation.loopback_addr(&workload, port.number)?);
    }

    Ok(addrs)
}

pub(super) async fn close_forward(node: &Node, id: &str, name: String) {
    let Some(entry) = node.find(id) else { return };
    let _lock = node.record_lock.lock().await;

    let mut workload = Workload::clone(&entry.workload());
    workload.forwards.retain(|forward| forward.name != name);
    entry.set_workload(workload);
    entry.publisher.invalidate();

    let _is_removed = node.place(&entry);
}
