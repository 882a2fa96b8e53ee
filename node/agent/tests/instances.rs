//! A dedicated workload gets a supervisor of its own from the agent.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use crate::common::{left, until};
use crate::stand::Stand;

const SHARED: (&str, u8, &str) = ("shared", 21, "");
const OWN: (&str, u8, &str) = ("own", 22, "    isolation: dedicated\n");
const NEXT: (&str, u8, &str) = ("next", 23, "    isolation: dedicated\n");
const INSTANCES: [&str; 4] = ["--dedicated-config", "DIR/supervisor.toml", "--dedicated-dir", "DIR/instances"];

#[test]
#[ignore = "root: needs root"]
fn a_dedicated_pod_has_its_own_supervisor_and_the_shared_one_has_none_of_its_sockets() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let first = nova_testkit::free_uids();
    let users = format!("{first}-{}", first + 8);
    let more = ["--keep", "--dedicated-users", &users];
    let mut node = Stand::start(&[SHARED, OWN], &[&INSTANCES[..], &more].concat());
    let status = node.until_running();
    let (shared, own) = (Stand::supervisor(&status, "shared-0"), Stand::supervisor(&status, "own"));
    let (mut call, _other) = (node.call(22), node.call(21));
    // Each has the listener of its pod and a connection to it.
    assert!(node.sockets_at(shared, 21) >= 2 && node.sockets_at(own, 22) >= 2);
    assert_eq!((node.sockets_at(shared, 22), node.sockets_at(own, 21)), (0, 0));
    let about = std::fs::read_to_string(format!("/proc/{own}/status")).expect("it runs");
    assert!(about.contains(&format!("Uid:\t{first}\t{first}")), "{about}");
    assert_eq!(std::fs::metadata(node.agent.path("instances/own/own")).expect("its folder").uid(), first);
    for (pod, port, is_there) in
        [("own", 15_100, true), ("own", 15_001, false), ("shared", 15_001, true), ("shared", 15_100, false)]
    {
        assert_eq!(node.agent.path(&format!("guests/{pod}/v.sock_{port}")).exists(), is_there, "{pod} {port}");
    }

    node.agent.kill();
    node.start_again();
    assert_eq!(Stand::supervisor(&node.until_running(), "own"), own);
    call.echo("nothing happened");

    node.place(&[SHARED]);
    node.agent.until("it goes with its pod", |status| status.pods.len() == 1 && status.supervisors.len() == 1);
    let folder = node.agent.path("instances/own");
    until("its process has ended", || left(&folder).is_empty().then_some(()));

    // As another user, who must be able to go on with its log and its store.
    node.place(&[SHARED, OWN]);
    node.agent.until("it is back", |status| status.pods.len() == 2);
    node.until_running();
    assert_eq!(std::fs::metadata(node.agent.path("instances/own/own/audit.jsonl")).expect("its log").uid(), first + 1);
    node.stop();
}

#[test]
#[ignore = "root: needs root"]
fn what_a_supervisor_has_left_behind_ends_before_the_next_workload_gets_its_user() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let user = nova_testkit::free_uids();
    let users = format!("{user}-{user}");
    let mut node = Stand::start(&[OWN], &[&INSTANCES[..], &["--dedicated-users", &users]].concat());
    node.until_running();
    node.agent.kill();
    until("its supervisor has ended", || left(node.agent.folder.path()).is_empty().then_some(()));
    let mut behind = Command::new("cat").stdin(Stdio::piped()).uid(user).gid(user).spawn().expect("starts");
    node.place(&[NEXT]);
    node.start_again();
    node.agent.until("the next one is there", |status| status.supervisors.iter().any(|own| own.name == "next"));
    assert!(behind.try_wait().expect("a child").is_some(), "it would be given the keys of the next one");
    let owner = |path: &str| std::fs::metadata(node.agent.path(path)).expect("it is there").uid();
    assert_eq!((owner("instances/next/own"), owner("instances/own/own")), (user, 0));
    node.stop();
}

#[test]
#[ignore = "root: needs root, because /tmp has an untrusted owner in a user namespace"]
fn a_supervisor_that_cannot_be_taken_over_serves_on_until_it_can() {
    let mut node = Stand::start(&[OWN], &[&INSTANCES[..], &["--keep"]].concat());
    let own = Stand::supervisor(&node.until_running(), "own");
    let (template, away) = (node.agent.path("supervisor.toml"), node.agent.path("away.toml"));
    node.agent.kill();
    std::fs::rename(&template, &away).expect("moved");
    node.start_again();
    node.agent.until("it says what is missing", |status| {
        status.pods.iter().any(|pod| pod.status.reason.contains("--dedicated-config"))
    });
    node.call(22).echo("it serves");
    std::fs::rename(&away, &template).expect("moved back");
    assert_eq!(Stand::supervisor(&node.until_running(), "own"), own);
    node.stop();
}
