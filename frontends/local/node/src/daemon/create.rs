//! The creation of a workload.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use nova_agent::guest::resource_limits;
use nova_daemon::error_chain::format_error_chain;
use nova_linux::rlimit::hard_limit;
use nova_local::grant::join;
use nova_local::home::StateError;
use nova_local::host::file_limit::FileLimit;
use nova_local::host::unit;
use nova_local::rules::{self, peers};
use nova_local::{hints, names, pod, profile, secret, volume};
use nova_local_api::{Create, Created, Error, ErrorCode, EventKind, Notes, Workload, WorkloadSpec};
use nova_model::ImageLaunch;
use nova_proto::spec::Runtime;

use super::node::{Node, blocking, failed_precondition, internal, invalid, placement};
use super::{grants, inputs, remove};
use crate::storage::{StateLock, profiles, records, shares};
use crate::{bundle, ports};

pub(super) async fn create(node: &Arc<Node>, request: Create) -> Result<Created, Error> {
    node.defer_if_stopping().await;
    let container = pod::check(&request.workload)?;
    check_host(node, &request.workload, &container)?;
    if request.dry_run {
        return Ok(Created { workload: Workload::from(*request.workload), notes: Notes::new() });
    }

    check_secret_values(&request)?;

    // A predecessor that is due for removal does not keep the name.
    if let Some(predecessor) = node.entries().iter().find(|entry| entry.name == request.workload.name) {
        remove::finish_if_due(node, predecessor).await?;
    }

    let storage = node.lock_storage().await?;
    let lock = node.record_lock.lock().await;
    if let Some(existing) = node.find(&request.workload.pod_uid)
        && existing.name == request.workload.name
    {
        // The client has lost the response to an earlier attempt.
        return Ok(Created { workload: Workload::clone(&existing.workload()), notes: Notes::new() });
    }

    let shared = Arc::clone(node);
    let mut created = blocking(move || save(&shared, storage.state(), request)).await?;

    let entry = node.insert(created.workload.clone());
    node.emit(&entry, EventKind::Created);
    remove::watch(node, &entry);
    drop(lock);

    created.notes.extend(grants::open_peer_ports(node, &created.workload).await);
    Ok(created)
}

fn check_secret_values(request: &Create) -> Result<(), Error> {
    let credentials: BTreeSet<_> = request.workload.secrets.iter().map(|secret| &secret.credential).collect();
    if !credentials.into_iter().eq(request.secret_values.keys()) {
        return Err(invalid("each secret needs exactly one value"));
    }
    Ok(())
}

/// Checks that this daemon can provide the workload's isolation and limits.
fn check_host(node: &Node, workload: &WorkloadSpec, container: &ImageLaunch) -> Result<(), Error> {
    FileLimit::current().check(workload)?;

    let cgroup = unit::container_cgroup(node.home.dir(), std::process::id());
    if let Err(error) = resource_limits(container, workload.runtime(), cgroup.as_deref()) {
        let remedy = "remove the limit, use a microVM, or run `nova doctor` for the cause";
        return Err(failed_precondition(format!("{}: {error}: {remedy}", workload.name)));
    }

    if workload.runtime() == Runtime::Microvm && !node.agent.has_microvms() {
        return Err(failed_precondition(
            "the node was started before microVMs were available: run `nova node stop`, and repeat this command",
        ));
    }
    Ok(())
}

/// Writes the record of a new workload, after the other files that it needs.
fn save(node: &Node, lock: &StateLock, request: Create) -> Result<Created, Error> {
    let Created { mut workload, notes } = plan(node, *request.workload)?;

    profiles::prepare(&node.home, lock, &mut workload)?;
    register_shares(node, lock, &workload)?;
    share_volumes(node, &workload)?;

    write_record(node, &workload, &request.secret_values)?;
    Ok(Created { workload, notes })
}

/// Makes the record for a spec, and checks it against the others. It writes nothing.
fn plan(node: &Node, spec: WorkloadSpec) -> Result<Created, Error> {
    let home = &node.home;
    let mut workload = Workload::from(spec);

    let others: Vec<_> = node.entries().iter().map(|entry| entry.workload()).collect();
    let others: Vec<&Workload> = others.iter().map(Arc::as_ref).collect();
    check_unique(node, &workload, &others)?;

    let other_specs: Vec<_> = others.iter().map(|other| &other.spec).collect();
    secret::check_files(&workload, &other_specs)?;

    let image = profile::image_of(&workload)?;
    if workload.image_name.is_empty() {
        workload.spec.image_name = profile::image_name(home, &image);
    }
    if home.images().find(image.as_str()).map_err(StateError::Io)?.is_none() {
        let message = format!("the image {} is not in the store: pull it again", workload.image_name);
        return Err(Error::new(ErrorCode::NotFound, message));
    }

    workload.created_at = nova_agent::history::now_ms();
    peers::infer_ports(&mut workload, &others);
    ports::assign_address(&node.allocation, &mut workload, &others)?;
    ports::choose_published(&mut workload.spec.published, &others)?;

    let snapshot = node.snapshot();
    let mut all = snapshot.all();
    placement(&workload)?;
    volume::check_sharing(home, &workload)?;
    bundle::check(&workload, &all)?;
    profiles::select(home, &mut workload)?;

    all.push(&workload);
    let mut notes = describe_grants(&workload, &all);
    notes.extend(rules::limits::warnings(&workload, None, &all));
    notes.extend(FileLimit::current().warning(&workload));
    notes.extend(ulimit_warnings(&workload));
    Ok(Created { workload, notes })
}

fn check_unique(node: &Node, workload: &WorkloadSpec, others: &[&Workload]) -> Result<(), Error> {
    let WorkloadSpec { name, pod_uid, secrets, .. } = workload;
    let mut other_secrets = others.iter().flat_map(|other| &other.secrets);

    let message = if let Some(existing) = others.iter().find(|other| other.name == *name) {
        let is_active = node.find(&existing.pod_uid).is_some_and(|entry| entry.is_active());
        hints::name_in_use(existing, is_active)
    } else if node.find(pod_uid).is_some() || node.final_status(pod_uid).is_some() {
        format!("the pod UID {pod_uid} has been used: choose a new one at random")
    } else if let Some(taken) = other_secrets.find(|other| secrets.iter().any(|it| it.credential == other.credential)) {
        format!("another workload has the credential {}: choose another name", taken.credential)
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorCode::AlreadyExists, message))
}

/// Records the workload's writable shares.
fn register_shares(node: &Node, lock: &StateLock, workload: &Workload) -> Result<(), StateError> {
    if workload.writable_shares().next().is_some() {
        shares::add(&node.home, lock, workload.writable_shares().map(PathBuf::from))?;
    }
    Ok(())
}

/// Makes a directory of each new volume that several workloads mount. They take turns on an existing disk.
fn share_volumes(node: &Node, workload: &Workload) -> Result<(), Error> {
    let others: Vec<_> = node.entries().iter().map(|entry| entry.workload()).collect();
    for name in workload.guest.mounts.iter().filter_map(|mount| mount.volume.as_deref()) {
        if others.iter().any(|other| !other.is_removed && volume::mounts_of(other, name).next().is_some()) {
            node.agent.share_volume(name).map_err(|error| internal(format_error_chain(&error)))?;
        }
    }

    Ok(())
}

/// Lists the ulimits of a container that exceed the node's own.
fn ulimit_warnings(workload: &Workload) -> Notes {
    let mut notes = Notes::new();
    for limit in &workload.guest.options.ulimits {
        let own = hard_limit(limit.name);
        if workload.runtime() == Runtime::Container && limit.hard.min(limit.name.ceiling()) > own {
            notes.push(format!(
                "warning: {}: the ulimit {} is lowered to the node's own, {own}: use a microVM for more",
                workload.short_name(),
                limit.name
            ));
        }
    }

    notes
}

fn write_record(node: &Node, workload: &Workload, secret_values: &BTreeMap<String, String>) -> Result<(), StateError> {
    let home = &node.home;
    if secret_values.is_empty() {
        return records::save(home, workload);
    }

    // Saved as removed first, so that the next daemon deletes the secrets if this one is killed.
    records::save(home, &Workload { is_removed: true, ..workload.clone() })?;
    let stored = inputs::store_secrets(home, workload, secret_values);
    let result = stored.and_then(|()| records::set_removed(home, workload, false));

    if result.is_err() {
        inputs::remove(home, workload)?;
        records::delete(home, workload)?;
    }
    result
}

/// Lists the new workload's grants that lead nowhere yet, and the existing grants that now lead to it.
fn describe_grants(workload: &Workload, all: &[&Workload]) -> Notes {
    let mut notes = Notes::new();
    for grant in &workload.grants {
        if let Some(cause) = rules::inactive_cause(grant, workload, all) {
            notes.push(format!("warning: {} has no effect yet: {cause}", rules::flag(grant)));
        }
    }

    let mut callers = Vec::new();
    for caller in all.iter().filter(|caller| caller.name != workload.name) {
        let grants = caller.grants.iter().filter(|grant| names::is_grant_to(grant, workload));
        let mut ports = grants.flat_map(|grant| rules::exposed_ports(grant, caller, workload));
        if ports.next().is_some() {
            callers.push(&caller.name);
        }
    }

    if !callers.is_empty() {
        notes.push(format!("existing grants let these workloads call {}: {}", workload.name, join(callers, ", ")));
    }
    notes
}
