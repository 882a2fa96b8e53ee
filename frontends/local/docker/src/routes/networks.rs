//! Networks. The node derives the rules between their members.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use bollard_stubs::models::{
    EndpointResource, EndpointSettings, Ipam, IpamConfig, NetworkConnectRequest, NetworkCreateRequest,
    NetworkCreateResponse, NetworkInspect,
};
use nova_local::compat::Refusal;
use nova_local::names;
use nova_local_api::{JoinNetworks, NetworkMembership, WorkloadSpec};
use sha2::{Digest, Sha256};

use crate::error::{ApiError, Result};
use crate::http::{self, Request};
use crate::server::{MIN_ID_PREFIX_LEN, Server, only};
use crate::spec::json;
use crate::state::{Container, ContainerRecord, NetworkRecord, check_name, lock, random_id};
use crate::time;

/// The default network, and the only driver.
pub(super) const BRIDGE: &str = "bridge";
pub(super) const NONE: &str = "none";
/// Testcontainers looks for published ports at the gateway if it runs in a container itself.
const GATEWAY: &str = "127.0.0.1";
/// Driver options that only concern interfaces. Others can restrict traffic.
const INERT_OPTIONS: [&str; 2] = ["com.docker.network.bridge.name", "com.docker.network.driver.mtu"];

fn is_built_in(name: &str) -> bool {
    matches!(name, BRIDGE | NONE | "default" | "host")
}

/// Finds a network by its name or a prefix of its ID.
pub(super) fn find(server: &Server, name: &str) -> Result<Arc<NetworkRecord>> {
    let name = match name {
        "host" => return Err(ApiError::field("network host", Refusal::HostNetwork)),
        "default" => BRIDGE,
        name => name,
    };

    let networks = all(server);
    let by_id = only(networks.iter().filter(|network| name.len() >= MIN_ID_PREFIX_LEN && network.id.starts_with(name)));
    let found = networks.iter().find(|network| network.name == name).or(by_id);
    found.cloned().ok_or_else(|| ApiError::not_found(format!("network {name} not found")))
}

fn all(server: &Server) -> Vec<Arc<NetworkRecord>> {
    let mut networks = server.networks.values();
    for name in [BRIDGE, NONE] {
        let id = hex::encode(Sha256::digest(name));
        networks.push(NetworkRecord { id, name: name.to_owned(), ..NetworkRecord::default() }.into());
    }

    networks
}

pub(super) fn list(server: Arc<Server>, request: Request) -> Result<Response> {
    let filters = request.filters(&["driver", "id", "label", "name", "type"])?;

    let mut networks = all(&server);
    networks.retain(|network| {
        filters.matches_name(&network.name)
            && filters.matches_labels(&network.labels)
            && filters.matches("id", |prefix| network.id.starts_with(prefix))
            && filters.matches_value("driver", driver(network))
            && filters.matches_value("type", if is_built_in(&network.name) { "builtin" } else { "custom" })
    });

    let descriptions: Vec<_> = networks.iter().map(|network| describe(network, &[])).collect();
    Ok(http::json(&descriptions))
}

pub(super) fn inspect(server: Arc<Server>, request: Request) -> Result<Response> {
    let network = find(&server, &request.name)?;
    Ok(http::json(&describe(&network, &running_members(&server, &network)?)))
}

pub(super) fn create(server: Arc<Server>, mut request: Request) -> Result<Response> {
    let body: NetworkCreateRequest = json::parse(&request.read_body()?)?;
    let name = body.name;
    check_name(&name)?;

    if !matches!(body.driver.as_deref(), None | Some("" | BRIDGE)) {
        return Err(ApiError::field("Driver", "containers have no network device: use bridge"));
    }
    if let Some((option, _)) = body.options.iter().flatten().find(|(key, _)| !INERT_OPTIONS.contains(&key.as_str())) {
        return Err(ApiError::field(option, "nova does not support this option: remove it"));
    }

    let _lock = lock(&server.creation_lock);
    if is_built_in(&name) || server.networks.get(&name).is_some() {
        return Err(ApiError::conflict(format!("network with name {name} already exists")));
    }

    let id = random_id()?;
    let record = NetworkRecord {
        id: id.clone(),
        name: name.clone(),
        labels: body.labels.unwrap_or_default(),
        created_at: time::now_ms(),
        is_internal: body.internal == Some(true),
    };
    server.networks.insert(&name, record)?;

    let has_subnets = body.ipam.and_then(|ipam| ipam.config).is_some_and(|subnets| !subnets.is_empty());
    let warning = if has_subnets { "subnets have no effect: containers reach each other by name" } else { "" };
    Ok(http::created(&NetworkCreateResponse { id, warning: warning.to_owned() }))
}

pub(super) fn remove(server: Arc<Server>, request: Request) -> Result<Response> {
    let _lock = lock(&server.creation_lock);
    let network = find(&server, &request.name)?;
    let name = &network.name;

    if is_built_in(name) {
        return Err(ApiError::conflict(format!("network {name} is built in, and cannot be removed")));
    }
    if let Some(member) = running_members(&server, &network)?.first() {
        return Err(ApiError::conflict(format!("network {name} has active endpoints: stop {}", member.record.name)));
    }

    server.networks.remove(name)?;
    Ok(http::no_content())
}

pub(super) fn connect(server: Arc<Server>, mut request: Request) -> Result<Response> {
    let body: NetworkConnectRequest = json::parse(&request.read_body()?)?;
    let endpoint = body.endpoint_config.unwrap_or_default();
    if json::is_set(&serde_json::json!([endpoint.links, endpoint.ipam_config, endpoint.mac_address])) {
        return Err(ApiError::field("EndpointConfig", "links and addresses are not supported: use aliases"));
    }

    let _lock = lock(&server.creation_lock);
    let network = find(&server, &request.name)?;
    let Container { record, workload, .. } = server.container(&body.container)?;
    if network.name == NONE || workload.is_offline {
        return Err(ApiError::invalid("the network none excludes all others: recreate the container"));
    }

    let mut record = ContainerRecord::clone(&record);
    if record.networks.insert(network.name.clone(), describe_endpoint(&network, &endpoint)).is_some() {
        return Err(ApiError::conflict(format!("{} is already on the network {}", record.name, network.name)));
    }

    let networks = memberships(&server, &workload, &record.name, &record.networks)?;
    server.print_notes(&server.node.call(JoinNetworks { id: workload.pod_uid.clone(), networks })?);
    server.containers.insert(&workload.pod_uid, record)?;
    Ok(().into_response())
}

/// Returns the node's form of the `endpoints` of the container `name`.
pub(super) fn memberships(
    server: &Server,
    workload: &WorkloadSpec,
    name: &str,
    endpoints: &HashMap<String, EndpointSettings>,
) -> Result<BTreeMap<String, NetworkMembership>> {
    let mut memberships = BTreeMap::new();
    for (network, endpoint) in endpoints.iter().filter(|(network, _)| !is_built_in(network)) {
        let hostname = workload.guest.options.hostnames.first();
        let names = endpoint.aliases.iter().flatten().chain(hostname).map(String::as_str).chain([name]);

        // A Docker name need not be a host name.
        let aliases = names.filter_map(|alias| names::parse_alias(alias).ok()).collect();
        let is_internal = find(server, network)?.is_internal;
        memberships.insert(network.clone(), NetworkMembership { aliases, is_internal, is_inbound_only: false });
    }

    // The default network connects no containers, but it keeps one from having only internal networks.
    if endpoints.contains_key(BRIDGE) && !memberships.is_empty() {
        memberships.insert(format!("{BRIDGE}/{}", workload.pod_uid), NetworkMembership::default());
    }
    Ok(memberships)
}

pub(super) fn describe_endpoint(network: &NetworkRecord, requested: &EndpointSettings) -> EndpointSettings {
    EndpointSettings {
        network_id: Some(network.id.clone()),
        aliases: Some(requested.aliases.clone().unwrap_or_default()),
        ip_address: Some(String::new()),
        mac_address: Some(String::new()),
        gateway: Some(GATEWAY.to_owned()),
        ..EndpointSettings::default()
    }
}

fn running_members(server: &Server, network: &NetworkRecord) -> Result<Vec<Container>> {
    let mut containers = server.list()?;
    containers.retain(|it| it.status.state.is_active() && it.record.networks.contains_key(&network.name));
    Ok(containers)
}

fn driver(network: &NetworkRecord) -> &'static str {
    if network.name == NONE { "null" } else { BRIDGE }
}

fn describe(network: &NetworkRecord, members: &[Container]) -> NetworkInspect {
    let endpoints = members.iter().map(|Container { record, .. }| {
        (record.id.clone(), EndpointResource { name: Some(record.name.clone()), ..EndpointResource::default() })
    });

    let gateway = IpamConfig { gateway: Some(GATEWAY.to_owned()), ..IpamConfig::default() };
    let subnets = if network.name == BRIDGE { vec![gateway] } else { Vec::new() };

    NetworkInspect {
        id: Some(network.id.clone()),
        name: Some(network.name.clone()),
        created: Some(time::rfc3339(network.created_at)),
        scope: Some("local".to_owned()),
        driver: Some(driver(network).to_owned()),
        internal: Some(network.is_internal),
        ipam: Some(Ipam { driver: Some("default".to_owned()), config: Some(subnets), options: None }),
        labels: Some(network.labels.clone()),
        containers: Some(endpoints.collect()),
        ..NetworkInspect::default()
    }
}
