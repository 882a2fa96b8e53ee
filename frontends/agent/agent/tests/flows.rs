//! Tests for Open vSwitch flows across an agent restart. Shell scripts stand in for `ovs-ofctl` and `ip`.

use std::path::Path;

use nova_agent::history::Step;
use nova_proto::control::{Phase, State};
use nova_testkit::programs::write_script;
use nova_testkit::wait_until;

use crate::common::{Agent, placement, steps};

const AGENT_ARGS: [&str; 7] =
    ["--keep", "--ovs-bridge", "br-wl", "--ovs-gateway-mac", "02:00:00:00:00:01", "--ovs-resolver", "10.64.99.53"];
/// An `ovs-ofctl` that records its input and reports no flows.
const FAKE_OVS_OFCTL: &str = "#!/bin/sh\ncat >> \"$0.input\"\n";
const FAKE_IP: &str = r#"#!/bin/sh
case "$*" in
*route*) echo '[{"gateway": "10.64.99.1", "prefsrc": "10.64.99.2", "dev": "up0"}]' ;;
*) echo '[{"address": "02:00:00:00:00:02", "mtu": 1500}]' ;;
esac
"#;

/// Writes the scripts to `dir`, and returns the assignment that puts them on the `PATH`.
fn install_fakes(dir: &Path) -> String {
    for (program, script) in [("ovs-ofctl", FAKE_OVS_OFCTL), ("ip", FAKE_IP)] {
        write_script(&dir.join(program), script);
    }
    format!("PATH={}:{}", dir.display(), std::env::var("PATH").unwrap_or_default())
}

#[test]
fn restores_management_flows() {
    let dir = tempfile::tempdir().unwrap();
    let path = install_fakes(dir.path());
    let paths = ["--ovs-service=10.0.8.2:8200", "--ovs-service=10.0.8.3:443", "--ovs-scraper=10.0.9.0/28"];
    let agent = Agent::start_with(dir, &["env", &path], "  []\n", &[&AGENT_ARGS[..], &paths].concat());

    for flow in [
        "nw_src=10.64.99.2,nw_dst=10.0.8.2,tp_dst=8200,",
        "nw_src=10.64.99.2,nw_dst=10.0.8.3,tp_dst=443,",
        "nw_src=10.0.9.0/28,nw_dst=10.64.99.2,tp_dst=9464,",
        "nw_src=10.0.9.0/28,nw_dst=10.64.99.2,tp_dst=9465,",
    ] {
        wait_until(&format!("{flow} is added again"), || {
            std::fs::read_to_string(agent.path("ovs-ofctl.input")).is_ok_and(|input| input.matches(flow).count() > 1)
        });
    }
}

#[tokio::test]
async fn removes_flows_added_by_previous_agent() {
    let dir = tempfile::tempdir().unwrap();
    let path = install_fakes(dir.path());
    let wrapper = ["env", path.as_str()];
    let mut agent = Agent::start_with(dir, &wrapper, &placement("a", "10.64.3.21", ""), &AGENT_ARGS);
    let mut supervisor = agent.supervisor().await;
    let endpoint = supervisor.first_endpoint().await;
    supervisor.ack(&endpoint, Phase::SvidReady).await;
    agent.eventually("flows are added", |status| steps(status, "a").contains(&Step::FlowsAdded)).await;

    agent.kill();
    agent.write_placements(&placement("b", "10.64.3.22", ""));
    agent.respawn(&wrapper, &AGENT_ARGS);
    let mut supervisor = agent.supervisor().await;
    let endpoint = supervisor.first_endpoint().await;
    assert_eq!((endpoint.pod_uid.as_str(), endpoint.state()), ("a", State::Draining));
    agent.eventually("flows are limited", |status| steps(status, "a").contains(&Step::FlowsLimited)).await;
    supervisor.ack(&endpoint, Phase::Drained).await;
    agent.eventually("flows are removed", |status| steps(status, "a").contains(&Step::FlowsRemoved)).await;
}
