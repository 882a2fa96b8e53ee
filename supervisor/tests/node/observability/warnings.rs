//! The warnings of `ready` as metrics.

use nova_proto::admin::ProblemCode;
use nova_testkit::node::fake_agent::FakeNodeAgent;
use nova_testkit::{EndpointSource, Node, NodeOptions, wait_until, workspace_root};

fn wait_for_sample(node: &Node, sample: &str) {
    wait_until(sample, || String::from_utf8_lossy(&node.cli(&["metrics"]).stdout).lines().any(|line| line == sample));
}

#[test]
fn reports_lost_agent() {
    let node = Node::start_with(NodeOptions { source: EndpointSource::Test, ..NodeOptions::default() });
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut agent = runtime.block_on(async { FakeNodeAgent::start_at(node.dir.path().join("novalet.sock")) });
    let _session = runtime.block_on(agent.accept());
    wait_for_sample(&node, r#"nova_warning{code="agent_disconnected"} 0"#);

    drop(runtime);
    wait_for_sample(&node, r#"nova_warning{code="agent_disconnected"} 1"#);
}

#[test]
fn every_code_is_documented() {
    let page = std::fs::read_to_string(workspace_root().join("docs/reference/metrics.md")).unwrap();
    for code in ProblemCode::ALL {
        assert!(page.contains(&format!("\n| `{code}` |")), "{code}");
    }
}
