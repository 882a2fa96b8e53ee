//! Tests for apps that end: exit codes, restart policies, and outcomes across agent restarts.

use std::fs;

use nova_agent::admin::AdminRequest;
use nova_agent::pods::{Phase, PodStatus};
use nova_testkit::wait_until;

use crate::common::{Agent, ROOTLESS, install_guest_script, leftover_pids, placement};

/// A node whose guests record each boot, wait for the file `go`, and end as nova-init does.
struct ScriptedNode {
    agent: Agent,
    bin: String,
}

impl ScriptedNode {
    fn start(exit_code: u8, pod: &str) -> Self {
        // Guests do not see the host's /tmp.
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let script = format!(
            "#!/bin/sh\ncd {}; echo boot >> boots; until [ -e go ]; do sleep 0.02; done\n\
             echo 'nova-init: guest exited with code {exit_code}'; exit {exit_code}\n",
            dir.path().display()
        );

        let bin = install_guest_script(dir.path(), &script);
        Self { agent: Agent::start_with(dir, &ROOTLESS, pod, &options(&bin)), bin }
    }

    fn boots(&self) -> usize {
        fs::read_to_string(self.agent.path("boots")).unwrap_or_default().lines().count()
    }

    fn let_app_exit(&self) {
        fs::write(self.agent.path("go"), "").unwrap();
    }

    fn respawn(&mut self) {
        self.agent.respawn(&ROOTLESS, &options(&self.bin));
    }

    fn until_exited(&self) -> PodStatus {
        self.agent.until_in_phase("a", Phase::Exited).pods.remove(0).status
    }
}

fn options(bin: &str) -> [&str; 5] {
    ["--keep", "--guests", "process", "--guest-bin-dir", bin]
}

fn pod(guest: &str, extra: &str) -> String {
    placement("a", "10.64.3.21", extra).replace("app]}", &format!("app], {guest}}}"))
}

#[test]
#[ignore = "needs user namespaces"]
fn exited_pod_runs_only_once() {
    let mut node = ScriptedNode::start(0, &pod("", ""));
    node.agent.until_in_phase("a", Phase::Pending);
    wait_until("the guest has booted", || node.boots() == 1);
    node.agent.kill();
    node.let_app_exit();
    wait_until("only the muxer is left", || leftover_pids(node.agent.dir.path()).len() == 1);
    node.respawn();
    let status = node.until_exited();
    assert_eq!((status.exit_code, status.failure, status.generation), (Some(0), None, 1));

    node.agent.kill();
    node.agent.write_placements(&pod("restart: on-failure", "    credentials: [key]\n"));
    node.respawn();
    assert_eq!((node.until_exited().generation, node.boots()), (1, 1));

    let drained = node.agent.admin_request(&AdminRequest::Drain { pod_uid: "a".into() }).unwrap().unwrap();
    assert_eq!((drained.phase, drained.exit_code), (Phase::Stopped, Some(0)));
    node.agent.admin_request(&AdminRequest::Restart { pod_uid: "a".into() }).unwrap();
    assert_eq!((node.until_exited().generation, node.boots()), (2, 2));
}

#[test]
#[ignore = "needs user namespaces"]
fn restarts_on_failure_up_to_limit() {
    let node = ScriptedNode::start(3, &pod("restart: 'on-failure:2'", ""));
    node.let_app_exit();
    let status = node.until_exited();
    assert_eq!((status.exit_code, status.restart_count, node.boots()), (Some(3), 2, 3));
    assert!(status.reason.starts_with("exited with code 3") && status.reason.ends_with("guest.log"), "{status:?}");
}

#[test]
fn explains_program_in_tmp() {
    let dir = tempfile::tempdir().unwrap();
    let bin = install_guest_script(dir.path(), "");
    let pod = placement("a", "10.64.3.21", "").replace("/nova/nova-lab", "/tmp/job");
    let agent = Agent::start_with(dir, &[], &pod, &options(&bin));
    let reason = agent.until_in_phase("a", Phase::Failed).pods.remove(0).status.reason;
    assert!(reason.contains("do not see the host's /tmp"), "{reason}");
}
