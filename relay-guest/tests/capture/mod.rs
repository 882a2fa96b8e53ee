//! Transparent capture, with a real `nova-init` and relay in namespaces, a real supervisor and unmodified clients.

mod clients;
mod dns;
mod tcp;
mod udp;

use std::os::unix::fs::symlink;
use std::process::Child;

use nova_testkit::programs::PYTHON;
use nova_testkit::{Node, NodeOptions, POD_X, boot_token};
use serde_json::json;

use crate::common::process_guest::{ProcessGuest, expect_exit};

const RULES: &str = "
  - {id: udp, tenant: t, from: {workload: x}, to: {external: tcp.test, port: 8125, protocol: udp, addresses: [NET.80/32]}}
  - {id: ntp, tenant: t, from: {workload: x}, to: {external: tcp.test, port: 123, protocol: udp, addresses: [NET.80/32]}}
  - {id: gone, tenant: t, from: {workload: x}, to: {external: gone.test, port: 80}}
";
/// Definitions for the Python scripts.
const PRELUDE: &str = "
import errno, os, socket, struct, sys, time
socket.setdefaulttimeout(30)
def error_of(call, *args):
    try: call(*args)
    except OSError as error: return errno.errorcode[error.errno]
def connect(*address): return socket.create_connection(address)
def udp(*address):
    s = socket.socket(type=socket.SOCK_DGRAM); s.connect(address); return s
def read_all(s): return b''.join(iter(lambda: s.recv(1 << 16), b''))
";

fn options() -> NodeOptions {
    NodeOptions { half_close: false, ..NodeOptions::default() }.with_rules(RULES)
}

/// The guest of workload `x`, with capture and without proxy variables.
struct CaptureGuest(ProcessGuest);

impl CaptureGuest {
    fn new(node: &Node, command: &[&str]) -> Self {
        let mut guest = ProcessGuest::shell("");
        let socket = node.dir.path().join("guests").join(POD_X).join("v.sock_15001");
        symlink(socket, guest.path("host_15001")).unwrap();
        let resolver = nova_relay::relay::capture::RESOLVER;
        std::fs::write(guest.path("resolv.conf"), format!("nameserver {resolver}\noptions ndots:0\n")).unwrap();
        let path = std::env::var("PATH").unwrap();
        let dir = guest.path("");
        let env = ["/usr/bin/env", "-i", &format!("PATH={path}:/usr/sbin"), &format!("DIR={}", dir.display())];
        guest.config["command"] = json!([&env, command].concat());
        guest.config["boot_token"] = json!(format!("{:032x}", u128::from_be_bytes(boot_token(POD_X))));
        guest.config["capture"] = json!(true);
        Self(guest)
    }

    fn shell(node: &Node, script: &str) -> Self {
        Self::new(node, &["sh", "-ec", script])
    }

    fn python(node: &Node, script: &str) -> Self {
        Self::new(node, &[PYTHON, "-uc", &format!("{PRELUDE}{script}")])
    }

    fn start(&self) -> Child {
        let script = format!("mount --bind {} /etc/resolv.conf && exec \"$@\"", self.0.path("resolv.conf").display());
        self.0.start_under(&["unshare", "-Urnm", "sh", "-c", &script, "sh"])
    }

    /// Runs the guest and returns its stdout. Panics unless the app succeeds.
    #[track_caller]
    fn run(&self) -> String {
        expect_exit(self.start(), 0).0
    }
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn local_networking_matches_docker() {
    let node = Node::start_with(options());
    let script = "
server = socket.create_server(('::', 80), family=socket.AF_INET6, dualstack_ipv6=True)
connect('::1', 80); server.accept()
for address in '127.0.0.1', '::1', '10.64.3.11':
    assert error_of(connect, address, 81) == 'ECONNREFUSED', address
assert error_of(connect, '2001:db8::1', 80) in ('ENETUNREACH', 'EADDRNOTAVAIL')
found = socket.getaddrinfo('api.test', 80, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
assert [entry[4] for entry in found] == [('198.18.0.1', 80)], found

ping = socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP)
ping.connect(('api.test', 0)); ping.send(b'\\x08' + bytes(7))
assert error_of(ping.recv, 64) == 'EHOSTUNREACH'

# The script also plays the supervisor, which dials both ports.
loopback = socket.create_server(('127.0.0.1', 15006))
for listener, port in (server, b'80'), (loopback, b'15006'):
    host = socket.socket(socket.AF_UNIX); host.connect(os.environ['DIR'] + '/guest_15080')
    host.send(b'NOVR\\x01\\x10\\x00' + bytes([len(port)]) + bytes(15) + b'\\x11' + port)
    assert listener.accept()[1][0].endswith('192.0.0.8')
loopback.close()
socket.create_server(('0.0.0.0', 15006))
";

    let mut guest = CaptureGuest::python(&node, script);
    guest.0.config["ingress"] = json!([{"tcp": 80}, {"tcp": 15006}]);
    guest.run();
}
