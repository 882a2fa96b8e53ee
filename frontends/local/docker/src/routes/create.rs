//! `POST /containers/create`: resolves the names in a request, applies the ceiling, and has the node save the result.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use axum::response::Response;
use bollard_stubs::models::{ContainerConfig, ContainerCreateResponse, EndpointSettings, ImageConfig};
use nova_local::rules::slug;
use nova_local::shares::{self, SharedPaths};
use nova_local::{compat, names, volume};
use nova_local_api::{
    Create, Destination, Grant, POD_UID_BYTES, PublishedPort, Scheme, Scope, ServiceNames, WorkloadRef, WorkloadSpec,
};
use nova_proto::spec::{MountSpec, Runtime};

use super::{containers, images, networks, system, volumes};
use crate::ceiling::{self, Limits};
use crate::error::{ApiError, FieldContext, Result};
use crate::http::{self, Request};
use crate::server::Server;
use crate::spec::{ContainerRequest, non_empty};
use crate::state::{Container, ContainerRecord, lock, random_id};
use crate::view;

/// Leaves room for a suffix within the 63 characters of a workload's name.
const MAX_STEM_LEN: usize = 48;

pub(super) fn create(server: Arc<Server>, mut request: Request) -> Result<Response> {
    system::check_platform(&request)?;
    let mut spec = ContainerRequest::parse(&request.read_body()?)?;

    let _lock = lock(&server.creation_lock);
    let others = server.list()?;
    if others.len() >= server.ceiling.max_containers {
        return Err(ApiError::forbidden("too many containers: remove some, or raise `nova serve --max-containers`"));
    }

    let id = random_id()?;
    let name = request.param("name").map(|name| containers::claim_name(name, &others)).transpose()?;
    set_names(&server, &mut spec.workload, &id, name.as_deref());
    let name = name.unwrap_or_else(|| spec.workload.name.clone());

    let networks = join_networks(&server, &mut spec, &name)?;
    let secret_values = apply_ceiling(&server, &mut spec);
    add_links(&server, &mut spec, &networks)?;
    resolve_mounts(&server, &mut spec)?;

    let image = server.image(&spec.workload.image_name)?;
    spec.workload.guest.image = Some(image.id.to_string());
    spec.warnings.extend(compat::apply_image(&mut spec.workload, &image));
    publish_ports(&server, &mut spec, &others)?;

    let ContainerRequest { workload, mut warnings, config, host, .. } = spec;
    let config = effective_config(config, images::read_config(&server, &image)?, &workload)?;
    let record = ContainerRecord { id: id.clone(), name: name.clone(), image: image.id, config, host, networks };

    warnings.extend(compat::warnings(&workload));
    warnings.extend(save(&server, record, workload, secret_values)?);
    for warning in &mut warnings {
        *warning = warning.trim_start_matches("warning: ").to_owned();
        server.note(&format!("warning: {name}: {warning}"));
    }

    Ok(http::created(&ContainerCreateResponse { id, warnings }))
}

/// Names the workload. The random suffix keeps a request from taking a name that the user's commands refer to.
fn set_names(server: &Server, workload: &mut WorkloadSpec, id: &str, name: Option<&str>) {
    let stem = slug(&format!("{} {}", server.name, name.unwrap_or_default()));
    workload.pod_uid = id[..2 * POD_UID_BYTES].to_owned();
    workload.name = format!("{stem:.MAX_STEM_LEN$}-{id:.8}");
    workload.project = Some(server.project.clone());
    workload.service = Some(ServiceNames { name: workload.name.clone(), ..ServiceNames::default() });

    if workload.guest.options.hostnames.is_empty() {
        workload.guest.options.hostnames.push(workload.pod_uid.clone());
    }
}

/// Adds the workload to its networks, and returns their descriptions by name.
fn join_networks(
    server: &Server,
    spec: &mut ContainerRequest,
    name: &str,
) -> Result<HashMap<String, EndpointSettings>> {
    let workload = &mut spec.workload;
    let mut joined = HashMap::new();
    for (key, endpoint) in &spec.endpoints {
        let network = networks::find(server, key)?;
        joined.insert(network.name.clone(), networks::describe_endpoint(&network, endpoint));
    }

    workload.is_offline |= joined.contains_key(networks::NONE);
    if !workload.is_offline {
        workload.networks = networks::memberships(server, workload, name, &joined)?;
    }

    // A container also reaches itself under its aliases.
    for alias in workload.networks.values().flat_map(|membership| &membership.aliases) {
        if !workload.guest.options.hostnames.contains(alias) {
            workload.guest.options.hostnames.push(alias.clone());
        }
    }
    Ok(joined)
}

/// Gives the workload the parts of the ceiling that the request has not narrowed. Returns the values of its secrets.
fn apply_ceiling(server: &Server, spec: &mut ContainerRequest) -> BTreeMap<String, String> {
    let ceiling = &server.ceiling;
    let ContainerRequest { workload, nova_labels, warnings, .. } = spec;

    let isolation = nova_labels.isolation.unwrap_or(ceiling.isolation);
    let is_microvm = isolation == Runtime::Microvm;
    let guest = &mut workload.guest;
    guest.runtime = Some(isolation);
    guest.allow_emulation = is_microvm && ceiling.allows_emulation;
    guest.options.nested = nova_labels.is_nested.unwrap_or(false);
    ceiling.limits.clamp(Limits::from_guest(guest), ceiling.isolation, warnings).apply(guest);
    ceiling.limits.clamp_stop_timeout(&mut guest.options, warnings);

    // Its log is deleted when it exits, so its clients must be connected before it runs.
    guest.attach = workload.auto_remove;

    if nova_labels.declines_access || workload.is_offline || workload.is_internal() {
        return ceiling.access.none().apply(workload);
    }
    ceiling.access.apply(workload)
}

/// Lets the workload call the containers in `Links`, which have the form `NAME[:ALIAS]`.
fn add_links(server: &Server, spec: &mut ContainerRequest, networks: &HashMap<String, EndpointSettings>) -> Result<()> {
    let endpoint_links = spec.endpoints.values().filter_map(|endpoint| endpoint.links.as_ref());
    for link in endpoint_links.chain(&spec.host.links).flatten() {
        let (name, alias) = link.split_once(':').unwrap_or((link, link));
        let Container { record, workload, .. } = server.container(name)?;
        if !record.networks.keys().any(|network| networks.contains_key(network)) {
            return Err(ApiError::field("Links", format!("{name} is not on any of this container's networks")));
        }

        let callee = workload.spec.name;
        let alias = names::parse_alias(alias).field("Links")?;
        spec.workload.service.get_or_insert_default().links.insert(alias, callee.clone());

        let to = Destination::Workload(WorkloadRef { name: callee, scope: Scope::Own });
        spec.workload.grants.push(Grant::new(Scheme::Tcp, to, None));
    }

    Ok(())
}

/// Replaces the client's names for the sources of mounts by the node's.
fn resolve_mounts(server: &Server, spec: &mut ContainerRequest) -> Result<()> {
    let workload = &mut spec.workload;
    let mut mounts = std::mem::take(&mut workload.guest.mounts);

    for (index, mount) in mounts.iter_mut().enumerate() {
        if let Some(path) = mount.shared_path() {
            mount.host_path = Some(resolve_host_path(server, path)?);
        }

        match mount.volume.as_deref() {
            Some("") => mount.volume = Some(volume::anonymous_name(workload, index)),
            Some(name) => {
                let volume = volumes::find_or_create(server, name, HashMap::new())?;
                mount.volume = Some(volume.storage_name.clone());
                mount.shared = volumes::is_shared(&volume);
            }
            None => {}
        }
    }

    for source in spec.host.volumes_from.iter().flatten() {
        inherit_mounts(server, source, &mut mounts)?;
    }

    workload.guest.mounts = mounts;
    Ok(())
}

/// Resolves symlinks, without revealing where one outside the shares leads.
fn resolve_host_path(server: &Server, path: &str) -> Result<String> {
    let real = SharedPaths::load(&server.home)?.trusting_checkouts().resolve(Path::new(path));
    let real = real.ok().filter(|real| server.ceiling.is_readable(real));
    real.and_then(|real| real.into_os_string().into_string().ok()).ok_or_else(|| ceiling::not_shared(path))
}

/// Adds the volumes and shares of the container `source`, which has the form `NAME[:ro]`.
fn inherit_mounts(server: &Server, source: &str, mounts: &mut Vec<MountSpec>) -> Result<()> {
    let (name, mode) = source.split_once(':').unwrap_or((source, "rw"));
    for mut mount in server.container(name)?.workload.spec.guest.mounts {
        let is_tmpfs = mount.volume.is_none() && mount.host_path.is_none();
        if !is_tmpfs && mounts.iter().all(|own| own.target != mount.target) {
            mount.read_only |= mode.split(',').any(|option| option == "ro");
            mounts.push(mount);
        }
    }

    Ok(())
}

fn publish_ports(server: &Server, spec: &mut ContainerRequest, others: &[Container]) -> Result<()> {
    let WorkloadSpec { exposed, published, is_offline, .. } = &mut spec.workload;
    if spec.host.publish_all_ports == Some(true) {
        for port in exposed {
            if published.iter().all(|other| other.target != port.port) {
                published.push(PublishedPort { listen: (Ipv4Addr::UNSPECIFIED, 0).into(), target: port.port });
            }
        }
    }

    if *is_offline && !published.is_empty() {
        published.clear();
        spec.warnings.push("published ports have no effect without a network".to_owned());
    }

    let taken = others.iter().flat_map(|other| &other.workload.published).map(|port| port.listen.port());
    ceiling::assign_addresses(&server.ceiling.publish, published, taken.collect())
}

/// Fills in the defaults, for clients that inspect the container.
fn effective_config(
    mut config: ContainerConfig,
    image: ImageConfig,
    workload: &WorkloadSpec,
) -> Result<ContainerConfig> {
    let guest = &workload.guest;
    if guest.command.is_empty() && guest.entrypoint.is_none() {
        config.cmd = image.cmd;
    }
    config.entrypoint = guest.entrypoint.clone().or(image.entrypoint);
    if view::command(&config).is_empty() {
        return Err(ApiError::invalid("no command specified, and the image has none"));
    }

    let is_inherited = |entry: &String| entry.split_once('=').is_some_and(|(name, _)| !guest.env.contains_key(name));
    config.env.get_or_insert_default().extend(image.env.into_iter().flatten().filter(is_inherited));
    config.labels = Some(image.labels.into_iter().chain(config.labels).flatten().collect());

    let ports = config.exposed_ports.get_or_insert_default();
    ports.extend(image.exposed_ports.into_iter().flatten());
    ports.sort();
    ports.dedup();

    if guest.healthcheck.as_ref().is_none_or(|check| check.test.is_empty()) {
        config.healthcheck = image.healthcheck;
    }

    config.hostname = guest.options.hostnames.first().cloned();
    config.user = Some(guest.user.clone().or(image.user).unwrap_or_default());
    config.working_dir = Some(guest.workdir.clone().or(image.working_dir).unwrap_or_default());
    config.stop_signal = guest.stop_signal.clone().or(non_empty(&image.stop_signal));
    config.tty = Some(guest.tty);
    config.open_stdin = Some(guest.stdin);
    Ok(config)
}

/// Checks the finished workload against the ceiling, and creates it. Returns the node's notes.
fn save(
    server: &Server,
    record: ContainerRecord,
    workload: WorkloadSpec,
    secret_values: BTreeMap<String, String>,
) -> Result<Vec<String>> {
    server.ceiling.check(&workload)?;
    volumes::check_disks(server, &workload, &[])?;
    nova_local_client::check_host(&server.local, &workload).map_err(ApiError::invalid)?;

    for path in workload.guest.mounts.iter().filter_map(MountSpec::shared_path).map(Path::new) {
        let result =
            if server.ceiling.is_writable(path) { shares::create_missing(path) } else { path.metadata().map(drop) };
        result.field(&format!("cannot mount {path:?}"))?;
    }

    let pod_uid = workload.pod_uid.clone();
    server.containers.insert(&pod_uid, record)?;

    let created = server.node.call(Create { secret_values, ..Create::new(workload) });
    if created.is_err() {
        server.containers.remove(&pod_uid)?;
    }
    Ok(created?.notes)
}
