//! Files that the node agent has the supervisor read at once.

use nova_proto::control::endpoint_update::Op;
use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::{Reload, Reloaded};
use nova_testkit::node::fake_agent::{self, FakeNodeAgent};
use nova_testkit::{EndpointSource, Node, NodeOptions, wait_until};

use super::support::{connect, options, start_echo};

#[test]
fn confirms_reload_after_reading_files() {
    let prepare = |dir: &std::path::Path, _: &_| std::fs::write(dir.join("hosts"), "").unwrap();
    let resolver = "hosts_file = \"hosts\"\n[files]\npoll_interval = \"1h\"";
    let node = Node::start_with(NodeOptions { resolver, prepare, source: EndpointSource::Test, ..options() });
    let _upstream = start_echo(&node.addr(80, 8080));

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut agent = runtime.block_on(async { FakeNodeAgent::start_at(node.dir.path().join("novalet.sock")) });
    let (mut session, hello) = runtime.block_on(agent.accept());
    assert!(hello.accepts_reload);
    runtime.block_on(session.send(fake_agent::snapshot(node.endpoint_messages())));
    wait_until("x can call out", || node.stage("x").is_some_and(|stage| stage != "waiting"));

    node.write_file("hosts", node.template("NET.80 a.dns.test b.dns.test\n").as_bytes());
    node.write_file("bundle.tar.gz", b"not a bundle");
    assert_eq!(connect(&node, "b.dns.test:8080"), 502);

    runtime.block_on(session.send(Op::Reload(Reload {})));
    let reloaded = runtime.block_on(wait_for_reloaded(&mut session));
    assert_eq!(connect(&node, "a.dns.test:8080"), 200);
    assert_eq!(reloaded.revision, 2);
    assert!(reloaded.bundle_serial.is_some() && !reloaded.bundle_reason.is_empty(), "{reloaded:?}");

    // An agent without revisions also gets a response to each request.
    drop(session);
    let (mut session, _) = runtime.block_on(agent.accept());
    runtime.block_on(session.send_with_revision(0, 0, fake_agent::snapshot(node.endpoint_messages())));
    for _ in 0..2 {
        runtime.block_on(session.send_with_revision(0, 0, Op::Reload(Reload {})));
        assert_eq!(runtime.block_on(wait_for_reloaded(&mut session)).revision, 0);
    }
}

async fn wait_for_reloaded(session: &mut fake_agent::Session) -> Reloaded {
    loop {
        if let Kind::Reloaded(reloaded) = session.next().await {
            return reloaded;
        }
    }
}
