//! Validates an endpoint with the same parsers and reason codes as the supervisor.

use std::collections::BTreeSet;

use anyhow::bail;
use nova_proto::control::endpoint::Backend;
use nova_proto::control::{Endpoint, Port, State};
use nova_proto::ids::{ImageDigest, PodUid, PortName, SpiffeId};
use nova_proto::uds::SocketFile;

/// Returns the endpoint's errors as a list of `reason: message`, or an empty string if it is valid.
pub(super) fn diagnostics(endpoint: &Endpoint) -> String {
    // An app on the node has one socket for all ports, and no guest to present a token.
    let socket = match &endpoint.backend {
        Some(Backend::Uds(uds)) => Some(uds.file.as_str()),
        _ => None,
    };

    let mut errors = Vec::new();
    let mut record = |reason: &str, result: anyhow::Result<()>| {
        if let Err(message) = result {
            errors.push(format!("{reason}: {message}"));
        }
    };

    record("bad_pod_uid", check(PodUid::new(endpoint.pod_uid.as_str())));
    record("bad_workload", check(nova_model::parse_workload_id(&endpoint.workload_id)));
    record("bad_spiffe_id", check_identity(endpoint));
    record("bad_ip", check_addresses(endpoint));

    if socket.is_none() {
        record("bad_token", check(nova_model::parse_boot_token(&endpoint.boot_token)));
    }

    record("bad_image", check_image(&endpoint.image_digest));
    record("bad_state", require(endpoint.state() != State::Unspecified, "state is not PENDING, READY or DRAINING"));
    let is_known = ["shared", "dedicated"].contains(&endpoint.isolation.as_str());
    record("unknown_isolation", require(is_known, "isolation is neither shared nor dedicated"));
    record("bad_credential", check_credentials(&endpoint.credentials));

    for port in &endpoint.ports {
        record("bad_port", check_port(port));
        record("bad_target", check_target(port, socket));
    }

    let names: BTreeSet<&str> = endpoint.ports.iter().map(|port| port.name.as_str()).collect();
    let numbers: BTreeSet<u32> = endpoint.ports.iter().map(|port| port.port).collect();
    let is_unique = names.len() == endpoint.ports.len() && numbers.len() == endpoint.ports.len();
    record("duplicate_port", require(is_unique, "two ports have the same name or number"));

    match &endpoint.backend {
        Some(Backend::VsockCid(cid)) => record("bad_cid", check(nova_model::Backend::vsock(*cid))),
        Some(Backend::Hybrid(hybrid)) => record("bad_socket", check(nova_model::parse_socket_file(&hybrid.file))),
        Some(Backend::Uds(uds)) => record("bad_socket", check(SocketFile::new(&uds.file))),
        // The backend may be added after the endpoint, but must be present by READY.
        None => record("waiting_for_backend", require(endpoint.state() != State::Ready, "READY without a guest")),
    }

    errors.join("; ")
}

/// Discards the value of a successful parse.
fn check<T>(parsed: Result<T, impl Into<anyhow::Error>>) -> anyhow::Result<()> {
    parsed.map(drop).map_err(Into::into)
}

fn require(condition: bool, message: &str) -> anyhow::Result<()> {
    if condition { Ok(()) } else { bail!("{message}") }
}

/// Checks that the SPIFFE ID belongs to the workload.
fn check_identity(endpoint: &Endpoint) -> anyhow::Result<()> {
    let id = SpiffeId::new(endpoint.spiffe_id.as_str())?;
    // An invalid workload ID is reported separately.
    let Ok(workload) = nova_model::parse_workload_id(&endpoint.workload_id) else { return Ok(()) };
    let is_own = nova_model::tenant_of(&id, &workload).is_some();
    require(is_own, &format!("{id} is not spiffe://<trust domain>/t/<tenant>/w/{workload}"))
}

fn check_addresses(endpoint: &Endpoint) -> anyhow::Result<()> {
    let first = nova_model::parse_pod_ip(&endpoint.workload_ip)?;
    match endpoint.additional_ips.as_slice() {
        [] => Ok(()),
        [other] => check(nova_model::parse_other_pod_ip(Some(first), other)),
        _ => bail!("additional_ips has more than one address"),
    }
}

fn check_image(digest: &str) -> anyhow::Result<()> {
    if digest.is_empty() { Ok(()) } else { check(ImageDigest::new(digest)) }
}

fn check_credentials(names: &[String]) -> anyhow::Result<()> {
    for name in names {
        nova_model::parse_credential_name(name)?;
    }
    Ok(())
}

/// Checks a port's target. `socket` is the backend socket of an app on the node.
fn check_target(port: &Port, socket: Option<&str>) -> anyhow::Result<()> {
    if let Some(socket) = socket {
        let matches_backend = port.target_unix.is_empty() || port.target_unix == socket;
        return require(matches_backend, "target_unix differs from the backend's socket");
    }
    let has_one = (port.target_port == 0) != port.target_unix.is_empty();
    require(has_one, "a port must have exactly one of target_port and target_unix")
}

fn check_port(port: &Port) -> anyhow::Result<()> {
    PortName::new(port.name.as_str())?;
    require((1..=65535).contains(&port.port), "port number must be between 1 and 65535")
}

#[cfg(test)]
mod tests {
    use nova_proto::control::UdsCarrier;

    use super::*;

    #[test]
    fn accepts_uds_backend_without_token() {
        let mut endpoint = Endpoint {
            workload_id: "a".to_owned(),
            spiffe_id: "spiffe://dev.invalid/t/t/w/a".to_owned(),
            pod_uid: "pod-a".to_owned(),
            workload_ip: "10.64.3.21".to_owned(),
            backend: Some(Backend::Uds(UdsCarrier { file: "app.sock".to_owned() })),
            ports: vec![Port { name: "https".to_owned(), port: 443, ..Port::default() }],
            isolation: "shared".to_owned(),
            state: State::Ready as i32,
            ..Endpoint::default()
        };
        assert_eq!(diagnostics(&endpoint), "");

        endpoint.ports[0].target_unix = "other.sock".to_owned();
        assert!(diagnostics(&endpoint).starts_with("bad_target: "), "{}", diagnostics(&endpoint));

        endpoint.backend = Some(Backend::VsockCid(7));
        assert!(diagnostics(&endpoint).starts_with("bad_token: "), "a guest needs a token: {}", diagnostics(&endpoint));
    }
}
