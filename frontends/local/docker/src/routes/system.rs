//! Versions, information and events.

use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use bollard_stubs::models::{
    EventActor, EventMessage, EventMessageScopeEnum, EventMessageTypeEnum, SystemInfo, SystemVersion,
    SystemVersionPlatform,
};
use nova_local_api::EventKind;
use oci_spec::image::Arch;
use serde::Serialize;

use crate::error::{ApiError, Result};
use crate::http::{self, Filters, JSON, Request};
use crate::server::Server;
use crate::state::ContainerEvent;
use crate::{time, view};

const API_VERSION: &str = "1.47";
const MIN_API_VERSION: &str = "1.24";
/// The Docker release that introduced [`API_VERSION`]. Clients such as Inspect AI require a minimum.
const ENGINE_VERSION: &str = "27.2.0";

/// An event, with the fields that API 1.52 removed and older clients read.
#[derive(Serialize)]
struct LegacyEvent {
    status: &'static str,
    id: String,
    from: String,
    #[serde(flatten)]
    message: EventMessage,
}

pub(super) fn ping(_server: Arc<Server>, _request: Request) -> Result<Response> {
    let headers = [("api-version", API_VERSION), ("builder-version", "1"), ("ostype", "linux"), ("swarm", "inactive")];
    Ok((headers, "OK").into_response())
}

pub(super) fn version(_server: Arc<Server>, _request: Request) -> Result<Response> {
    Ok(http::json(&SystemVersion {
        platform: Some(SystemVersionPlatform { name: product() }),
        version: Some(ENGINE_VERSION.to_owned()),
        api_version: Some(API_VERSION.to_owned()),
        min_api_version: Some(MIN_API_VERSION.to_owned()),
        os: Some("linux".to_owned()),
        arch: Some(Arch::default().to_string()),
        ..SystemVersion::default()
    }))
}

pub(super) fn info(server: Arc<Server>, _request: Request) -> Result<Response> {
    let containers = server.list()?;
    let running = containers.iter().filter(|container| container.status.state.is_active()).count();
    let host = rustix::system::sysinfo();

    Ok(http::json(&SystemInfo {
        id: Some(server.project.clone()),
        name: Some(server.name.clone()),
        containers: containers.len().try_into().ok(),
        containers_running: running.try_into().ok(),
        containers_paused: Some(0),
        containers_stopped: (containers.len() - running).try_into().ok(),
        images: server.images.all()?.len().try_into().ok(),
        server_version: Some(ENGINE_VERSION.to_owned()),
        operating_system: Some(product()),
        os_type: Some("linux".to_owned()),
        architecture: Some(std::env::consts::ARCH.to_owned()),
        ncpu: std::thread::available_parallelism()?.get().try_into().ok(),
        mem_total: (host.totalram * u64::from(host.mem_unit)).try_into().ok(),
        index_server_address: Some("https://index.docker.io/v1/".to_owned()),
        labels: Some(Vec::new()),
        security_options: Some(Vec::new()),
        ..SystemInfo::default()
    }))
}

/// Fails if the request names another platform than the host's.
pub(super) fn check_platform(request: &Request) -> Result<()> {
    let Some(platform) = request.param("platform") else { return Ok(()) };
    let arch = Arch::default().to_string();

    if platform.split('/').take(2).all(|part| ["linux", &arch, std::env::consts::ARCH].contains(&part)) {
        return Ok(());
    }
    Err(ApiError::field("platform", format!("this host runs only linux/{arch}")))
}

pub(super) fn events(server: Arc<Server>, request: Request) -> Result<Response> {
    let filters = request.filters(&["container", "event", "image", "label", "type"])?;
    let since = request.time("since")?;
    let period = since.unwrap_or(0)..=request.time("until")?.unwrap_or(u64::MAX);
    let mut position = if since.is_some() { 0 } else { server.events.end() };

    Ok(http::stream(JSON, move |body| {
        loop {
            for event in server.events.wait(&mut position).iter().filter(|event| period.contains(&event.time)) {
                if let Some(message) = translate(event, &filters) {
                    body.send_json(&message)?;
                }
            }

            body.check_open()?;
            if time::now_ms() > *period.end() {
                return Ok(());
            }
        }
    }))
}

/// Returns `None` if Docker has no such event, or if the client does not want it.
fn translate(ContainerEvent { time, container, kind }: &ContainerEvent, filters: &Filters) -> Option<LegacyEvent> {
    let image = container.config.image.clone().unwrap_or_default();
    let mut attributes = container.labels();
    attributes.insert("name".to_owned(), container.name.clone());
    attributes.insert("image".to_owned(), image.clone());

    let action = match kind {
        EventKind::Created => "create",
        EventKind::Started => "start",
        EventKind::Healthy => "health_status: healthy",
        EventKind::Unhealthy => "health_status: unhealthy",
        EventKind::Exited { exit_code } => {
            attributes.insert("exitCode".to_owned(), exit_code.unwrap_or(view::EXIT_LOST).to_string());
            "die"
        }
        EventKind::Removed => "destroy",
        EventKind::Granted | EventKind::Revoked => return None,
    };

    let is_wanted = filters.matches_value("type", "container")
        && filters.matches_value("image", &image)
        && filters.matches("event", |wanted| action.starts_with(wanted))
        && filters.matches("container", |wanted| container.name == wanted || container.id.starts_with(wanted))
        && filters.matches_labels(&attributes);

    let message = EventMessage {
        typ: Some(EventMessageTypeEnum::CONTAINER),
        action: Some(action.to_owned()),
        actor: Some(EventActor { id: Some(container.id.clone()), attributes: Some(attributes) }),
        scope: Some(EventMessageScopeEnum::LOCAL),
        time: Some(time::unix_seconds(*time)),
        time_nano: Some((time * 1_000_000).cast_signed()),
    };
    is_wanted.then(|| LegacyEvent { status: action, id: container.id.clone(), from: image, message })
}

fn product() -> String {
    format!("nova {}", env!("CARGO_PKG_VERSION"))
}
