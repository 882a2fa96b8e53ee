//! Captured TCP connections.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::mpsc;
use std::time::Duration;

use nova_proto::frame::Framing;
use nova_proto::hello::{Hello, HelloKind};
use nova_testkit::{Node, POD_X, TIMEOUT, Upstream, boot_token, has_fields, wait_until};
use serde_json::json;
use socket2::SockRef;

use super::{CaptureGuest, options};
use crate::common::process_guest::expect_exit;

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn relays_bulk_data_and_half_close() {
    let node = Node::start_with(options());
    // The server speaks first, and echoes only after the client's half-close.
    let _upstream = Upstream::start(&node.addr(80, 5432), |mut stream| {
        stream.write_all(b"hello").unwrap();
        let mut data = Vec::new();
        stream.read_to_end(&mut data).unwrap();
        stream.write_all(&data).unwrap();
    });

    let script = "
s = connect('TCP.test', 5432)
assert s.getpeername() == (socket.gethostbyname('tcp.test'), 5432) and s.getsockname()[0] == '10.64.3.11'
assert s.recv(5) == b'hello'
data = b'x' + os.urandom(8 << 20)
s.sendall(data); s.shutdown(socket.SHUT_WR)
assert read_all(s) == data
";

    CaptureGuest::python(&node, script).run();
    node.expect_record(&[("kind", "open"), ("rule", "x-to-tcp"), ("dest_host", "tcp.test")]);
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn connect_fails_with_fitting_errno() {
    let node = Node::start_with(options());
    let script = "
for address in ('denied.test', 80), ('203.0.113.9', 80), ('tcp.test', 5432), ('gone.test', 80), ('198.18.9.9', 80):
    print(error_of(connect, *address))
";
    let errors = CaptureGuest::python(&node, script).run();
    assert_eq!(errors, "ECONNREFUSED\nECONNREFUSED\nECONNREFUSED\nEHOSTUNREACH\nEHOSTUNREACH\n");
    for host in ["denied.test", "203.0.113.9"] {
        node.expect_record(&[("kind", "request"), ("reason", "no_grant"), ("dest_host", host)]);
    }

    let mut guest = CaptureGuest::python(&node, "print(error_of(connect, 'tcp.test', 5432))");
    guest.0.config["host_ports"] = json!([15002]);
    assert_eq!(guest.run(), "ENETUNREACH\n", "without a supervisor");
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn passes_resets_in_both_directions() {
    let node = Node::start_with(options());
    let (tx, results) = mpsc::channel();
    let _upstream = Upstream::start(&node.addr(80, 5432), move |mut stream| {
        let mut command = [0];
        stream.read_exact(&mut command).unwrap();
        if command == *b"r" {
            return SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
        }
        stream.write_all(b"!").unwrap();
        tx.send(stream.read(&mut command).map_err(|error| error.kind())).unwrap();
    });

    let script = "
s = connect('tcp.test', 5432); s.send(b'r')
assert error_of(s.recv, 1) == 'ECONNRESET'
s = connect('tcp.test', 5432); s.send(b'w'); s.recv(1)
s.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 0)); s.close()
";

    CaptureGuest::python(&node, script).run();
    assert_eq!(results.recv_timeout(TIMEOUT).unwrap(), Err(std::io::ErrorKind::ConnectionReset));
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn delivers_last_bytes_after_app_exits() {
    let node = Node::start_with(options());
    let (tx, lengths) = mpsc::channel();
    let _upstream = Upstream::start(&node.addr(80, 5432), move |mut stream| {
        tx.send(std::io::copy(&mut stream, &mut std::io::sink()).ok()).unwrap();
    });
    CaptureGuest::python(&node, "s = connect('tcp.test', 5432); s.sendall(b'x' * (16 << 20)); os._exit(0)").run();
    assert_eq!(lengths.recv_timeout(TIMEOUT).unwrap(), Some(16 << 20));
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn delivers_last_response_after_app_exits() {
    let node = Node::start_with(options());
    let script = "
server = socket.create_server(('', 80)); open(os.environ['DIR'] + '/listening', 'w')
client = server.accept()[0]; client.sendall(b'x' * (16 << 20)); os._exit(0)
";

    let mut guest = CaptureGuest::python(&node, script);
    guest.0.config["ingress"] = json!([{"tcp": 80}]);
    let child = guest.start();
    wait_until("the app listens", || guest.0.path("listening").exists());
    let mut host = UnixStream::connect(guest.0.path("guest_15080")).unwrap();
    let hello = Hello { kind: HelloKind::Tcp, framing: Framing::Raw, token: boot_token(POD_X), target: "80".into() };
    host.write_all(&hello.encode().unwrap()).unwrap();
    assert_eq!(std::io::copy(&mut host, &mut std::io::sink()).unwrap(), 1 + (16 << 20));
    expect_exit(child, 0);
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn holds_syn_until_budget_allows() {
    let node = Node::start_with(options());
    let _upstream = Upstream::start(&node.addr(80, 5432), |mut stream| drop(stream.read(&mut [0])));

    let script = "
first = connect('tcp.test', 5432)
second = socket.socket(); second.setblocking(False); second.connect_ex(first.getpeername())
# The third field of TCP_INFO counts retransmissions.
while second.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[2] == 0:
    assert error_of(second.getpeername) == 'ENOTCONN'
    time.sleep(0.05)
first.close()
second.settimeout(30); second.send(b'x'); read_all(second)
";

    let mut guest = CaptureGuest::python(&node, script);
    guest.0.config["max_connections"] = json!(1);
    guest.run();
    node.wait_idle(&["x"]);
    node.wait_for_records(2, |record| has_fields(record, &[("kind", "open"), ("rule", "x-to-tcp")]));
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn resets_direct_connection_to_listener() {
    let node = Node::start_with(options());
    let script = "assert error_of(lambda: connect('192.0.0.8', 15006).recv(1)) == 'ECONNRESET'";
    CaptureGuest::python(&node, script).run();
}

#[test]
#[ignore = "needs root and interop tools (/dev/net/tun, curl, BusyBox, Node.js)"]
fn stock_clients_need_no_proxy() {
    let node = Node::start_with(options());
    let upstream = Upstream::http(&node.addr(80, 8080));

    let script = r#"
curl -fsS http://plain.test:8080/curl
busybox wget -qO- http://plain.test:8080/busybox
node -e 'require("http").get("http://plain.test:8080/node", response => response.resume())'
test "$(curl -so /dev/null -w '%{http_code}' -X DELETE http://plain.test:8080/denied)" = 403
"#;

    CaptureGuest::shell(&node, script).run();
    let paths: Vec<_> = upstream.received().iter().map(|head| head.split(' ').nth(1).unwrap().to_owned()).collect();
    assert_eq!(paths, ["/curl", "/busybox", "/node"]);
}
