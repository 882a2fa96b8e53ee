//! Tests for Open vSwitch flows across an agent restart. Shell scripts stand in for `ovs-ofctl` and `ip`.

use nova_agent::history::Step;
use nova_proto::control::{Phase, State};
use nova_testkit::programs::write_script;

use crate::common::{Agent, placement, steps};

const AGENT_ARGS: [&str; 7] =
    ["--keep", "--ovs-bridge", "br-wl", "--ovs-gateway-mac", "02:00:00:00:00:01", "--ovs-resolver", "10.64.99.53"];
/// An `ovs-ofctl` that accepts every command and reports no flows.
const FAKE_OVS_OFCTL: &str = "#!/bin/sh\ncat > /dev/null\n";
const FAKE_IP: &str = r#"#!/bin/sh
case "$*" in
*route*) echo '[{"gateway": "10.64.99.1", "prefsrc": "10.64.99.2", "dev": "up0"}]' ;;
*) echo '[{"address": "02:00:00:00:00:02", "mtu": 1500}]' ;;
esac
"#;

#[tokio::test]
async fn removes_flows_added_by_previous_agent() {
    let dir = tempfile::tempdir().unwrap();
    for (program, script) in [("ovs-ofctl", FAKE_OVS_OFCTL), ("ip", FAKE_IP)] {
        write_script(&dir.path().join(program), script);
    }
    let path = format!("PATH={}:{}", dir.path().display(), std::env::var("PATH").unwrap_or_default());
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
