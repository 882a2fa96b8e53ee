//! Reads which socket on the node a container serves on. A mistake is told where its author stands, and not when somebody calls.

use std::collections::BTreeSet;
use std::path::Path;

use nova_proto::ids::WorkloadId;
use nova_proto::uds::{self, Origin, Reason, Volume};

use crate::workload::workload_id;
use crate::yaml::{Map, Node, Reader};
use crate::{Endpoint, PortTarget, SocketChoice};

/// Most volumes of a pod.
const MAX_VOLUMES: usize = 256;
/// Most policies of a table.
const MAX_POLICIES: usize = 10_000;
/// What a request must be.
const FORM: &str = "write <volume>/<file>: a volume of the pod, and the name of a socket in it, of at most 54 bytes";

/// The policies of a table.
#[derive(Debug, Default)]
pub(crate) struct Policies(Vec<Policy>);

#[derive(Debug)]
struct Policy {
    name: String,
    workload: WorkloadId,
    request: String,
}

impl Policies {
    /// The one that counts for a workload: its name, and what it asks for.
    pub(crate) fn of(&self, workload: &WorkloadId) -> Option<(String, String)> {
        let own = self.0.iter().filter(|policy| policy.workload == *workload);
        match uds::choose(None, own.map(|policy| (policy.name.as_str(), policy.request.as_str())))? {
            (Origin::Policy(name), request) => Some((name.to_owned(), request.to_owned())),
            (Origin::Annotation, _) => None,
        }
    }
}

/// Those that stand above the endpoints.
pub(crate) fn socket_policies(reader: &mut Reader<'_>, map: &Map<'_>) -> Policies {
    let Some(list) = map.get("socket_policies") else { return Policies::default() };
    let nodes = reader.list(list, "socket_policies", MAX_POLICIES).iter();
    Policies(nodes.filter_map(|node| policy(reader, node)).collect())
}

fn policy(reader: &mut Reader<'_>, node: &Node) -> Option<Policy> {
    let map = reader.map(node, "the policy", &["name", "workload_id", "uds_socket"])?;
    let name = reader.need(&map, "name", "via-socket").and_then(|node| reader.text(node, "name", 253));
    let workload = reader
        .need(&map, "workload_id", "service-a")
        .and_then(|node| reader.parsed(node, "workload_id", "write that of an endpoint", workload_id));
    let request = reader.need(&map, "uds_socket", "uds/app.sock").and_then(|node| request(reader, node));
    Some(Policy { name: name?.to_owned(), workload: workload?, request: request? })
}

fn request(reader: &mut Reader<'_>, node: &Node) -> Option<String> {
    reader.parsed(node, "uds_socket", FORM, |text| uds::check_request(text).map(|request| request.to_string()))
}

/// `endpoint` is missing when it has mistakes of its own.
pub(super) fn read(
    reader: &mut Reader<'_>,
    map: &Map<'_>,
    endpoint: Option<&Endpoint<()>>,
    is_container: bool,
) -> SocketChoice {
    let volumes = volumes(reader, map);
    let asked = map.get("uds_socket").and_then(|node| {
        let request = request(reader, node)?;
        if let Some((problem, remedy)) = refusal(&request, &volumes, endpoint, is_container) {
            reader.fail(node.at, format!("uds_socket: {problem}"), remedy);
        }
        Some(request)
    });
    if let Some(endpoint) = endpoint.filter(|_| is_container) {
        check_ports(reader, map, endpoint, asked.is_some());
    }
    SocketChoice { asked, volumes, policy: None }
}

/// What is certain before the pod is on its node. Where no volumes are named, nobody knows them yet.
fn refusal(
    request: &str,
    volumes: &[Volume],
    endpoint: Option<&Endpoint<()>>,
    is_container: bool,
) -> Option<(Reason, &'static str)> {
    if !is_container {
        let remedy = "the sockets of a virtual machine are in its own kernel: remove uds_socket, and name the socket in the guest with \
                      target_unix on each port; or write runtime_class: container under guest, if it is one";
        return Some((Reason::RuntimeMismatch, remedy));
    }
    let pod = endpoint.filter(|_| !volumes.is_empty()).map(|endpoint| &endpoint.pod_uid)?;
    let reason = uds::resolve(Path::new(uds::ROOT), Some(pod), volumes, request).err()?;
    let remedy = match reason {
        Reason::MultipleVolumes => "keep one volume with csi: true",
        Reason::VolumeNotDeclared => "name a volume of the pod, or add it under volumes",
        Reason::NotCsi => "let the CSI driver for sockets make the volume, and write csi: true there",
        // The node has its own root: it says there whether the path fits.
        _ => return None,
    };
    Some((reason, remedy))
}

/// A container has one socket, for all of its ports.
fn check_ports(reader: &mut Reader<'_>, map: &Map<'_>, endpoint: &Endpoint<()>, is_asked: bool) {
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
    if has_socket && (is_asked || targets.len() > 1) {
        let at = map.get("ports").map_or(map.at, |node| node.at);
        let remedy = "write the same target_unix on each port, or uds_socket and a target_port on each";
        reader.fail(at, "a container serves on one socket, and its ports name several targets", remedy);
    }
}

fn volumes(reader: &mut Reader<'_>, map: &Map<'_>) -> Vec<Volume> {
    let Some(list) = map.get("volumes") else { return Vec::new() };
    let nodes = reader.list(list, "volumes", MAX_VOLUMES).iter();
    nodes.filter_map(|node| volume(reader, node)).collect()
}

fn volume(reader: &mut Reader<'_>, node: &Node) -> Option<Volume> {
    let map = reader.map(node, "the volume", &["name", "csi"])?;
    let name = reader.need(&map, "name", "uds").and_then(|node| reader.text(node, "name", 253));
    let is_carrier = map.get("csi").and_then(|node| reader.flag(node, "csi")).unwrap_or(false);
    Some(Volume { name: name?.to_owned(), is_carrier })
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

    fn row(text: &str) -> Placement {
        parse("e.yaml", text).expect("in good order").endpoints.remove(0)
    }

    #[test]
    fn a_request_that_cannot_be_met_is_refused_at_its_place_with_a_remedy() {
        assert_eq!(row(CONTAINER).socket.asked.as_deref(), Some("uds/app.sock"));
        let long = format!("uds/{}", "f".repeat(55));
        for (from, to, problem) in [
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
            let wanted = format!("e.yaml:9:17: endpoint a: uds_socket: {problem} (remedy: ");
            assert!(report.starts_with(&wanted), "{to}: {report}");
        }
        let virtual_machine = CONTAINER.replace("class: container", "class: nova-runtime");
        let report = parse("e.yaml", &virtual_machine).expect_err("refused").to_string();
        assert!(report.contains("target_unix"), "what to do: {report}");
        // As an older record of a pod has it: whoever delivers says that the volume is not declared.
        let unknown = CONTAINER.replace("    volumes: [{name: uds, csi: true}, {name: tmp}]\n", "");
        assert!(row(&unknown).socket.volumes.is_empty());
    }

    #[test]
    fn a_container_has_one_socket_for_all_of_its_ports() {
        let own =
            CONTAINER.replace("    uds_socket: uds/app.sock\n", "").replace("target_port: 8080", "target_unix: a");
        assert_eq!(row(&own).socket.asked, None);
        let other = "ports: [{name: q, port: 80, target_unix: b, mode: tcp}, ";
        for wrong in [own.replace("ports: [", other), format!("{own}    uds_socket: uds/a\n")] {
            let report = parse("e.yaml", &wrong).expect_err("refused").to_string();
            assert!(report.starts_with("e.yaml:6:12: endpoint a: a container serves on one socket"), "{report}");
        }
        // A virtual machine may have several.
        row(&own.replace("ports: [", other).replace("class: container", "class: nova-runtime"));
    }

    #[test]
    fn the_policy_of_a_workload_is_the_one_with_the_smallest_name() {
        let policies = "socket_policies:\n  - {name: b, workload_id: a, uds_socket: uds/b}\n  - {name: a, workload_id: a, uds_socket: \
                        uds/c}\n  - {name: '0', workload_id: other, uds_socket: uds/d}\n";
        assert_eq!(row(&format!("{policies}{CONTAINER}")).socket.policy, Some(("a".into(), "uds/c".into())));
        assert_eq!(row(CONTAINER).socket.policy, None);
        let wrong = format!("{policies}{CONTAINER}").replace("uds/c", "/c");
        let report = parse("e.yaml", &wrong).expect_err("refused").to_string();
        assert!(report.starts_with("e.yaml:3:43: uds_socket: bad_request (remedy: "), "{report}");
    }
}
