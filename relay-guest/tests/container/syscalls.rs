//! Tests a container under syscall supervision.

use std::os::unix::net::UnixListener;
use std::process::Command;

use nova_proto::container::Message;
use nova_relay::shim::socket::abstract_address;
use nova_testkit::programs::{combined_output, installed};
use serde_json::json;

use super::fixture::{Container, IDLE};
use crate::shim::node::{MockNode, sha256};

const SHIM: &str = env!("CARGO_BIN_EXE_nova-shim");

#[test]
#[ignore = "needs root and nova tools"]
fn filters_main_exec_and_health_processes() {
    let mut container = Container::new(IDLE);
    container.guest.config["syscalls"] = json!(true);
    container.guest.config["shim"] = json!(SHIM);
    container.config()["healthcheck"] =
        json!({"args": ["true"], "interval_ms": 10, "timeout_ms": 60_000, "start_period_ms": 0, "retries": 1});
    std::os::unix::fs::symlink("/bin/shim", container.guest.path("image/.nova-shim")).unwrap();
    let node = MockNode::new(container.guest.path("host_15010"));
    node.allow_all();
    let main = container.start();
    while main.receive() != Message::Health(true) {}
    let script =
        "exec 2>&-; rm /.nova-shim || mv /.nova-shim /x || chmod 0 /.nova-shim || chroot / true || echo refused";
    assert_eq!(container.shell(script).success(), "refused\n");

    let execs: Vec<_> = node.calls().into_iter().filter_map(|call| call.exec).collect();
    let digest = sha256(installed("busybox").to_str().unwrap());
    for argument in [IDLE, "true", script] {
        let exec = execs.iter().find(|exec| exec.arguments.last().unwrap() == argument.as_bytes()).expect(argument);
        assert_eq!((&exec.files[0].path[..], exec.files[0].sha256), (&b"/bin/busybox"[..], Some(digest)));
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn rejects_dynamically_linked_shim() {
    let mut container = Container::new("true");
    container.guest.config["syscalls"] = json!(true);
    container.guest.config["shim"] = json!(installed("id"));
    container.run().expect_error(125, "dynamically linked");
}

#[test]
fn rejects_forwarder_in_own_pid_namespace() {
    let socket = format!("@nova-impostor-{}", std::process::id());
    let uid = nix::unistd::geteuid().to_string();
    let _impostor = UnixListener::bind_addr(&abstract_address(&socket).unwrap()).unwrap();
    let args = ["exec", "--socket", &socket, "--forwarder-uid", &uid, "--forwarder-outside", "--", "true"];
    let output = combined_output(&Command::new(SHIM).args(args).output().unwrap());
    assert!(output.contains("of this container"), "{output}");
}
