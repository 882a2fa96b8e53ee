//! A workload with a supervisor of its own, beside the one that all others share.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use memchr::memmem::Finder;
use nova_testkit::agent::Agent;
use nova_testkit::{Node, Plan, until};
use serde_json::json;

use crate::svids;

/// Memory that is looked at in one go.
const PIECE: usize = 1 << 20;

/// A supervisor, and an agent of SPIRE that would give it the SVID of every workload.
struct Stand {
    node: Node,
    agent: Agent,
    /// The private numbers of the keys of service-a and b. Whoever has one has the key, in whatever form.
    a: Vec<u8>,
    b: Vec<u8>,
    _socket: tempfile::TempDir,
}

/// A node on which `service-a` is dedicated, as seen by the supervisor of `dedicated`, or by the shared one.
fn supervisor(dedicated: Option<&'static str>) -> Stand {
    let (agent, socket, identity) = svids::agent();
    let [a, b] = [("service-a", "pod-a"), ("b", "pod-b")].map(|(workload, pod)| {
        let id = svids::id(workload);
        let svid = agent.issue(&id);
        agent.give(&format!("nova:pod_uid:{pod}"), &[(&id, &svid)]);
        svid.key_der()[svids::NUMBER].to_vec()
    });
    let plan = Plan { dedicated, identity, ..Plan::default() };
    let node = Node::with(plan.edit_endpoint("service-a", json!({"isolation": "dedicated"})));
    Stand { node, agent, a, b, _socket: socket }
}

/// Whether a process has the number anywhere in its memory, as it is written or as the machine calculates with it.
fn holds(node: &Node, number: &[u8]) -> bool {
    let turned: Vec<u8> = number.iter().rev().copied().collect();
    let finders = [Finder::new(number), Finder::new(&turned)];
    let memory = File::open(format!("/proc/{}/mem", node.pid)).expect("root may read it");
    let maps = fs::read_to_string(format!("/proc/{}/maps", node.pid)).expect("root may read them");
    let mut piece = vec![0; PIECE + number.len()];
    let mut seen = 0;
    for (mut at, end) in maps.lines().filter_map(readable) {
        // Each piece has the beginning of the next, so that nothing is missed between two.
        while at < end {
            let wanted = usize::try_from(end - at).map_or(piece.len(), |left| left.min(piece.len()));
            // Some pages are the kernel's, and cannot be read.
            let Some(read) = memory.read_at(&mut piece[..wanted], at).ok().filter(|read| *read > 0) else { break };
            if finders.iter().any(|finder| finder.find(&piece[..read]).is_some()) {
                return true;
            }
            seen += read;
            at += read.min(PIECE) as u64;
        }
    }
    assert!(seen > PIECE, "only {seen} bytes could be read");
    false
}

/// The addresses of a line of `/proc/<pid>/maps`, if they can be read.
fn readable(line: &str) -> Option<(u64, u64)> {
    let (range, rights) = line.split_once(' ')?;
    let (from, to) = range.split_once('-').filter(|_| rights.starts_with('r'))?;
    Some((u64::from_str_radix(from, 16).ok()?, u64::from_str_radix(to, 16).ok()?))
}

#[test]
#[ignore = "root: needs root"]
fn the_key_of_a_dedicated_workload_is_in_the_memory_of_its_own_supervisor_and_not_in_that_of_the_shared_one() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let (shared, own) = (supervisor(None), supervisor(Some("service-a")));
    until("each refuses what the other serves", || {
        let refused = |node: &Node, reason: &str| {
            let rows = node.ask(&json!({"op": "endpoints"})).unwrap_or_default().to_string();
            rows.matches(reason).count()
        };
        refused(&shared.node, "dedicated_not_here") == 1 && refused(&own.node, "only_one_workload") == 2
    });
    // What is found shows that the search finds keys.
    assert!(holds(&own.node, &own.a));
    assert!(holds(&shared.node, &shared.b));
    assert!(!holds(&shared.node, &shared.a), "the shared supervisor has a key that is not its own");
    assert!(!holds(&own.node, &own.b), "the dedicated supervisor has a key that is not its own");
    // Nobody has even asked.
    assert!(!shared.agent.asked().contains(&"nova:pod_uid:pod-a".to_owned()));
    assert!(own.agent.asked().iter().all(|selector| selector == "nova:pod_uid:pod-a"));
}
