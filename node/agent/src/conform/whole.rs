//! What a supervisor would refuse in an endpoint, with its reasons. The values are checked by the same code.

use std::collections::BTreeSet;

use nova_proto::control::endpoint::Backend;
use nova_proto::control::{Endpoint, Port, State};
use nova_proto::ids::{ImageDigest, PodUid, PortName, SpiffeId};
use nova_proto::uds::SocketFile;

/// The mistakes of an endpoint as `reason: words`; empty: it is taken.
pub(super) fn mistakes(endpoint: &Endpoint) -> String {
    // An app on the node has one socket for all of its ports, and no guest that could show a token.
    let socket = match &endpoint.backend {
        Some(Backend::Uds(carrier)) => Some(carrier.file.as_str()),
        _ => None,
    };
    let mut all = Vec::new();
    let mut note = |reason: &str, result: Result<(), String>| {
        if let Err(words) = result {
            all.push(format!("{reason}: {words}"));
        }
    };
    note("bad_pod_uid", PodUid::new(endpoint.pod_uid.as_str()).map(drop).map_err(|error| error.to_string()));
    note("bad_workload", nova_model::workload_id(&endpoint.workload_id).map(drop));
    note("bad_spiffe_id", identity(endpoint));
    note("bad_ip", addresses(endpoint));
    if socket.is_none() {
        note("bad_token", nova_model::boot_token(&endpoint.boot_token).map(drop));
    }
    note("bad_image", image(&endpoint.image_digest));
    note("bad_state", require(endpoint.state() != State::Unspecified, "state is not PENDING, READY or DRAINING"));
    let is_known = ["shared", "dedicated"].contains(&endpoint.isolation.as_str());
    note("unknown_isolation", require(is_known, "isolation is neither shared nor dedicated"));
    let credentials = endpoint.credentials.iter().try_for_each(|name| nova_model::credential_name(name).map(drop));
    note("bad_credential", credentials);
    for port in &endpoint.ports {
        note("bad_port", port_number(port));
        note("bad_target", target(port, socket));
    }
    let names: BTreeSet<&str> = endpoint.ports.iter().map(|port| port.name.as_str()).collect();
    let numbers: BTreeSet<u32> = endpoint.ports.iter().map(|port| port.port).collect();
    let is_unique = names.len() == endpoint.ports.len() && numbers.len() == endpoint.ports.len();
    note("duplicate_port", require(is_unique, "two ports have the same name or number"));
    match &endpoint.backend {
        Some(Backend::VsockCid(cid)) => note("bad_cid", nova_model::Backend::vsock(*cid).map(drop)),
        Some(Backend::Hybrid(hybrid)) => {
            note("bad_socket", nova_model::socket_file(&hybrid.file).map(drop).map_err(str::to_owned));
        }
        Some(Backend::Uds(carrier)) => {
            note("bad_socket", SocketFile::new(&carrier.file).map(drop).map_err(|why| why.to_string()));
        }
        // A guest may come after its endpoint, but not after READY.
        None => note("waiting_for_backend", require(endpoint.state() != State::Ready, "READY without a guest")),
    }
    all.join("; ")
}

fn require(is_good: bool, words: &str) -> Result<(), String> {
    if is_good { Ok(()) } else { Err(words.to_owned()) }
}

/// The identity must be the workload's own.
fn identity(endpoint: &Endpoint) -> Result<(), String> {
    let id = SpiffeId::new(endpoint.spiffe_id.as_str()).map_err(|error| error.to_string())?;
    // A workload that is none has its own mistake.
    let Ok(workload) = nova_model::workload_id(&endpoint.workload_id) else { return Ok(()) };
    let is_own = nova_model::tenant_of(&id, &workload).is_some();
    require(is_own, &format!("{id} is not spiffe://<trust domain>/t/<tenant>/w/{workload}"))
}

fn addresses(endpoint: &Endpoint) -> Result<(), String> {
    let first = nova_model::pod_ip(&endpoint.workload_ip)?;
    match endpoint.additional_ips.as_slice() {
        [] => Ok(()),
        [other] => nova_model::other_pod_ip(Some(first), other).map(drop),
        _ => Err("additional_ips has more than one address".to_owned()),
    }
}

fn image(digest: &str) -> Result<(), String> {
    if digest.is_empty() { Ok(()) } else { ImageDigest::new(digest).map(drop).map_err(|error| error.to_string()) }
}

/// `socket` is the only one of an app on the node.
fn target(port: &Port, socket: Option<&str>) -> Result<(), String> {
    if let Some(socket) = socket {
        let is_meant = port.target_unix.is_empty() || port.target_unix == socket;
        return require(is_meant, "target_unix is another socket than that of the backend");
    }
    let has_one = (port.target_port == 0) != port.target_unix.is_empty();
    require(has_one, "a port has exactly one of target_port and target_unix")
}

fn port_number(port: &Port) -> Result<(), String> {
    PortName::new(port.name.as_str()).map_err(|error| error.to_string())?;
    require((1..=65535).contains(&port.port), "a port number is from 1 to 65535")
}

#[cfg(test)]
mod tests {
    use nova_proto::control::UdsCarrier;

    use super::*;

    #[test]
    fn an_app_on_the_node_needs_no_token_and_no_targets() {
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
        assert_eq!(mistakes(&endpoint), "");
        endpoint.ports[0].target_unix = "other.sock".to_owned();
        assert!(mistakes(&endpoint).starts_with("bad_target: "), "{}", mistakes(&endpoint));
        endpoint.backend = Some(Backend::VsockCid(7));
        assert!(mistakes(&endpoint).starts_with("bad_token: "), "a guest has one: {}", mistakes(&endpoint));
    }
}
