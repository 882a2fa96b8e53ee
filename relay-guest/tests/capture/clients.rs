//! The addresses of inbound connections. Each script plays both the app and the supervisor.

use nova_testkit::Node;
use serde_json::json;

use super::{CaptureGuest, options};

const PRELUDE: &str = r"
def dial(target, status=0):
    host = socket.socket(socket.AF_UNIX); host.connect(os.environ['DIR'] + '/guest_15080')
    host.send(b'NOVR\x01\x10\x00' + bytes([len(target)]) + bytes(15) + b'\x11' + target.encode())
    assert host.recv(1)[0] == status, target
    return host
server = socket.create_server(('', 80))
";

#[track_caller]
fn run(script: &str) -> Node {
    let node = Node::start_with(options());
    let mut guest = CaptureGuest::python(&node, &format!("{PRELUDE}{script}"));
    guest.0.config["any_port"] = json!(true);
    guest.0.config["loopback_ports"] = json!([81]);
    guest.run();
    node
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn app_sees_client_address() {
    let node = run("
import threading
host = dial('80@10.1.2.3')
app, peer = server.accept()
assert (peer[0], app.getsockname()) == ('10.1.2.3', ('10.64.3.11', 80)), peer

assert error_of(socket.socket().bind, ('10.1.2.3', 0)) == 'EADDRNOTAVAIL'
assert error_of(connect, '10.1.2.3', 80) == 'ECONNREFUSED'

data = os.urandom(4 << 20)
def send(s): s.sendall(data); s.shutdown(socket.SHUT_WR)
for sender, receiver in (host, app), (app, host):
    threading.Thread(target=send, args=[sender]).start()
    assert read_all(receiver) == data
");
    node.expect_record(&[("reason", "no_grant"), ("dest_host", "10.1.2.3")]);
}

#[test]
#[ignore = "needs root and interop tools (/dev/net/tun, dig)"]
fn client_address_stays_dialable() {
    run("
import subprocess
host = dial('80@10.1.2.3')
assert subprocess.check_output('dig +short +tcp @10.1.2.3 localhost'.split()) == b'127.0.0.1\\n'
");
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn client_never_looks_local() {
    run("
for client in '127.0.0.1 0.0.0.0 0.1.2.3 10.64.3.11 192.0.0.8 198.18.0.1 224.0.0.1 255.255.255.255'.split():
    host = dial('80@' + client)
    app, peer = server.accept()
    assert (peer[0], app.getsockname()[0]) == ('192.0.0.8', '10.64.3.11'), client
");
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn client_address_opens_no_private_port() {
    run("
listed, private = (socket.create_server(('127.0.0.1', port)) for port in (81, 82))
host = dial('81@10.1.2.3')
assert listed.accept()[1][0] == '192.0.0.8'
for target in '82@10.1.2.3', '82@127.0.0.1', '15006@10.1.2.3', '15006@192.0.0.8':
    dial(target, status=1)
");
}
