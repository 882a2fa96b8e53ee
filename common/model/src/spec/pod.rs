//! Validates one pod.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use nova_daemon::report::InvalidFieldError;
use nova_proto::ids::{BootToken, ImageDigest, PodUid, TenantId};
use nova_proto::spec::Runtime;
use nova_proto::uds::SocketFile;

use super::checker::{Checker, MAX_TEXT_LEN, Segment};
use super::guest::launch;
use super::port::{self, SOCKET_FILE_REMEDY};
use super::socket;
use super::types::{BackendSpec, DependencySpec, PodSpec};
use crate::endpoint::{self, DEFAULT_DRAIN_TIMEOUT, DRAIN_TIMEOUT_RANGE_MS, MAX_CREDENTIALS, MAX_DEPENDENCIES};
use crate::host::Host;
use crate::workload::{parse_trust_domain, parse_workload_id, spiffe_id};
use crate::yaml::Position;
use crate::{
    Backend, Dependency, Endpoint, Limits, MAX_PROBES, Placement, Probe, State, ValueError, Workload,
    parse_dependency_ip, parse_socket_file,
};

const MAX_U32: u64 = u32::MAX as u64;
const ADDRESS_REMEDY: &str = "use an address of the delegated subnet, or a loopback address in a lab";
const STATES: [(&str, State); 3] =
    [("pending", State::Pending), ("ready", State::Ready), ("draining", State::Draining)];
const ISOLATIONS: [(&str, bool); 2] = [("shared", false), ("dedicated", true)];

/// Checks every field. Invalid optional fields get their defaults, so that later checks can run.
pub(super) fn placement(c: &mut Checker, spec: PodSpec, trust_domain: &str, position: Position) -> Option<Placement> {
    let backend = spec.backend.as_ref().and_then(|spec| c.within(Segment::Key("backend"), |c| backend(c, spec)));
    let (mut ports, health) = port::ports(c, &spec.ports);
    let probes = probes(c, &spec.probes);
    let pod_uid = c.parse("pod_uid", &spec.pod_uid, "use a name like pod-a", PodUid::new);
    let generation = c.number("generation", spec.generation.unwrap_or(1), 1..=MAX_U32);
    let ip = c.parse("workload_ip", &spec.workload_ip, ADDRESS_REMEDY, endpoint::parse_pod_ip);
    let other_ips = c.list("additional_ips", &spec.additional_ips, 1, |c, text, _| {
        c.parse("additional_ips", text, "use the other IP family", |text| endpoint::parse_other_pod_ip(ip, text))
    });
    let state = spec.state.as_ref().and_then(|text| c.choice("state", text, &STATES));
    let drain_timeout = spec.drain_timeout_ms.and_then(|ms| c.number("drain_timeout_ms", ms, DRAIN_TIMEOUT_RANGE_MS));
    let has_guest = backend.as_ref().is_none_or(Backend::has_guest);
    let dependencies = dependencies(c, &spec.dependencies, has_guest);
    let credentials = credentials(c, &spec.credentials);
    let limits = c.within(Segment::Key("limits"), |c| limits(c, &spec.limits));

    let image_digest = spec.image_digest.as_ref();
    let image_digest = image_digest
        .and_then(|text| c.parse("image_digest", text, "use the digest of the app's image", ImageDigest::new));
    if spec.container_profiles && spec.image_digest.is_some() {
        c.fail(
            "container_profiles",
            "image_digest and container_profiles both select syscall profiles",
            "remove one of them",
        );
    }

    if !spec.container_profiles && !spec.recorded_images.is_empty() {
        c.fail("recorded_images", "recorded_images has no effect without container_profiles", "set both, or neither");
    }

    let dedicated = spec.isolation.as_ref().and_then(|text| c.choice("isolation", text, &ISOLATIONS)).unwrap_or(false);
    let node = spec.node.as_ref().and_then(|text| c.parse("node", text, "use a name like node-1", parse_node_name));
    let boot_token = spec.boot_token.as_ref();
    let boot_token = boot_token.and_then(|text| c.parse("boot_token", text, "use 32 hex digits", parse_hex_token));
    let launch = spec
        .guest
        .as_ref()
        .map(|spec| c.within(Segment::Key("guest"), |c| launch(c, spec, &credentials, spec.image.is_some())));
    let is_external = launch.as_ref().is_some_and(|launch| launch.runtime == Runtime::External);

    // This needs the ports' original targets, so it must precede the redirection.
    let socket = socket::selection(c, &spec, &ports, is_external);
    if let Some(Backend::Uds { file }) = &backend {
        port::redirect_to_socket(c, &mut ports, file);
    }

    let endpoint = Endpoint {
        workload: Workload { ports, ..workload(c, &spec, trust_domain)? },
        pod_uid: pod_uid?,
        generation: generation?,
        ip: ip?,
        other_ip: other_ips.first().copied(),
        guest: (),
        state: state.unwrap_or(State::Ready),
        is_terminating: spec.terminating,
        health,
        probes,
        drain_timeout: drain_timeout.map_or(DEFAULT_DRAIN_TIMEOUT, Duration::from_millis),
        dependencies,
        credentials,
        limits,
        image_digest,
        delivery: None,
    };
    Some(Placement { endpoint, node, backend, boot_token, dedicated, launch, socket, position, spec })
}

pub(super) fn credentials(c: &mut Checker, names: &[String]) -> BTreeSet<String> {
    BTreeSet::from_iter(c.list("credentials", names, MAX_CREDENTIALS, |c, name, _| {
        c.parse("credentials", name, "use the name that rules reference", endpoint::parse_credential_name)
    }))
}

fn probes(c: &mut Checker, texts: &[String]) -> Vec<Probe> {
    c.list("probes", texts, MAX_PROBES, |c, text, _| {
        c.parse("probes", text, "use a probe like /http/8080/ready", Probe::parse)
    })
}

/// Checks the identity and labels. The result has no ports.
fn workload(c: &mut Checker, spec: &PodSpec, trust_domain: &str) -> Option<Workload> {
    let id = c.parse("workload_id", &spec.workload_id, "use a name like service-a", parse_workload_id);
    let tenant = c.parse("tenant", &spec.tenant, "use a name like team-a", TenantId::new);
    c.entries("labels", &spec.labels, MAX_TEXT_LEN, check_label);
    c.parse("trust_domain", trust_domain, "use a name like prod.example", parse_trust_domain)?;
    let id = id?;

    let tenant = tenant?;
    let spiffe_id = spiffe_id(trust_domain, &tenant, &id).ok()?;
    if let Some(given) = spec.spiffe_id.as_ref().filter(|given| *given != spiffe_id.as_str()) {
        let message = if given.starts_with(&format!("spiffe://{trust_domain}/")) {
            "spiffe_id does not match this workload".to_owned()
        } else {
            format!("spiffe_id is not in the trust domain {trust_domain:?}")
        };
        c.fail("spiffe_id", message, format!("use {spiffe_id}, or omit it"));
    }

    Some(Workload { id, tenant, labels: spec.labels.clone(), spiffe_id, ports: Vec::new() })
}

/// Returns an error unless both the name and the value of a label are valid.
pub(crate) fn check_label(name: &str, value: &str) -> Option<InvalidFieldError> {
    let is_valid = |text: &str| {
        (1..=63).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'/'))
    };
    let message = || format!("label {:?} is not valid", name.chars().take(64).collect::<String>());
    let remedy = "use 1 to 63 of letters, digits, - . _ / in both key and value";
    (!is_valid(name) || !is_valid(value)).then(|| InvalidFieldError::new("labels", message(), remedy))
}

fn backend(c: &mut Checker, spec: &BackendSpec) -> Option<Backend> {
    match (spec.vsock_cid, &spec.hybrid, &spec.direct, &spec.uds) {
        (Some(cid), None, None, None) => Backend::vsock(c.number("vsock_cid", cid, 0..=MAX_U32)?)
            .map_err(|error| c.fail("vsock_cid", error.to_string(), "use the CID of the guest"))
            .ok(),
        (None, Some(hybrid), None, None) => c.within(Segment::Key("hybrid"), |c| {
            let vmm_uid = hybrid.vmm_uid.and_then(|uid| c.number("vmm_uid", uid, 0..=MAX_U32));
            // Only the agent that creates the directory uses the group.
            let _: Option<u32> = hybrid.vmm_gid.and_then(|gid| c.number("vmm_gid", gid, 0..=MAX_U32));
            let file = c.parse("file", &hybrid.file, SOCKET_FILE_REMEDY, parse_socket_file)?;
            Some(Backend::Hybrid { file, vmm_uid, half_close: hybrid.half_close })
        }),
        (None, None, Some(direct), None) => c.within(Segment::Key("direct"), |c| {
            let Some(uid) = direct.relay_uid else {
                c.fail("", "relay_uid is missing", "set it to the user that the guest's relay runs as");
                return None;
            };
            Some(Backend::Direct { relay_uid: c.number("relay_uid", uid, 0..=MAX_U32)? })
        }),
        (None, None, None, Some(uds)) => c.within(Segment::Key("uds"), |c| {
            Some(Backend::Uds { file: c.parse("file", &uds.file, SOCKET_FILE_REMEDY, SocketFile::new)? })
        }),
        _ => {
            c.fail("", "backend must have exactly one kind", "specify one of vsock_cid, hybrid, direct, uds");
            None
        }
    }
}

/// Checks the dependencies. In a guest, each one without a `guest_ip` gets its host's address or a free one.
fn dependencies(c: &mut Checker, specs: &[DependencySpec], has_guest: bool) -> Vec<Dependency> {
    let given: Vec<IpAddr> = specs.iter().filter_map(|spec| spec.guest_ip.as_ref()?.parse().ok()).collect();
    c.list("dependencies", specs, MAX_DEPENDENCIES, |c, spec, earlier: &[Dependency]| {
        let host = c.parse("host", &spec.host, "use a DNS name or an IP address", Host::parse);
        let port = c.port("port", spec.port);

        let guest_ip = match &spec.guest_ip {
            Some(text) => Some(c.parse("guest_ip", text, "use an address like 127.0.1.1", parse_dependency_ip)?),
            // An app on the node reaches each dependency through a socket, and needs no address.
            None if !has_guest => None,
            None => {
                let of_host = specs.iter().filter(|other| other.host == spec.host);
                let of_host = of_host.filter_map(|other| other.guest_ip.as_ref()?.parse().ok());
                let allocated = earlier.iter().filter(|other| Some(&other.host) == host.as_ref());
                let free = (1..=254).map(|number| IpAddr::from([127, 0, 1, number]));
                let free = free.filter(|ip| !given.contains(ip) && earlier.iter().all(|d| d.guest_ip != Some(*ip)));
                of_host.chain(allocated.filter_map(|other| other.guest_ip)).chain(free).next()
            }
        };

        let dependency = Dependency { host: host?, port: port?, guest_ip };
        c.report("", dependency.check_conflict(earlier));
        Some(dependency)
    })
}

fn limits(c: &mut Checker, spec: &BTreeMap<String, serde_json::Value>) -> Limits {
    let mut limits = Limits::default();
    for (key, value) in spec {
        c.within(Segment::Entry(key.clone()), |c| c.report("", limits.set(key, value).err()));
    }
    c.report("", limits.validate());
    limits
}

fn parse_node_name(text: &str) -> Result<String, ValueError> {
    let is_valid = (1..=253).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'));
    if is_valid {
        Ok(text.to_owned())
    } else {
        Err(ValueError::Syntax("1 to 253 of letters, digits, '-', '.' and '_'"))
    }
}

fn parse_hex_token(text: &str) -> Result<BootToken, ValueError> {
    endpoint::parse_boot_token(&hex::decode(text).map_err(|_| ValueError::Syntax("hex digits"))?)
}
