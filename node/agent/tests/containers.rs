//! Pods that serve on a Unix socket: as containers, what supervisors are told of them; in a guest, that they are called there.

use std::process::Command;

use nova_proto::control::endpoint::Backend;
use nova_proto::control::{Phase, State, UdsCarrier};

use crate::common::{Agent, Supervisor, placement};
use crate::stand::Stand;

const POLICY: &str = "socket_policies: [{name: all, workload_id: a, uds_socket: uds/app.sock}]\n";

/// Greets as the apps of other tests do, and echoes.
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

fn container() -> String {
    let row = placement("a", "10.64.3.21", "    volumes: [{name: uds, csi: true}]\n");
    row.replace("{command: [/nova/nova-lab, app]}", "{runtime_class: container}")
}

#[tokio::test]
async fn a_container_keeps_its_socket_under_the_next_agent_and_loses_it_with_its_policy() {
    let more = ["--uds-root", "/run/aether/uds", "--keep"];
    let mut agent = Agent::start(&format!("{}{POLICY}", container()), &more);
    let control = agent.path("control.sock");
    let mut supervisor = Supervisor::connect(&control, 0).await;
    let first = supervisor.first_endpoint().await;
    assert_eq!(first.backend, Some(Backend::Uds(UdsCarrier { file: "app.sock".into() })));
    assert_eq!(first.delivery, "uds/app.sock");

    agent.kill();
    agent.start_again(&[], &more);
    let mut supervisor = Supervisor::connect(&control, 0).await;
    let again = supervisor.first_endpoint().await;
    assert_eq!((again.generation, &again.backend), (first.generation, &first.backend), "nobody had to say it again");

    agent.write(&container());
    let draining = supervisor.upsert().await;
    assert_eq!((draining.state(), &draining.backend), (State::Draining, &first.backend));
    supervisor.ack(&draining, Phase::Drained).await;
    let next = supervisor.upsert().await;
    assert!(next.generation > first.generation, "connections to the socket end");
    assert!(matches!(next.backend, Some(Backend::Hybrid(_))), "as without a socket: {next:?}");
}

#[tokio::test]
async fn a_node_without_delivery_to_sockets_says_so_in_the_pods_status() {
    let agent = Agent::start(&format!("{}{POLICY}", container()), &[]);
    let mut supervisor = Supervisor::connect(&agent.path("control.sock"), 0).await;
    let endpoint = supervisor.first_endpoint().await;
    assert!(matches!(endpoint.backend, Some(Backend::Hybrid(_))), "{endpoint:?}");
    let status = agent.status();
    let socket = status.pods[0].status.socket.as_ref().expect("asked for");
    assert_eq!((socket.reason.as_str(), socket.policy.as_str()), ("disabled", "all"));
    assert!(socket.remedy.contains("--uds-root"), "{}", socket.remedy);
    assert_eq!((status.sockets_refused["disabled"], status.sockets_refused["not_csi"]), (1, 0));
}

#[test]
#[ignore = "interop: needs Python and user namespaces"]
fn an_app_in_a_guest_is_called_on_a_socket_that_is_open_to_its_group_alone() {
    Command::new("python3").arg("--version").output().expect("python3 is not on PATH: run `cargo xtask test --ci`");
    let more = format!(
        "    ports: [{{name: raw, port: 5432, target_unix: app.sock, mode: tcp, protocol: tcp}}]\n    \
         guest: {{command: [python3, -c, {APP:?}]}}\n"
    );
    let mut node = Stand::start(&[("a", 21, more.as_str())], &[]);
    node.until_running();
    node.call(21).echo("over its socket");
    node.stop();
}
