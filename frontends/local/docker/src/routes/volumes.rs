//! Volumes. A named one has the server's prefix on the node, and an anonymous one belongs to the server's project.

use std::collections::HashMap;
use std::sync::Arc;

use axum::response::Response;
use bollard_stubs::models::{Volume, VolumeCreateRequest, VolumeListResponse, VolumeScopeEnum};
use nova_local::volume::{self, VolumeOwners};
use nova_local_api::{RemoveVolume, WorkloadSpec};
use nova_proto::spec::Runtime;

use crate::error::{ApiError, FieldContext, Result};
use crate::http::{self, Request};
use crate::server::Server;
use crate::spec::{self, json};
use crate::state::{Container, VolumeRecord, check_name, lock, random_id};
use crate::{time, view};

/// Marks a volume that several microVMs will use at once.
const SHARED_LABEL: &str = "nova.shared";

pub(super) fn is_shared(volume: &VolumeRecord) -> bool {
    volume.labels.get(SHARED_LABEL).is_some_and(|value| value == "true")
}

/// Returns a volume of this server. The caller holds the creation lock.
pub(super) fn find_or_create(
    server: &Server,
    name: &str,
    labels: HashMap<String, String>,
) -> Result<Arc<VolumeRecord>> {
    if let Some(volume) = find(server, name)? {
        return Ok(volume);
    }

    check_name(name)?;
    let storage_name = nova_model::parse_volume_name(&format!("{}.{name}", server.project)).field("invalid name")?;
    if VolumeOwners::load(&server.home)?.is_foreign(&storage_name, &server.project) {
        return Err(ApiError::conflict(format!("the volume name {name} is taken: choose another")));
    }

    let record = VolumeRecord { name: name.to_owned(), storage_name, labels, created_at: time::now_ms() };
    Ok(server.volumes.insert(name, record)?)
}

/// Fails if `workload` needs a disk that it cannot mount, or that is in use by one of `others`. The node's remedy for
/// that would use names that clients do not know.
pub(super) fn check_disks(server: &Server, workload: &WorkloadSpec, others: &[Container]) -> Result<()> {
    let active = others.iter().filter(|it| it.status.state.is_active() && it.workload.pod_uid != workload.pod_uid);
    let in_use: Vec<_> = active.flat_map(|it| &it.workload.guest.mounts).filter_map(|it| it.volume.as_ref()).collect();

    for name in workload.guest.mounts.iter().filter_map(|mount| mount.volume.as_ref()) {
        let needs_sharing = workload.runtime() == Runtime::Container || in_use.contains(&name);
        if needs_sharing && volume::is_disk(&server.home, name) {
            return Err(ApiError::conflict(format!(
                "volume {} serves one microVM at a time: use `exec` in that container, stop it, or copy the files to \
                 a new volume with the label {SHARED_LABEL}=true",
                view::volume_name(server, name)
            )));
        }
    }

    Ok(())
}

fn find(server: &Server, name: &str) -> Result<Option<Arc<VolumeRecord>>> {
    Ok(all(server)?.into_iter().find(|volume| volume.name == name))
}

fn all(server: &Server) -> Result<Vec<Arc<VolumeRecord>>> {
    let owners = VolumeOwners::load(&server.home)?;
    let mut volumes = server.volumes.values();
    volumes.retain(|volume| !owners.is_foreign(&volume.storage_name, &server.project));

    for name in owners.of_project(&server.project).filter(|name| volume::is_anonymous(name)) {
        volumes
            .push(VolumeRecord { name: name.to_owned(), storage_name: name.to_owned(), ..Default::default() }.into());
    }
    Ok(volumes)
}

pub(super) fn list(server: Arc<Server>, request: Request) -> Result<Response> {
    let filters = request.filters(&["dangling", "driver", "label", "name"])?;
    let containers = server.list()?;

    let mut volumes = all(&server)?;
    volumes.retain(|volume| {
        filters.matches_name(&volume.name)
            && filters.matches_labels(&volume.labels)
            && filters.matches_value("driver", "local")
            && filters.matches_flag("dangling", find_user(volume, &containers).is_none())
    });

    let volumes = volumes.iter().map(|volume| describe(volume)).collect();
    Ok(http::json(&VolumeListResponse { volumes: Some(volumes), warnings: None }))
}

pub(super) fn inspect(server: Arc<Server>, request: Request) -> Result<Response> {
    let volume = find(&server, &request.name)?.ok_or_else(|| not_found(&request.name))?;
    Ok(http::json(&describe(&volume)))
}

pub(super) fn create(server: Arc<Server>, mut request: Request) -> Result<Response> {
    let body: VolumeCreateRequest = json::parse(&request.read_body()?)?;
    let has_options = body.driver_opts.is_some_and(|options| !options.is_empty());
    spec::check_volume_driver(body.driver.as_deref(), has_options).map_err(ApiError::invalid)?;
    let name = spec::non_empty(&body.name).map_or_else(random_id, Ok)?;

    let _lock = lock(&server.creation_lock);
    let volume = find_or_create(&server, &name, body.labels.unwrap_or_default())?;
    Ok(http::created(&describe(&volume)))
}

pub(super) fn remove(server: Arc<Server>, request: Request) -> Result<Response> {
    let _lock = lock(&server.creation_lock);
    let Some(volume) = find(&server, &request.name)? else {
        return if request.flag("force") { Ok(http::no_content()) } else { Err(not_found(&request.name)) };
    };

    if let Some(user) = find_user(&volume, &server.list()?) {
        return Err(ApiError::conflict(format!("volume is in use: remove the container {} first", user.record.name)));
    }

    server.node.call(RemoveVolume { name: volume.storage_name.clone() })?;
    server.volumes.remove(&volume.name)?;
    Ok(http::no_content())
}

fn find_user<'a>(volume: &VolumeRecord, containers: &'a [Container]) -> Option<&'a Container> {
    let name = Some(&volume.storage_name);
    containers
        .iter()
        .find(|container| container.workload.guest.mounts.iter().any(|mount| mount.volume.as_ref() == name))
}

fn describe(volume: &VolumeRecord) -> Volume {
    Volume {
        name: volume.name.clone(),
        driver: "local".to_owned(),
        created_at: Some(time::rfc3339(volume.created_at)),
        labels: volume.labels.clone(),
        scope: Some(VolumeScopeEnum::LOCAL),
        ..Volume::default()
    }
}

fn not_found(name: &str) -> ApiError {
    ApiError::not_found(format!("no such volume: {name}"))
}
