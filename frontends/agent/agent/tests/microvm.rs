//! A microVM's hybrid socket accepts connections only once the guest can serve them.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_agent::pods::Phase;
use nova_proto::link::{GUEST_PORT, hybrid_connect};
use nova_testkit::{TIMEOUT, wait_for};

use crate::common::{Agent, placement};

#[test]
#[ignore = "needs root and QEMU"]
fn hides_socket_until_booted() {
    let (agent, _) = start_booting(&[]);
    assert_first_connection_succeeds(&agent);
}

#[test]
#[ignore = "needs root and QEMU"]
fn publishes_socket_after_agent_restart() {
    let (mut agent, qemu) = start_booting(&["--keep"]);
    // Pausing the guest keeps the first agent from finishing the job.
    kill(qemu, Signal::SIGSTOP).unwrap();
    agent.kill();
    assert!(agent.path("guests/a/v.sock.booting").exists(), "the guest was paused too late");

    kill(qemu, Signal::SIGCONT).unwrap();
    with_options(&["--keep"], |options| agent.respawn(&[], options));
    assert_first_connection_succeeds(&agent);
    assert_eq!(qemu_pid(&agent), qemu, "the guest was replaced instead of adopted");
}

/// Returns the agent and the pid of its only QEMU, which has just started.
fn start_booting(extra: &[&str]) -> (Agent, Pid) {
    let pod = placement("a", "10.64.3.11", "").replace("/nova/nova-lab, app", "/bin/sleep, \"600\"");
    let agent = with_options(extra, |options| Agent::start(&pod, options));
    let qemu = qemu_pid(&agent);
    (agent, qemu)
}

fn with_options<T>(extra: &[&str], start: impl FnOnce(&[&str]) -> T) -> T {
    let stage = std::env::var("NOVA_STAGE").expect("run this test with `cargo xtask test --ci`");
    let stage: serde_json::Value = serde_json::from_str(&stage).unwrap();
    let tool = |name: &str| stage[name].as_str().unwrap_or_else(|| panic!("{name} is not installed"));
    let (bin_dir, _) = env!("CARGO_BIN_EXE_nova-agent").rsplit_once('/').unwrap();

    let options = [
        ["--guests", "microvm"],
        ["--accel", "auto"],
        ["--guest-bin-dir", bin_dir],
        ["--qemu", tool("qemu")],
        ["--kernel", tool("kernel")],
        ["--modules", tool("modules")],
        ["--vhost-device-vsock", tool("vhost_device_vsock")],
    ];
    start(&[options.as_flattened(), extra].concat())
}

fn qemu_pid(agent: &Agent) -> Pid {
    let status = agent.until_in_phase("a", Phase::Pending);
    let (_, pid) = status.pods[0].status.pids.iter().find(|(name, _)| name == "qemu").unwrap();
    Pid::from_raw(i32::try_from(*pid).unwrap())
}

fn assert_first_connection_succeeds(agent: &Agent) {
    let mut stream = wait_for("the hybrid socket exists", || UnixStream::connect(agent.path("guests/a/v.sock")).ok());
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(hybrid_connect(GUEST_PORT).as_bytes()).expect("the socket appeared before the guest was ready");
    let mut response = String::new();
    BufReader::new(stream).read_line(&mut response).expect("the socket appeared before the guest was ready");
    assert!(response.starts_with("OK "), "the socket appeared before the guest was ready: {response:?}");
}
