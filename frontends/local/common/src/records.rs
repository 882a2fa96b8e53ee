//! Reads the workload records, one JSON file per workload.
//!
//! Only the node writes them. Commands read them to name a workload and show its logs while the node is stopped.

use std::fs;
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::path::Path;

use nova_local_api::{Workload, WorkloadSpec};

use crate::home::{Home, StateError};

/// The extension of a record that is being removed. Renaming a file needs no free space.
pub const REMOVED: &str = "removed";

/// A failure to find the workload that the user has named.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    #[error("no workload {name:?}: see `nova ps --all`")]
    NotFound { name: String },
    #[error(transparent)]
    State(#[from] StateError),
}

/// Returns all records, oldest first, including those being removed.
pub fn all(home: &Home) -> Result<Vec<Workload>, StateError> {
    let mut workloads = Vec::new();
    for entry in fs::read_dir(home.join("workloads"))? {
        let path = entry?.path();
        let Some(extension) = path.extension().filter(|it| *it == "json" || *it == REMOVED) else { continue };

        let text = match fs::read(&path) {
            // The daemon has just removed it.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            text => text.map_err(StateError::file("read", &path))?,
        };

        let pod_uid = path.file_stem().unwrap_or_default().to_string_lossy();
        let workload = match parse(&text, &pod_uid) {
            Ok(workload) => workload,
            Err(error) => recover(home, &pod_uid, &path, &error),
        };
        workloads.push(Workload { is_removed: extension == REMOVED, ..workload });
    }

    workloads.sort_by_key(|workload| workload.created_at);
    Ok(workloads)
}

fn parse(text: &[u8], pod_uid: &str) -> Result<Workload, serde_json::Error> {
    let workload: Workload = serde_json::from_slice(text)?;
    if workload.pod_uid != pod_uid || workload.name.is_empty() {
        return Err(serde::de::Error::custom("no name, or the wrong ID"));
    }
    Ok(workload)
}

/// Rebuilds enough of a damaged record to list, stop and remove the workload.
fn recover(home: &Home, pod_uid: &str, path: &Path, error: &serde_json::Error) -> Workload {
    let mut workload = Workload::from(WorkloadSpec {
        name: pod_uid.to_owned(),
        pod_uid: pod_uid.to_owned(),
        ..WorkloadSpec::default()
    });
    if let Some(pod) = nova_agent::pods::stored_spec(&home.join("run"), pod_uid) {
        let address = pod.workload_ip.parse().unwrap_or(Ipv4Addr::UNSPECIFIED);
        let [.., high, low] = address.octets();

        workload.spec.name = pod.workload_id;
        workload.host_number = u16::from_be_bytes([high, low]);
        workload.spec.guest = pod.guest.unwrap_or_default();
        workload.is_supervised = pod.image_digest.is_some();
        workload.spec.is_dedicated = pod.isolation.is_some();
        workload.spec.max_connections = pod.limits.get("max_connections").and_then(serde_json::Value::as_u64);
    }

    let path = path.display();
    workload.damage = Some(format!(
        "{path} is damaged ({error}): repair it and restart the node, or delete the workload with `nova rm -f {}`",
        workload.name
    ));
    workload
}

/// Returns the records that need their image and volumes. A removal on a full disk releases these early.
pub fn with_storage(home: &Home) -> Result<Vec<Workload>, StateError> {
    let has_storage = |workload: &Workload| !workload.is_removed || home.container_dir(&workload.pod_uid).exists();
    Ok(all(home)?.into_iter().filter(has_storage).collect())
}

/// Fails if a record is damaged. Its image and volumes may then seem unused.
pub fn check_intact(home: &Home) -> Result<(), StateError> {
    match list(home)?.into_iter().find_map(|workload| workload.damage) {
        Some(damage) => Err(StateError::DamagedRecord { damage }),
        None => Ok(()),
    }
}

/// Returns the records that are not being removed, oldest first.
pub fn list(home: &Home) -> Result<Vec<Workload>, StateError> {
    Ok(all(home)?.into_iter().filter(|workload| !workload.is_removed).collect())
}

/// Like [`lookup`], and fails if there is none.
pub fn find(home: &Home, name: &str) -> Result<Workload, LookupError> {
    find_in(&list(home)?, name)
}

/// Like [`find`], among records that have been read.
pub fn find_in(all: &[Workload], name: &str) -> Result<Workload, LookupError> {
    select(all, name).cloned().ok_or_else(|| LookupError::NotFound { name: name.to_owned() })
}

/// Returns the workload with this pod UID or name, or else the one whose name was derived from it.
pub fn lookup(home: &Home, name: &str) -> Result<Option<Workload>, StateError> {
    Ok(select(&list(home)?, name).cloned())
}

/// Like [`lookup`], among records that have been read.
pub fn select<'a>(all: &'a [Workload], name: &str) -> Option<&'a Workload> {
    let by_id = all.iter().find(|workload| workload.pod_uid == name);
    let exact = by_id.or_else(|| all.iter().find(|workload| workload.name == name));

    exact.or_else(|| all.iter().find(|workload| has_container_name(workload, name)))
}

fn has_container_name(workload: &Workload, name: &str) -> bool {
    let own = workload.service.as_ref().and_then(|service| service.container_name.as_ref());
    own.is_some_and(|own| own.eq_ignore_ascii_case(name))
}
