//! Tests that the node agent passes every rule of `nova-conform`.

use std::process::{Command, Stdio};

use nova_agent::admin::{AdminRequest, NodeStatus};
use nova_agent::pods::Phase;
use nova_testkit::programs::KillOnDrop;
use serde_json::Value;

use crate::common::{Agent, placement, slow_draining};

fn is_running(status: &NodeStatus, pod: &str, generation: u64) -> bool {
    status.pods.iter().any(|entry| {
        let entry = &entry.status;
        (entry.pod_uid.as_str(), entry.generation, entry.phase) == (pod, generation, Phase::Running)
    })
}

#[test]
fn node_agent_passes_all_rules() {
    let agent = Agent::start(&slow_draining("a", "10.64.3.21"), &[]);
    agent.status();
    let mut command = Command::new(nova_testkit::profile_dir().join("nova-conform"));
    command.args(["--json", "--complete", "--seconds", "240", "--control-socket"]);

    // The checker measures the IP cooldown on receipt, which is unreliable under load. A unit test covers it with a
    // fake clock.
    command.arg(agent.path("control.sock")).args(["--cooldown-ms", "0"]);
    let mut conform = KillOnDrop(command.stdout(Stdio::piped()).spawn().unwrap());

    // The scenarios end with the fourth connection: slot 0, slot 1, a takeover of slot 0, and a reconnect after it
    // closes.
    agent.until("all scenarios have run", |status| {
        let is_last = status.slots.iter().any(|slot| slot.live && slot.instance == "conform-4");
        is_last && status.slots.iter().all(|slot| slot.live) && is_running(status, "a", 1)
    });

    agent.admin_request(&AdminRequest::Restart { pod_uid: "a".into() }).unwrap();
    agent.until("pod has restarted", |status| is_running(status, "a", 2));
    agent.write_placements(&placement("b", "10.64.3.21", ""));
    let report: Value = serde_json::from_reader(conform.0.stdout.take().unwrap()).unwrap();
    assert!(conform.0.wait().unwrap().success(), "{report:#}");
    assert_eq!(report["ok"], true);
}
