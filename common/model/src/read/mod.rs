//! Parses one entry of an endpoints or placements file.

mod guest;
mod port;
mod socket;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use nova_daemon::report::InvalidFieldError;
use nova_proto::ids::{BootToken, ImageDigest, PodUid, SpiffeId, TenantId, WorkloadId};
use serde_json::Value as Scalar;

use super::endpoint::{self, DEFAULT_DRAIN_TIMEOUT, DRAIN_TIMEOUT_RANGE_MS, MAX_CREDENTIALS, MAX_DEPENDENCIES};
use super::workload::{parse_workload_id, spiffe_id};
use super::{Backend, Dependency, Endpoint, Limits, Placement, State, Workload};
use crate::host::Host;
use crate::yaml::{Map, Node, Reader};

pub(super) use self::socket::socket_policies;

/// Valid keys of an endpoint.
const KEYS: [&str; 22] = [
    "workload_id",
    "tenant",
    "labels",
    "spiffe_id",
    "pod_uid",
    "generation",
    "workload_ip",
    "additional_ips",
    "node",
    "backend",
    "ports",
    "state",
    "drain_timeout_ms",
    "boot_token",
    "dependencies",
    "credentials",
    "limits",
    "isolation",
    "guest",
    "image",
    "uds_socket",
    "volumes",
];

/// Reads one entry and reports all of its errors. Returns `None` if the entry is unusable.
pub(super) fn placement(reader: &mut Reader<'_>, node: &Node, trust_domain: &str) -> Option<Placement> {
    let map = reader.map(node, "the endpoint", &KEYS)?;
    let backend = guest::backend(reader, &map);
    let has_guest = !matches!(backend, Some(Backend::Uds { .. }));
    let mut endpoint = read_endpoint(reader, &map, trust_domain, has_guest);
    let isolation = [("shared", false), ("dedicated", true)];
    let dedicated = map.get("isolation").and_then(|node| reader.choice(node, "isolation", &isolation));
    let launch = guest::launch(reader, &map, endpoint.as_ref().map(|endpoint| &endpoint.credentials));
    let is_container = launch.as_ref().is_some_and(|launch| launch.is_container);
    // Must run before the ports are redirected to a single socket, because it needs their original
    // targets.
    let socket = socket::read(reader, &map, endpoint.as_ref(), is_container);
    if let (Some(endpoint), Some(Backend::Uds { file })) = (&mut endpoint, &backend) {
        port::redirect_to_socket(reader, map.position, &mut endpoint.workload.ports, file);
    }
    let placement = Placement {
        node: map
            .get("node")
            .and_then(|node| reader.parse_with(node, "node", "use a name like node-1", parse_node_name)),
        backend,
        boot_token: map
            .get("boot_token")
            .and_then(|node| reader.parse_with(node, "boot_token", "use 32 hex digits", parse_hex_token)),
        dedicated: dedicated.unwrap_or(false),
        launch,
        socket,
        position: map.position,
        endpoint: endpoint?,
    };
    Some(placement)
}

fn read_endpoint(reader: &mut Reader<'_>, map: &Map<'_>, trust_domain: &str, has_guest: bool) -> Option<Endpoint<()>> {
    let workload = reader
        .require(map, "workload_id", "service-a")
        .and_then(|node| reader.parse_with(node, "workload_id", "rename it", parse_workload_id));
    if let Some(workload) = &workload {
        reader.subject = format!("endpoint {workload}");
    }
    let tenant = reader
        .require(map, "tenant", "t")
        .and_then(|node| reader.parse_with(node, "tenant", "rename it", |text| TenantId::new(text)));
    let pod_uid = reader
        .require(map, "pod_uid", "pod-a")
        .and_then(|node| reader.parse_with(node, "pod_uid", "rename it", |text| PodUid::new(text)));
    let generation = match map.get("generation") {
        Some(node) => reader.number(node, "generation", 1..=u64::from(u32::MAX)),
        None => Some(1),
    };
    let ip = reader
        .require(map, "workload_ip", "10.64.3.21")
        .and_then(|node| reader.parse_with(node, "workload_ip", ADDRESS_REMEDY, endpoint::parse_pod_ip));
    let other_ip = map.get("additional_ips").and_then(|node| read_other_ip(reader, node, ip));
    let (ports, health) = port::ports(reader, map);
    let labels = map.get("labels").and_then(|node| labels(reader, node)).unwrap_or_default();
    let states = [("pending", State::Pending), ("ready", State::Ready), ("draining", State::Draining)];
    let state = map.get("state").and_then(|node| reader.choice(node, "state", &states));
    let drain_timeout =
        map.get("drain_timeout_ms").and_then(|node| reader.number(node, "drain_timeout_ms", DRAIN_TIMEOUT_RANGE_MS));
    let dependencies = read_dependencies(reader, map, has_guest);
    let credentials = read_credentials(reader, map);
    let limits = read_limits(reader, map);
    let image = map.get("image").and_then(|node| {
        reader.parse_with(node, "image", "use the digest of the app's image", |text| ImageDigest::new(text))
    });
    let spiffe_id = read_spiffe_id(reader, map, trust_domain, tenant.as_ref(), workload.as_ref());
    Some(Endpoint {
        workload: Workload { id: workload?, tenant: tenant?, labels, spiffe_id: spiffe_id?, ports },
        pod_uid: pod_uid?,
        generation: generation?,
        ip: ip?,
        other_ip,
        guest: (),
        state: state.unwrap_or(State::Ready),
        health,
        drain_timeout: drain_timeout.map_or(DEFAULT_DRAIN_TIMEOUT, Duration::from_millis),
        dependencies,
        credentials,
        limits,
        image,
        delivery: None,
    })
}

const ADDRESS_REMEDY: &str = "use an address of the delegated subnet, or a loopback address in a lab";

/// Reads `additional_ips`. It is a list to match the control message, but holds at most one
/// address.
fn read_other_ip(reader: &mut Reader<'_>, node: &Node, first: Option<IpAddr>) -> Option<IpAddr> {
    let remedy = "pair an IPv4 address with an IPv6 address";
    let item = reader.list(node, "additional_ips", 1).first()?;
    reader.parse_with(item, "additional_ips", remedy, |text| endpoint::parse_other_pod_ip(first, text))
}

fn read_spiffe_id(
    reader: &mut Reader<'_>,
    map: &Map<'_>,
    trust_domain: &str,
    tenant: Option<&TenantId>,
    workload: Option<&WorkloadId>,
) -> Option<SpiffeId> {
    let Some(node) = map.get("spiffe_id") else { return spiffe_id(trust_domain, tenant?, workload?).ok() };
    let id = reader.parse_with(node, "spiffe_id", "use spiffe://<trust domain>/t/<tenant>/w/<workload>", |text| {
        SpiffeId::new(text)
    })?;
    let expected = spiffe_id(trust_domain, tenant?, workload?).ok()?;
    if id.trust_domain() != trust_domain {
        let message = format!("spiffe_id is not in the trust domain {trust_domain:?}");
        reader.fail(node.position, message, "change it or the trust_domain of the file");
    } else if id != expected {
        reader.fail(node.position, "spiffe_id does not match this workload", format!("use {expected}, or omit it"));
    }
    Some(id)
}

/// Reads a label map. Returns `None` if any label is invalid, because a selector without that label
/// would match more workloads.
pub fn labels(reader: &mut Reader<'_>, node: &Node) -> Option<BTreeMap<String, String>> {
    let map = reader.any_map(node, "labels")?;
    let is_valid_text = |text: &str| {
        (1..=63).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'/'))
    };
    let (mut labels, mut is_valid) = (BTreeMap::new(), true);
    for (name, position, value) in map.iter() {
        let text = reader.text(value, "the label", 256);
        match text.filter(|text| is_valid_text(name) && is_valid_text(text)) {
            Some(text) => {
                labels.insert(name.to_owned(), text.to_owned());
            }
            None => is_valid = false,
        }
        if text.is_some_and(|text| !is_valid_text(name) || !is_valid_text(text)) {
            let truncated: String = name.chars().take(64).collect();
            reader.fail(
                position,
                format!("label {truncated:?} is not valid"),
                "use 1 to 63 of letters, digits, - . _ / in both key and value",
            );
        }
    }
    is_valid.then_some(labels)
}

fn read_dependencies(reader: &mut Reader<'_>, map: &Map<'_>, has_guest: bool) -> Vec<Dependency> {
    let Some(list) = map.get("dependencies") else { return Vec::new() };
    let mut dependencies: Vec<Dependency> = Vec::new();
    for node in reader.list(list, "dependencies", MAX_DEPENDENCIES) {
        let Some(dependency) = read_dependency(reader, node, has_guest) else { continue };
        if let Some(diagnostic) = dependency.check_conflict(&dependencies) {
            reader.fail(node.position, diagnostic.message, diagnostic.remedy);
        }
        dependencies.push(dependency);
    }
    dependencies
}

fn read_dependency(reader: &mut Reader<'_>, node: &Node, has_guest: bool) -> Option<Dependency> {
    let map = reader.map(node, "the dependency", &["host", "port", "guest_ip"])?;
    let host = reader
        .require(&map, "host", "db.t.nova")
        .and_then(|node| reader.parse_with(node, "host", "use a DNS name or an IP address", Host::parse));
    let port = reader.require(&map, "port", "5432").and_then(|node| reader.port(node, "port"));
    // An app on the node reaches each dependency through a socket, and needs no address.
    let node = if has_guest { reader.require(&map, "guest_ip", "127.0.1.1") } else { map.get("guest_ip") };
    let guest_ip = node.and_then(|node| {
        reader.parse_with(node, "guest_ip", "use an address like 127.0.1.1", endpoint::parse_dependency_ip)
    });
    Some(Dependency { host: host?, port: port?, guest_ip })
        .filter(|dependency| dependency.guest_ip.is_some() || !has_guest)
}

fn read_credentials(reader: &mut Reader<'_>, map: &Map<'_>) -> BTreeSet<String> {
    let Some(list) = map.get("credentials") else { return BTreeSet::new() };
    let names = reader.list(list, "credentials", MAX_CREDENTIALS).iter();
    let mut read_name = |node| {
        reader.parse_with(node, "credential", "use the name that rules reference", endpoint::parse_credential_name)
    };
    names.filter_map(&mut read_name).collect()
}

fn read_limits(reader: &mut Reader<'_>, map: &Map<'_>) -> Limits {
    let mut limits = Limits::default();
    if let Some(map) = map.get("limits").and_then(|node| reader.map(node, "limits", Limits::KEYS)) {
        read_settings(reader, &map, Limits::KEYS, |key, value| limits.set(key, value));
        if let Some(diagnostic) = limits.validate() {
            reader.fail(map.position, diagnostic.message, diagnostic.remedy);
        }
    }
    limits
}

/// Calls `set` for each of `keys` that is present in `map`, and reports its errors.
fn read_settings(
    reader: &mut Reader<'_>,
    map: &Map<'_>,
    keys: &[&str],
    mut set: impl FnMut(&str, &Scalar) -> Result<(), InvalidFieldError>,
) {
    for key in keys {
        let Some(node) = map.get(key) else { continue };
        let Some(value) = reader.scalar(node, key) else { continue };
        if let Err(diagnostic) = set(key, &value) {
            reader.fail(node.position, diagnostic.message, diagnostic.remedy);
        }
    }
}

fn parse_node_name(text: &str) -> Result<String, &'static str> {
    let is_valid = (1..=253).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'));
    if is_valid { Ok(text.to_owned()) } else { Err("expected 1 to 253 of letters, digits, '-', '.' and '_'") }
}

fn parse_hex_token(text: &str) -> Result<BootToken, String> {
    endpoint::parse_boot_token(&hex::decode(text).map_err(|_| "not hex digits")?)
}
