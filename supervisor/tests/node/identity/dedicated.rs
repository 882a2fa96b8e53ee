//! Key isolation between a dedicated supervisor and the shared supervisor.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use memchr::memmem::Finder;
use nova_testkit::pki::fake_spire::FakeSpireAgent;
use nova_testkit::{Node, NodeOptions, wait_until};
use serde_json::json;

use super::status;

/// Number of bytes of process memory scanned per read.
const CHUNK_SIZE: usize = 1 << 20;

/// A supervisor and a SPIRE agent that would issue it any workload's SVID.
struct Fixture {
    node: Node,
    agent: FakeSpireAgent,
    /// Private scalars of the keys of service-a and b. The scalar identifies a key regardless of its encoding.
    key_a: Vec<u8>,
    key_b: Vec<u8>,
    _socket: tempfile::TempDir,
}

/// Starts the supervisor dedicated to `dedicated`, or the shared one for `None`, on a node where `service-a` has
/// dedicated isolation.
fn start_supervisor(dedicated: Option<&'static str>) -> Fixture {
    let (agent, socket, identity) = status::start_agent();
    let [key_a, key_b] = [("service-a", "pod-a"), ("b", "pod-b")].map(|(workload, pod)| {
        let id = status::spiffe_id(workload);
        let svid = agent.issue(&id);
        agent.set_svids(&format!("nova:pod_uid:{pod}"), &[(&id, &svid)]);
        svid.key_der()[status::PRIVATE_SCALAR].to_vec()
    });

    let plan = NodeOptions { dedicated, identity, ..NodeOptions::default() };
    let node = Node::start_with(plan.edit_endpoint("service-a", json!({"isolation": "dedicated"})));
    Fixture { node, agent, key_a, key_b, _socket: socket }
}

/// Returns whether the supervisor's memory contains `scalar` in big-endian or little-endian byte order.
fn memory_contains(node: &Node, scalar: &[u8]) -> bool {
    let reversed: Vec<u8> = scalar.iter().rev().copied().collect();
    let finders = [Finder::new(scalar), Finder::new(&reversed)];
    let memory = File::open(format!("/proc/{}/mem", node.pid)).expect("root may read it");
    let maps = fs::read_to_string(format!("/proc/{}/maps", node.pid)).expect("root may read them");

    let mut chunk = vec![0; CHUNK_SIZE + scalar.len()];
    let mut bytes_scanned = 0;
    for (mut offset, end) in maps.lines().filter_map(readable_range) {
        // Chunks overlap so that a match spanning a boundary is not missed.
        while offset < end {
            let len = usize::try_from(end - offset).map_or(chunk.len(), |remaining| remaining.min(chunk.len()));

            // Some kernel-provided pages cannot be read.
            let Some(read) = memory.read_at(&mut chunk[..len], offset).ok().filter(|read| *read > 0) else { break };
            if finders.iter().any(|finder| finder.find(&chunk[..read]).is_some()) {
                return true;
            }

            bytes_scanned += read;
            offset += read.min(CHUNK_SIZE) as u64;
        }
    }

    assert!(bytes_scanned > CHUNK_SIZE, "only {bytes_scanned} bytes could be read");
    false
}

/// Returns the address range of a `/proc/<pid>/maps` line if the mapping is readable.
fn readable_range(line: &str) -> Option<(u64, u64)> {
    let (range, permissions) = line.split_once(' ')?;
    let (start, end) = range.split_once('-').filter(|_| permissions.starts_with('r'))?;
    Some((u64::from_str_radix(start, 16).ok()?, u64::from_str_radix(end, 16).ok()?))
}

#[test]
#[ignore = "needs root"]
fn isolates_keys_between_supervisors() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let shared = start_supervisor(None);
    let dedicated = start_supervisor(Some("service-a"));
    wait_until("each supervisor rejects the other's endpoints", || {
        let count_rejected = |node: &Node, reason: &str| {
            let rows = node.admin(&json!({"op": "endpoints"})).unwrap_or_default().to_string();
            rows.matches(reason).count()
        };
        count_rejected(&shared.node, "dedicated_not_here") == 1
            && count_rejected(&dedicated.node, "only_one_workload") == 2
    });

    // Positive control: the search does find keys.
    assert!(memory_contains(&dedicated.node, &dedicated.key_a));
    assert!(memory_contains(&shared.node, &shared.key_b));
    assert!(!memory_contains(&shared.node, &shared.key_a), "the shared supervisor holds the dedicated workload's key");
    assert!(
        !memory_contains(&dedicated.node, &dedicated.key_b),
        "the dedicated supervisor holds another workload's key"
    );

    // Neither supervisor even requested the other's SVIDs.
    assert!(!shared.agent.requests().contains(&"nova:pod_uid:pod-a".to_owned()));
    assert!(dedicated.agent.requests().iter().all(|selector| selector == "nova:pod_uid:pod-a"));
}

#[test]
#[ignore = "needs root"]
fn wipes_key_of_removed_endpoint() {
    let shared = start_supervisor(None);
    assert!(memory_contains(&shared.node, &shared.key_b));
    shared.node.remove_endpoint("b");
    // The HTTP/2 read buffer keeps its last frames until the connection closes.
    shared.agent.stop();
    wait_until("the key is wiped", || !memory_contains(&shared.node, &shared.key_b));
}
