//! Reads one row of a table.

mod guest;
mod port;
mod socket;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use nova_daemon::report::Mistake;
use nova_proto::ids::{BootToken, ImageDigest, PodUid, SpiffeId, TenantId, WorkloadId};
use serde_json::Value as Scalar;

use super::endpoint::{self, DRAIN_TIMEOUT, DRAIN_TIMEOUT_MS, MAX_CREDENTIALS, MAX_DEPENDENCIES};
use super::workload::{spiffe_id, workload_id};
use super::{Backend, Dependency, Endpoint, Limits, Placement, State, Workload};
use crate::host::Host;
use crate::yaml::{Map, Node, Reader};

pub(super) use self::socket::socket_policies;

/// Keys of an endpoint.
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

/// Reads a row; `None` when it cannot be used at all. All its mistakes are in the report either way.
pub(super) fn placement(reader: &mut Reader<'_>, node: &Node, trust_domain: &str) -> Option<Placement> {
    let map = reader.map(node, "the endpoint", &KEYS)?;
    let backend = guest::backend(reader, &map);
    let has_guest = !matches!(backend, Some(Backend::Uds { .. }));
    let mut endpoint = endpoint(reader, &map, trust_domain, has_guest);
    let isolation = [("shared", false), ("dedicated", true)];
    let dedicated = map.get("isolation").and_then(|node| reader.choice(node, "isolation", &isolation));
    let launch = guest::launch(reader, &map, endpoint.as_ref().map(|endpoint| &endpoint.credentials));
    let is_container = launch.as_ref().is_some_and(|launch| launch.is_container);
    // It looks at the ports as they are written, so it comes before they all lead to one socket.
    let socket = socket::read(reader, &map, endpoint.as_ref(), is_container);
    if let (Some(endpoint), Some(Backend::Uds { file })) = (&mut endpoint, &backend) {
        port::lead_to_socket(reader, map.at, &mut endpoint.workload.ports, file);
    }
    let placement = Placement {
        node: map.get("node").and_then(|node| reader.parsed(node, "node", "use a name like node-1", node_name)),
        backend,
        boot_token: map
            .get("boot_token")
            .and_then(|node| reader.parsed(node, "boot_token", "write 32 hex digits", boot_token)),
        dedicated: dedicated.unwrap_or(false),
        launch,
        socket,
        at: map.at,
        endpoint: endpoint?,
    };
    Some(placement)
}

fn endpoint(reader: &mut Reader<'_>, map: &Map<'_>, trust_domain: &str, has_guest: bool) -> Option<Endpoint<()>> {
    let workload = reader
        .need(map, "workload_id", "service-a")
        .and_then(|node| reader.parsed(node, "workload_id", "rename it", workload_id));
    if let Some(workload) = &workload {
        reader.subject = format!("endpoint {workload}");
    }
    let tenant = reader
        .need(map, "tenant", "t")
        .and_then(|node| reader.parsed(node, "tenant", "rename it", |text| TenantId::new(text)));
    let pod_uid = reader
        .need(map, "pod_uid", "pod-a")
        .and_then(|node| reader.parsed(node, "pod_uid", "rename it", |text| PodUid::new(text)));
    let generation = match map.get("generation") {
        Some(node) => reader.number(node, "generation", 1..=u64::from(u32::MAX)),
        None => Some(1),
    };
    let ip = reader
        .need(map, "workload_ip", "10.64.3.21")
        .and_then(|node| reader.parsed(node, "workload_ip", ADDRESS, endpoint::pod_ip));
    let other_ip = map.get("additional_ips").and_then(|node| other_ip(reader, node, ip));
    let (ports, health) = port::ports(reader, map);
    let labels = map.get("labels").and_then(|node| labels(reader, node)).unwrap_or_default();
    let states = [("pending", State::Pending), ("ready", State::Ready), ("draining", State::Draining)];
    let state = map.get("state").and_then(|node| reader.choice(node, "state", &states));
    let drain_timeout =
        map.get("drain_timeout_ms").and_then(|node| reader.number(node, "drain_timeout_ms", DRAIN_TIMEOUT_MS));
    let dependencies = dependencies(reader, map, has_guest);
    let credentials = credentials(reader, map);
    let limits = limits(reader, map);
    let image = map.get("image").and_then(|node| {
        reader.parsed(node, "image", "write the digest of the image that runs", |text| ImageDigest::new(text))
    });
    let spiffe_id = identity(reader, map, trust_domain, tenant.as_ref(), workload.as_ref());
    Some(Endpoint {
        workload: Workload { id: workload?, tenant: tenant?, labels, spiffe_id: spiffe_id?, ports },
        pod_uid: pod_uid?,
        generation: generation?,
        ip: ip?,
        other_ip,
        guest: (),
        state: state.unwrap_or(State::Ready),
        health,
        drain_timeout: drain_timeout.map_or(DRAIN_TIMEOUT, Duration::from_millis),
        dependencies,
        credentials,
        limits,
        image,
        delivery: None,
    })
}

const ADDRESS: &str = "use an address of the delegated subnet, or a loopback address in a lab";

/// A list, because that is what the message to the supervisor has; one address is all that a second family can need.
fn other_ip(reader: &mut Reader<'_>, node: &Node, first: Option<IpAddr>) -> Option<IpAddr> {
    let remedy = "write an IPv6 address beside an IPv4 one, or the other way round";
    let item = reader.list(node, "additional_ips", 1).first()?;
    reader.parsed(item, "additional_ips", remedy, |text| endpoint::other_pod_ip(first, text))
}

fn identity(
    reader: &mut Reader<'_>,
    map: &Map<'_>,
    trust_domain: &str,
    tenant: Option<&TenantId>,
    workload: Option<&WorkloadId>,
) -> Option<SpiffeId> {
    let Some(node) = map.get("spiffe_id") else { return spiffe_id(trust_domain, tenant?, workload?).ok() };
    let id = reader.parsed(node, "spiffe_id", "write spiffe://<trust domain>/t/<tenant>/w/<workload>", |text| {
        SpiffeId::new(text)
    })?;
    let own = spiffe_id(trust_domain, tenant?, workload?).ok()?;
    if id.trust_domain() != trust_domain {
        let problem = format!("spiffe_id is not in the trust domain {trust_domain:?}");
        reader.fail(node.at, problem, "change it or the trust_domain of the file");
    } else if id != own {
        reader.fail(node.at, "spiffe_id is not the one of this workload", format!("write {own}, or leave it out"));
    }
    Some(id)
}

/// `None` when one of them cannot be read: a selector must never lose a label and become wider.
pub fn labels(reader: &mut Reader<'_>, node: &Node) -> Option<BTreeMap<String, String>> {
    let map = reader.any_map(node, "labels")?;
    let fits = |text: &str| {
        (1..=63).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'/'))
    };
    let (mut labels, mut good) = (BTreeMap::new(), true);
    for (name, at, value) in map.iter() {
        let text = reader.text(value, "the label", 256);
        match text.filter(|text| fits(name) && fits(text)) {
            Some(text) => {
                labels.insert(name.to_owned(), text.to_owned());
            }
            None => good = false,
        }
        if text.is_some_and(|text| !fits(name) || !fits(text)) {
            let shown: String = name.chars().take(64).collect();
            reader.fail(at, format!("label {shown:?} is not valid"), "use 1 to 63 of letters, digits, - . _ / in both");
        }
    }
    good.then_some(labels)
}

fn dependencies(reader: &mut Reader<'_>, map: &Map<'_>, has_guest: bool) -> Vec<Dependency> {
    let Some(list) = map.get("dependencies") else { return Vec::new() };
    let mut all: Vec<Dependency> = Vec::new();
    for node in reader.list(list, "dependencies", MAX_DEPENDENCIES) {
        let Some(dependency) = dependency(reader, node, has_guest) else { continue };
        if let Some(mistake) = dependency.clash(&all) {
            reader.fail(node.at, mistake.problem, mistake.remedy);
        }
        all.push(dependency);
    }
    all
}

fn dependency(reader: &mut Reader<'_>, node: &Node, has_guest: bool) -> Option<Dependency> {
    let map = reader.map(node, "the dependency", &["host", "port", "guest_ip"])?;
    let host = reader
        .need(&map, "host", "db.t.nova")
        .and_then(|node| reader.parsed(node, "host", "write a DNS name or an address", Host::parse));
    let port = reader.need(&map, "port", "5432").and_then(|node| reader.port(node, "port"));
    // An app of the node has a socket for each of them instead.
    let node = if has_guest { reader.need(&map, "guest_ip", "127.0.1.1") } else { map.get("guest_ip") };
    let guest_ip = node
        .and_then(|node| reader.parsed(node, "guest_ip", "write an address like 127.0.1.1", endpoint::dependency_ip));
    Some(Dependency { host: host?, port: port?, guest_ip }).filter(|it| it.guest_ip.is_some() || !has_guest)
}

fn credentials(reader: &mut Reader<'_>, map: &Map<'_>) -> BTreeSet<String> {
    let Some(list) = map.get("credentials") else { return BTreeSet::new() };
    let names = reader.list(list, "credentials", MAX_CREDENTIALS).iter();
    let mut name = |node| reader.parsed(node, "credential", "write the name that rules use", endpoint::credential_name);
    names.filter_map(&mut name).collect()
}

fn limits(reader: &mut Reader<'_>, map: &Map<'_>) -> Limits {
    let mut limits = Limits::default();
    if let Some(map) = map.get("limits").and_then(|node| reader.map(node, "limits", Limits::KEYS)) {
        settings(reader, &map, Limits::KEYS, |key, written| limits.set(key, written));
        if let Some(mistake) = limits.mistake() {
            reader.fail(map.at, mistake.problem, mistake.remedy);
        }
    }
    limits
}

/// Hands every setting that stands in `map` to `set`.
fn settings(
    reader: &mut Reader<'_>,
    map: &Map<'_>,
    keys: &[&str],
    mut set: impl FnMut(&str, &Scalar) -> Result<(), Mistake>,
) {
    for key in keys {
        let Some(node) = map.get(key) else { continue };
        let Some(written) = reader.scalar(node, key) else { continue };
        if let Err(mistake) = set(key, &written) {
            reader.fail(node.at, mistake.problem, mistake.remedy);
        }
    }
}

fn node_name(text: &str) -> Result<String, &'static str> {
    let good = (1..=253).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'));
    if good { Ok(text.to_owned()) } else { Err("1 to 253 of letters, digits, '-', '.' and '_'") }
}

fn boot_token(text: &str) -> Result<BootToken, String> {
    endpoint::boot_token(&hex::decode(text).map_err(|_| "not hex digits")?)
}
