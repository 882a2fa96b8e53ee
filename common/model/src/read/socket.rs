//! Parses the Unix socket settings of container endpoints, so that errors surface when the file is
//! written rather than on the first call.

use std::collections::BTreeSet;
use std::path::Path;

use nova_proto::ids::WorkloadId;
use nova_proto::uds::{self, Origin, UdsRejectReason, Volume};

use crate::workload::parse_workload_id;
use crate::yaml::{Map, Node, Reader};
use crate::{Endpoint, PortTarget, SocketSelection};

/// Maximum number of volumes per pod.
const MAX_VOLUMES: usize = 256;
/// Maximum number of socket policies per table.
const MAX_POLICIES: usize = 10_000;
const REQUEST_REMEDY: &str = "use <volume>/<file>: a volume of the pod and a socket file name of at most 54 bytes";

/// The `socket_policies` of a table.
#[derive(Debug, Default)]
pub(crate) struct SocketPolicies(Vec<SocketPolicy>);

#[derive(Debug)]
struct SocketPolicy {
    name: String,
    workload: WorkloadId,
    request: String,
}

impl SocketPolicies {
    /// Returns the name and the requested socket of the policy that applies to `workload`.
    pub(crate) fn select(&self, workload: &WorkloadId) -> Option<(String, String)> {
        let matching = self.0.iter().filter(|policy| policy.workload == *workload);
        match uds::select_request(None, matching.map(|policy| (policy.name.as_str(), policy.request.as_str())))? {
            (Origin::Policy(name), request) => Some((name.to_owned(), request.to_owned())),
            (Origin::Annotation, _) => None,
        }
    }
}

/// Reads the top-level `socket_policies` list.
pub(crate) fn socket_policies(reader: &mut Reader<'_>, map: &Map<'_>) -> SocketPolicies {
    let Some(list) = map.get("socket_policies") else { return SocketPolicies::default() };
    let nodes = reader.list(list, "socket_policies", MAX_POLICIES).iter();
    SocketPolicies(nodes.filter_map(|node| read_policy(reader, node)).collect())
}

fn read_policy(reader: &mut Reader<'_>, node: &Node) -> Option<SocketPolicy> {
    let map = reader.map(node, "the policy", &["name", "workload_id", "uds_socket"])?;
    let name = reader.require(&map, "name", "via-socket").and_then(|node| reader.text(node, "name", 253));
    let workload = reader.require(&map, "workload_id", "service-a").and_then(|node| {
        reader.parse_with(node, "workload_id", "use the workload_id of an endpoint", parse_workload_id)
    });
    let request = reader.require(&map, "uds_socket", "uds/app.sock").and_then(|node| read_request(reader, node));
    Some(SocketPolicy { name: name?.to_owned(), workload: workload?, request: request? })
}

fn read_request(reader: &mut Reader<'_>, node: &Node) -> Option<String> {
    reader.parse_with(node, "uds_socket", REQUEST_REMEDY, |text| {
        uds::check_request(text).map(|request| request.to_string())
    })
}

/// Reads an endpoint's socket settings. `endpoint` is `None` if the endpoint itself is invalid.
pub(super) fn read(
    reader: &mut Reader<'_>,
    map: &Map<'_>,
    endpoint: Option<&Endpoint<()>>,
    is_container: bool,
) -> SocketSelection {
    let volumes = read_volumes(reader, map);
    let requested = map.get("uds_socket").and_then(|node| {
        let request = read_request(reader, node)?;
        if let Some((reason, remedy)) = check_request(&request, &volumes, endpoint, is_container) {
            reader.fail(node.position, format!("uds_socket: {reason}"), remedy);
        }
        Some(request)
    });
    if let Some(endpoint) = endpoint.filter(|_| is_container) {
        check_ports(reader, map, endpoint, requested.is_some());
    }
    SocketSelection { requested, volumes, policy: None }
}

/// Returns a rejection reason and a remedy for errors that can be detected before the pod is
/// scheduled. An empty `volumes` means that the volumes are not known yet.
fn check_request(
    request: &str,
    volumes: &[Volume],
    endpoint: Option<&Endpoint<()>>,
    is_container: bool,
) -> Option<(UdsRejectReason, &'static str)> {
    if !is_container {
        let remedy = "a virtual machine's sockets are in its own kernel: remove uds_socket and name the guest's \
             socket with target_unix on each port, or set runtime_class: container under guest if it is a \
             container";
        return Some((UdsRejectReason::RuntimeMismatch, remedy));
    }
    let pod = endpoint.filter(|_| !volumes.is_empty()).map(|endpoint| &endpoint.pod_uid)?;
    let reason = uds::resolve(Path::new(uds::ROOT), Some(pod), volumes, request).err()?;
    let remedy = match reason {
        UdsRejectReason::MultipleVolumes => "keep one volume with csi: true",
        UdsRejectReason::VolumeNotDeclared => "name a volume of the pod, or add it under volumes",
        UdsRejectReason::NotCsi => "provision the volume with the socket CSI driver, and set csi: true on it",
        // The path length depends on the node's root directory, so the node checks it.
        _ => return None,
    };
    Some((reason, remedy))
}

/// Checks that all ports of a container target the same socket.
fn check_ports(reader: &mut Reader<'_>, map: &Map<'_>, endpoint: &Endpoint<()>, is_requested: bool) {
    let targets: BTreeSet<Option<&str>> = endpoint
        .workload
        .ports
        .iter()
        .map(|port| match &port.target {
            PortTarget::Tcp(_) => None,
            PortTarget::Socket(file) => Some(file.as_str()),
        })
        .collect();
    let has_socket = targets.iter().any(Option::is_some);
    if has_socket && (is_requested || targets.len() > 1) {
        let position = map.get("ports").map_or(map.position, |node| node.position);
        let remedy = "set the same target_unix on each port, or set uds_socket and a target_port on each";
        reader.fail(position, "a container serves on one socket, and its ports name several targets", remedy);
    }
}

fn read_volumes(reader: &mut Reader<'_>, map: &Map<'_>) -> Vec<Volume> {
    let Some(list) = map.get("volumes") else { return Vec::new() };
    let nodes = reader.list(list, "volumes", MAX_VOLUMES).iter();
    nodes.filter_map(|node| read_volume(reader, node)).collect()
}

fn read_volume(reader: &mut Reader<'_>, node: &Node) -> Option<Volume> {
    let map = reader.map(node, "the volume", &["name", "csi"])?;
    let name = reader.require(&map, "name", "uds").and_then(|node| reader.text(node, "name", 253));
    let is_csi = map.get("csi").and_then(|node| reader.flag(node, "csi")).unwrap_or(false);
    Some(Volume { name: name?.to_owned(), is_csi })
}

#[cfg(test)]
mod tests {
    use crate::{Placement, parse};

    const CONTAINER: &str = "\
endpoints:
  - workload_id: a
    tenant: t
    pod_uid: 0d3c7b1e-9f52-4c1b-a5c0-6f0e4a1d2b3c
    workload_ip: 10.0.0.1
    ports: [{name: p, port: 443, target_port: 8080, mode: mtls, protocol: http}]
    guest: {runtime_class: container}
    volumes: [{name: uds, csi: true}, {name: tmp}]
    uds_socket: uds/app.sock
";

    fn parse_placement(text: &str) -> Placement {
        parse("e.yaml", text).unwrap().endpoints.remove(0)
    }

    #[test]
    fn rejects_unsatisfiable_socket_request() {
        assert_eq!(parse_placement(CONTAINER).socket.requested.as_deref(), Some("uds/app.sock"));
        let long = format!("uds/{}", "f".repeat(55));
        for (from, to, reason) in [
            ("uds/app.sock", "app.sock", "bad_request"),
            ("uds/app.sock", "uds/../app.sock", "bad_request"),
            ("uds/app.sock", "uds/..", "bad_file"),
            ("uds/app.sock", long.as_str(), "path_too_long"),
            ("uds/app.sock", "other/app.sock", "volume_not_declared"),
            ("uds/app.sock", "tmp/app.sock", "not_csi"),
            ("{name: tmp}", "{name: tmp, csi: true}", "multiple_csi_volumes"),
            ("class: container", "class: nova-runtime", "runtime_mismatch"),
        ] {
            let report = parse("e.yaml", &CONTAINER.replace(from, to)).expect_err(to).to_string();
            let expected = format!("e.yaml:9:17: endpoint a: uds_socket: {reason} (remedy: ");
            assert!(report.starts_with(&expected), "{to}: {report}");
        }
        let virtual_machine = CONTAINER.replace("class: container", "class: nova-runtime");
        let report = parse("e.yaml", &virtual_machine).unwrap_err().to_string();
        assert!(report.contains("target_unix"), "the remedy is missing: {report}");
        // Older pod records list no volumes. The undeclared volume is then reported at delivery
        // time.
        let without_volumes = CONTAINER.replace("    volumes: [{name: uds, csi: true}, {name: tmp}]\n", "");
        assert!(parse_placement(&without_volumes).socket.volumes.is_empty());
    }

    #[test]
    fn requires_single_socket_for_container() {
        let with_target_unix =
            CONTAINER.replace("    uds_socket: uds/app.sock\n", "").replace("target_port: 8080", "target_unix: a");
        assert_eq!(parse_placement(&with_target_unix).socket.requested, None);
        let other = "ports: [{name: q, port: 80, target_unix: b, mode: tcp}, ";
        for invalid in
            [with_target_unix.replace("ports: [", other), format!("{with_target_unix}    uds_socket: uds/a\n")]
        {
            let report = parse("e.yaml", &invalid).unwrap_err().to_string();
            assert!(report.starts_with("e.yaml:6:12: endpoint a: a container serves on one socket"), "{report}");
        }
        // A virtual machine may have several.
        parse_placement(
            &with_target_unix.replace("ports: [", other).replace("class: container", "class: nova-runtime"),
        );
    }

    #[test]
    fn selects_policy_with_smallest_name() {
        let policies = "socket_policies:\n  - {name: b, workload_id: a, uds_socket: uds/b}\n  - {name: a, workload_id: a, uds_socket: \
                        uds/c}\n  - {name: '0', workload_id: other, uds_socket: uds/d}\n";
        assert_eq!(
            parse_placement(&format!("{policies}{CONTAINER}")).socket.policy,
            Some(("a".into(), "uds/c".into()))
        );
        assert_eq!(parse_placement(CONTAINER).socket.policy, None);
        let invalid = format!("{policies}{CONTAINER}").replace("uds/c", "/c");
        let report = parse("e.yaml", &invalid).unwrap_err().to_string();
        assert!(report.starts_with("e.yaml:3:43: uds_socket: bad_request (remedy: "), "{report}");
    }
}
