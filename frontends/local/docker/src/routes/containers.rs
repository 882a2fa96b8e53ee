//! Lists, inspects and renames containers.

use std::sync::Arc;

use axum::response::Response;
use bollard_stubs::models::HealthStatusEnum;

use crate::error::{ApiError, Result};
use crate::http::{self, Filters, Request};
use crate::server::Server;
use crate::state::{Container, ContainerRecord, check_name, lock};
use crate::view;

const FILTERS: [&str; 9] = ["ancestor", "exited", "health", "id", "label", "name", "network", "status", "volume"];

pub(super) fn list(server: Arc<Server>, request: Request) -> Result<Response> {
    let filters = request.filters(&FILTERS)?;
    let limit = request.parsed::<isize>("limit")?.filter(|limit| *limit > 0).map(isize::unsigned_abs);
    let includes_stopped = request.flag("all") || limit.is_some() || filters.has("status");

    let mut containers = server.list()?;
    containers.retain(|container| includes_stopped || container.status.state.is_active());
    containers.retain(|container| is_selected(&server, container, &filters));

    let newest = containers.iter().rev().take(limit.unwrap_or(usize::MAX));
    let summaries: Vec<_> = newest.map(|container| view::summary(&server, container)).collect();
    Ok(http::json(&summaries))
}

fn is_selected(server: &Server, container: &Container, filters: &Filters) -> bool {
    let Container { record, status, .. } = container;
    let exit_code = view::exit_code(&status.state).map(|code| code.to_string());
    let health = view::health(container).unwrap_or(HealthStatusEnum::NONE);

    let has_image = |name: &str| server.image(name).is_ok_and(|image| image.id == record.image);
    let has_volume = |name: &str| view::mounts(server, container).iter().any(|it| it.name.as_deref() == Some(name));
    let has_network = |name: &str| {
        record.networks.contains_key(name) || record.networks.values().any(|it| it.network_id.as_deref() == Some(name))
    };

    filters.matches_labels(&record.labels())
        && (filters.matches_name(&record.name) || filters.matches_name(&format!("/{}", record.name)))
        && filters.matches("id", |prefix| record.id.starts_with(prefix))
        && filters.matches_value("status", view::state_name(&status.state))
        && filters.matches("exited", |code| exit_code.as_deref() == Some(code))
        && filters.matches_value("health", health.as_ref())
        && filters.matches("ancestor", has_image)
        && filters.matches("network", has_network)
        && filters.matches("volume", has_volume)
}

pub(super) fn inspect(server: Arc<Server>, request: Request) -> Result<Response> {
    let container = server.container(&request.name)?;
    let mut response = serde_json::json!(view::inspect(&server, &container));

    // Scripts read these fields, which API 1.52 and its types have dropped.
    for key in ["Gateway", "IPAddress", "MacAddress"] {
        response["NetworkSettings"][key] = "".into();
    }
    Ok(http::json(&response))
}

pub(super) fn rename(server: Arc<Server>, request: Request) -> Result<Response> {
    let _lock = lock(&server.creation_lock);
    let record = server.container(&request.name)?.record;
    let name = claim_name(request.required("name")?, &server.list()?)?;

    server.containers.insert(record.pod_uid(), ContainerRecord { name, ..ContainerRecord::clone(&record) })?;
    Ok(http::no_content())
}

/// Returns a name without Docker's leading slash, if it is valid and none of `others` has it.
pub(super) fn claim_name(name: &str, others: &[Container]) -> Result<String> {
    let name = name.trim_start_matches('/');
    check_name(name)?;

    if let Some(owner) = others.iter().find(|other| other.record.name == name) {
        // Testcontainers recognizes the start of this message.
        let cause = format!("The container name \"/{name}\" is already in use by container \"{}\"", owner.record.id);
        return Err(ApiError::conflict(format!("Conflict. {cause}: remove or rename it")));
    }
    Ok(name.to_owned())
}
