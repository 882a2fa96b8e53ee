//! Tests for pods that serve on a Unix socket, either as containers or inside a guest.

use std::process::Command;

use nova_proto::control::UdsCarrier;
use nova_proto::control::endpoint::Backend;

use crate::common::{Agent, placement};
use crate::test_node::TestNode;

const POLICY: &str = "socket_policies: [{name: all, workload_id: a, uds_socket: uds/app.sock}]\n";

/// An echo server that sends the same greeting as the other test apps.
const APP: &str = "\
import os, socketserver
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.sendall(b'the server speaks first\\n')
        while data := self.request.recv(4096):
            self.request.sendall(data)
path = '/run/nova/sockets/app.sock'
server = socketserver.ThreadingUnixStreamServer(path, Echo)
os.chmod(path, 0o660)
server.serve_forever()
";

fn container_placement() -> String {
    let entry = placement("a", "10.64.3.21", "    volumes: [{name: uds, csi: true}]\n");
    entry.replace("{command: [/nova/nova-lab, app]}", "{runtime_class: external}")
}

#[tokio::test]
async fn keeps_socket_until_policy_is_removed() {
    let args = ["--uds-root", "/run/aether/uds", "--keep"];
    let mut agent = Agent::start(&format!("{}{POLICY}", container_placement()), &args);
    let mut supervisor = agent.supervisor().await;
    let first = supervisor.first_endpoint().await;
    assert_eq!(first.backend, Some(Backend::Uds(UdsCarrier { file: "app.sock".into() })));
    assert_eq!(first.delivery, "uds/app.sock");

    agent.kill();
    agent.respawn(&[], &args);
    let mut supervisor = agent.supervisor().await;
    let restored = supervisor.first_endpoint().await;
    assert_eq!(restored.generation, first.generation);
    assert_eq!(restored.backend, first.backend, "backend should survive an agent restart");

    agent.write_placements(&container_placement());
    assert_eq!(supervisor.complete_drain().await.backend, first.backend);
    let next = supervisor.next_upsert().await;
    assert!(next.generation > first.generation, "a new generation should close connections to the socket");
    assert!(matches!(next.backend, Some(Backend::Hybrid(_))), "expected the vsock backend: {next:?}");
}

#[tokio::test]
async fn reports_disabled_socket_delivery() {
    let agent = Agent::start(&format!("{}{POLICY}", container_placement()), &[]);
    let mut supervisor = agent.supervisor().await;
    let endpoint = supervisor.first_endpoint().await;
    assert!(matches!(endpoint.backend, Some(Backend::Hybrid(_))), "{endpoint:?}");

    let status = agent.status();
    let socket = status.pods[0].status.socket.as_ref().unwrap();
    assert_eq!((socket.reason.as_str(), socket.policy.as_str()), ("disabled", "all"));
    assert!(socket.remedy.contains("--uds-root"), "{}", socket.remedy);
    assert_eq!((status.sockets_rejected["disabled"], status.sockets_rejected["not_csi"]), (1, 0));
}

#[test]
#[ignore = "needs user namespaces and interop tools (Python)"]
fn reaches_group_only_socket_in_guest() {
    Command::new("python3").arg("--version").output().expect("python3 is not on PATH: run `cargo xtask test --ci`");
    let spec = format!(
        "    ports: [{{name: raw, port: 5432, target_unix: app.sock, mode: tcp, protocol: tcp}}]\n    \
         guest: {{command: [python3, -c, {APP:?}]}}\n"
    );

    let mut node = TestNode::start(&[("a", 21, spec.as_str())], &[]);
    node.wait_until_running();
    node.connect(21).echo("over its socket");
    node.stop();
}
