//! Captured UDP flows.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::sync::mpsc;

use nova_testkit::{Node, TIMEOUT, has_fields};
use serde_json::json;

use super::{CaptureGuest, options};
use crate::common::process_guest::expect_exit;

/// Answers each datagram with the result of `respond`, and returns a channel of the datagrams.
fn start_server(address: &str, respond: fn(&[u8]) -> Vec<u8>) -> mpsc::Receiver<Vec<u8>> {
    let socket = UdpSocket::bind(address).unwrap();
    socket2::SockRef::from(&socket).set_recv_buffer_size(1 << 20).unwrap();

    let (tx, received) = mpsc::channel();
    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok((length, peer)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&respond(&buffer[..length]), peer);
            let _ = tx.send(buffer[..length].to_vec());
        }
    });

    received
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn relays_datagrams_of_any_size() {
    let node = Node::start_with(options());
    start_server(&node.addr(80, 8125), <[u8]>::to_vec);

    let script = "
s = udp('tcp.test', 8125)
for size in 0, 1, 1473, 65507:
    data = os.urandom(size); s.send(data)
    assert s.recv(1 << 16) == data, size
";

    CaptureGuest::python(&node, script).run();
    node.expect_record(&[("kind", "close"), ("rule", "udp"), ("close", "done")]);
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn reports_and_caches_denial() {
    let node = Node::start_with(options());
    let script = "
for _ in range(20):
    s = udp('tcp.test', 9); s.send(b'x')
    assert error_of(s.recv, 1) == 'ECONNREFUSED'
";

    CaptureGuest::python(&node, script).run();
    node.wait_idle(&["x"]);
    let denials = || node.audit_matching(|record| has_fields(record, &[("kind", "request"), ("reason", "no_grant")]));
    nova_testkit::wait_until("the denial is audited", || !denials().is_empty());
    assert!(denials().len() < 20, "every datagram was decided");
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn recovers_from_revocation() {
    let node = Node::start_with(options());
    let received = start_server(&node.addr(80, 8125), <[u8]>::to_vec);

    let script = "
s = udp('tcp.test', 8125); s.settimeout(0.2)
def wait_for(expected):
    deadline = time.time() + 30
    while time.time() < deadline:
        try: s.send(b'x'); s.recv(1); outcome = 'echo'
        except OSError as error: outcome = error.errno
        if outcome == expected: return
        time.sleep(0.02)
    sys.exit(f'never saw {expected}')
wait_for('echo')
wait_for(errno.ECONNREFUSED); open(os.environ['DIR'] + '/refused', 'w')
wait_for('echo')
";

    let guest = CaptureGuest::python(&node, script);
    let child = guest.start();

    for _ in 0..2 {
        received.recv_timeout(TIMEOUT).unwrap();
    }

    node.publish(&options().edit_rule("udp", json!({"to": {"port": 1}})).rules);
    nova_testkit::wait_until("the app is refused", || guest.0.path("refused").exists());
    node.publish(&options().rules);
    expect_exit(child, 0);
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn opens_more_flows_than_supervisor_allows_at_once() {
    let node = Node::start_with(options());
    start_server(&node.addr(80, 8125), <[u8]>::to_vec);

    let script = "
sockets = [udp('tcp.test', 8125) for _ in range(300)]
for s in sockets + sockets[:1]:
    s.send(b'x'); s.recv(1)
";
    CaptureGuest::python(&node, script).run();
}

#[test]
#[ignore = "needs root and interop tools (/dev/net/tun, python3-statsd, logger)"]
fn delivers_last_datagrams_after_app_exits() {
    let node = Node::start_with(options());
    let received = start_server(&node.addr(80, 8125), |_| Vec::new());

    let script = "
logger --udp --server tcp.test --port 8125 --rfc5424=notime,nohost --tag app started
exec /usr/bin/python3 -c 'import os, statsd
client = statsd.StatsClient(\"tcp.test\")
for n in range(100): client.gauge(\"jobs\", n)
os._exit(0)'";

    CaptureGuest::shell(&node, script).run();
    let mut expected: BTreeSet<_> = (0..100).map(|n| format!("jobs:{n}|g")).collect();
    expected.insert("<13>1 - - app - - - started".to_owned());
    let next = |_| String::from_utf8(received.recv_timeout(TIMEOUT).unwrap()).unwrap();
    assert_eq!((0..expected.len()).map(next).collect::<BTreeSet<_>>(), expected);
}

#[test]
#[ignore = "needs root and interop tools (/dev/net/tun, ntpdig, port 123)"]
fn ntp_client_gets_time() {
    let node = Node::start_with(options());
    // A stratum 1 server whose clock agrees with the client's (RFC 5905, section 7.3).
    start_server(&node.addr(80, 123), |request| {
        [&[0x24, 1, 4, 0xec][..], &[0; 8], b"GPS\0", &request[40..48].repeat(4)].concat()
    });
    let output = CaptureGuest::shell(&node, "ntpdig --timeout 30 tcp.test").run();
    assert!(output.contains("198.18.0.1 s1"), "{output}");
}
