//! Tests the network that `nova-init` sets up for an app: dependencies, egress sockets and ping. The test acts as the
//! host.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc;

use nova_proto::frame::Framing;
use nova_proto::hello::{Hello, HelloKind};
use nova_proto::icmp::{Echo, MESSAGE_LEN, Message};
use nova_testkit::TIMEOUT;
use serde_json::json;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use crate::common::process_guest::{APP_ENV, ProcessGuest, expect_exit};
use crate::common::{Host, TOKEN, pattern, read_exact};

const WORKLOAD: Ipv4Addr = Ipv4Addr::new(10, 64, 3, 11);
/// A documentation address (RFC 5737). The test replies to pings on its behalf.
const REMOTE_IP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);
const MAX_PAYLOAD_LEN: usize = 1472;

fn guest(script: &str) -> ProcessGuest {
    let mut guest = ProcessGuest::shell(script);
    guest.config["framed"] = json!(false);
    guest.config["hosts_file"] = json!(guest.path("hosts"));
    guest.config["egress_dir"] = json!(guest.path("egress"));

    guest.config["dependencies"] = json!([
        {"host": "db.t.nova", "port": 443, "guest_ip": "127.0.1.1"},
        {"host": "other.t.nova", "port": 443, "guest_ip": "127.0.1.2"},
        {"host": "mail.t.nova", "port": 25, "guest_ip": "127.0.1.3", "socket": "mail.sock"},
    ]);

    guest
}

/// Responds to the first line of each connection with the hello's target. Returns a channel of the received hellos and
/// lines.
fn spawn_line_responder(mut host: Host) -> mpsc::Receiver<(Hello, String)> {
    let (tx, received) = mpsc::channel();
    std::thread::spawn(move || {
        loop {
            let (hello, stream) = host.accept();
            let mut line = String::new();
            BufReader::new(&stream).read_line(&mut line).unwrap();

            let body = format!("you reached {}\n", hello.target);
            let response = match line.starts_with("GET ") {
                true => format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len()),
                false => body,
            };

            (&stream).write_all(response.as_bytes()).unwrap();
            if tx.send((hello, line)).is_err() {
                return;
            }
        }
    });

    received
}

#[test]
#[ignore = "needs user namespaces and interop tools (bash)"]
fn routes_dependencies_on_shared_low_ports() {
    let script = r#"
        for to in db.t.nova:443 other.t.nova:443 mail.t.nova:25; do
            ip=$(awk -v host="${to%:*}" '$2 == host { print $1 }' "$DIR/hosts")
            exec 3<>"/dev/tcp/$ip/${to#*:}" || exit 1
            echo "to $to" >&3; read -r reply <&3; echo "$reply"; exec 3>&-
        done"#;

    let mut guest = guest(script);
    guest.config["command"][0] = json!("/bin/bash");

    let received = spawn_line_responder(Host::bind(&guest.path("host_15001")));
    let (stdout, _) = guest.expect_exit(0);
    for target in ["db.t.nova:443", "other.t.nova:443", "mail.t.nova:25"] {
        let (hello, line) = received.recv_timeout(TIMEOUT).unwrap();
        assert_eq!((hello.kind, hello.target.as_str()), (HelloKind::Dependency, target));
        assert_eq!(line, format!("to {target}\n"));
        assert!(stdout.contains(&format!("you reached {target}\n")), "{stdout}");
    }
}

#[test]
#[ignore = "needs user namespaces and interop tools (curl)"]
fn exposes_egress_sockets_in_read_only_dir() {
    let script = r#"
        stat -c '%n %a %F' "$DIR/egress" "$DIR/egress"/*; echo "$NOVA_EGRESS_SOCKET"
        for name in egress.sock db.t.nova_443.sock other.t.nova_443.sock mail.sock; do
            curl -sS --noproxy '*' --max-time 20 --unix-socket "$DIR/egress/$name" "http://localhost/$name" || exit 1
        done"#;

    let guest = guest(script);
    let received = spawn_line_responder(Host::bind(&guest.path("host_15001")));
    let (stdout, _) = guest.expect_exit(0);
    let dir = guest.path("egress").display().to_string();
    assert!(stdout.contains(&format!("{dir} 755 directory\n")), "{stdout}");
    assert!(stdout.contains(&format!("\n{dir}/egress.sock\n")), "NOVA_EGRESS_SOCKET: {stdout}");

    for (name, kind, target) in [
        ("egress.sock", HelloKind::Unix, "egress.sock"),
        ("db.t.nova_443.sock", HelloKind::Dependency, "db.t.nova:443"),
        ("other.t.nova_443.sock", HelloKind::Dependency, "other.t.nova:443"),
        ("mail.sock", HelloKind::Dependency, "mail.t.nova:25"),
    ] {
        assert!(stdout.contains(&format!("{dir}/{name} 666 socket\n")), "{stdout}");
        let (hello, line) = received.recv_timeout(TIMEOUT).unwrap();
        assert_eq!((hello.kind, hello.target.as_str()), (kind, target));
        assert_eq!(line, format!("GET /{name} HTTP/1.1\r\n"));
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn ingress_uses_non_loopback_source() {
    let addresses = [(Ipv4Addr::UNSPECIFIED, 8001), (WORKLOAD, 8002), (Ipv4Addr::LOCALHOST, 8003)];
    if std::env::var_os(APP_ENV).is_none() {
        let mut guest = guest("");
        guest.use_test_as_app();
        guest.config["ingress"] = addresses.iter().map(|(_, port)| json!({"tcp": port})).collect();
        let (stdout, _) = guest.expect_exit(0);
        return assert!(stdout.contains("1 passed"), "{stdout}");
    }

    // Inside the guest, this process plays both the app and the host.
    let link = PathBuf::from(std::env::var_os("DIR").unwrap()).join("guest_15080");
    for (ip, port) in addresses {
        let app = TcpListener::bind((ip, port)).unwrap();
        let mut host = UnixStream::connect(&link).unwrap();
        let hello = Hello { kind: HelloKind::Tcp, framing: Framing::Raw, token: TOKEN, target: port.to_string() };
        host.write_all(&hello.encode().unwrap()).unwrap();
        assert_eq!(read_exact(&host, 1), [0], "status for an app on {ip}");
        assert_eq!(app.accept().unwrap().1.ip(), Ipv4Addr::new(192, 0, 0, 8));
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn reaches_only_listed_loopback_ports() {
    if std::env::var_os(APP_ENV).is_none() {
        let mut guest = guest("");
        guest.use_test_as_app();
        guest.config["any_port"] = true.into();
        guest.config["loopback_ports"] = json!([8002]);
        let (stdout, _) = guest.expect_exit(0);
        return assert!(stdout.contains("1 passed"), "{stdout}");
    }

    let link = PathBuf::from(std::env::var_os("DIR").unwrap()).join("guest_15080");
    for (ip, port, is_reached) in
        [(Ipv4Addr::UNSPECIFIED, 8001, true), (Ipv4Addr::LOCALHOST, 8002, true), (Ipv4Addr::LOCALHOST, 8003, false)]
    {
        let _app = TcpListener::bind((ip, port)).unwrap();
        let mut host = UnixStream::connect(&link).unwrap();
        let hello = Hello { kind: HelloKind::Tcp, framing: Framing::Raw, token: TOKEN, target: port.to_string() };
        host.write_all(&hello.encode().unwrap()).unwrap();
        assert_eq!(read_exact(&host, 1) == [0], is_reached, "{ip}:{port}");
    }
}

fn require_tun() {
    File::options().read(true).write(true).open("/dev/net/tun").expect("this test requires access to /dev/net/tun");
}

fn guest_with_icmp(script: &str) -> ProcessGuest {
    let mut guest = guest(script);
    guest.config["icmp"] = true.into();
    guest
}

/// Replies twice to every echo request. Returns a channel of the requests, which closes when the guest exits.
fn spawn_ping_responder(mut host: Host) -> mpsc::Receiver<Echo> {
    let (tx, received) = mpsc::channel();
    std::thread::spawn(move || {
        let (hello, mut stream) = host.accept();
        assert_eq!((hello.kind, hello.target.as_str()), (HelloKind::Icmp, ""));

        let mut bytes = [0; MESSAGE_LEN];
        while stream.read_exact(&mut bytes).is_ok() {
            let Ok(Message::Request(echo)) = Message::parse(bytes) else {
                panic!("expected an echo request: {bytes:?}")
            };

            let reply = Message::Reply(echo).encode();

            // Also send a reply that matches no request.
            let unsolicited = Message::Reply(Echo { id: !echo.id, ..echo }).encode();
            let _ = stream.write_all(&[unsolicited, reply, reply].concat());
            let _ = tx.send(echo);
        }
    });

    received
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn unprivileged_app_can_ping() {
    if std::env::var_os(APP_ENV).is_some() {
        return run_ping_app();
    }

    require_tun();
    let mut guest = guest_with_icmp("");
    guest.use_test_as_app();
    let received = spawn_ping_responder(Host::bind(&guest.path("host_15001")));
    let (stdout, stderr) = guest.expect_exit(0);
    assert!(stdout.contains("app checks passed"), "{stdout}\n{stderr}");

    let echoes: Vec<Echo> = received.iter().collect();
    let sequences: Vec<u16> = echoes.iter().map(|echo| echo.sequence).collect();
    assert_eq!(sequences, [1, 2, 3, 4, 5, 7], "{echoes:?}");
    assert!(echoes.iter().all(|echo| echo.destination == REMOTE_IP), "{echoes:?}");
    assert!(stderr.contains("fragment="), "dropped packets should be counted: {stderr}");
}

/// Runs inside the guest as the app of `unprivileged_app_can_ping`.
fn run_ping_app() {
    let ping = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::ICMPV4)).unwrap();
    ping.set_read_timeout(Some(TIMEOUT)).unwrap();
    for (sequence, size) in (1..).zip([56, 0, 1, 1400, MAX_PAYLOAD_LEN]) {
        let payload = pattern(size);
        send_icmp(&ping, REMOTE_IP, 8, sequence, &payload);
        assert_eq!(receive_reply(&ping), (REMOTE_IP, sequence, payload), "{size} bytes");
    }
    // The kernel fragments this packet and the relay drops both fragments, so the next reply is for sequence 7.
    send_icmp(&ping, REMOTE_IP, 8, 6, &[0; MAX_PAYLOAD_LEN + 1]);
    send_icmp(&ping, REMOTE_IP, 8, 7, b"next");
    let reply = receive_reply(&ping);
    assert_eq!(reply, (REMOTE_IP, 7, b"next".to_vec()), "unexpected reply to a fragment, or duplicate reply");
    send_icmp(&ping, WORKLOAD, 8, 8, b"myself");
    assert_eq!(receive_reply(&ping), (WORKLOAD, 8, b"myself".to_vec()), "the guest kernel should reply locally");
    ping.send_to(&[13, 0, 0, 0, 0, 0, 0, 0], &sock_addr(REMOTE_IP, 0))
        .expect_err("ICMP types other than echo should be rejected");

    Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4)).expect_err("raw sockets should be denied");
    TcpStream::connect_timeout(&(REMOTE_IP, 80).into(), TIMEOUT).expect_err("direct TCP should fail");
    let udp = UdpSocket::bind("0.0.0.0:0").unwrap();
    udp.send_to(b"x", (REMOTE_IP, 53)).expect_err("direct UDP should fail");
    udp.connect((REMOTE_IP, 1025)).expect("iputils ping connects a UDP socket to find its source address");
    assert_eq!(udp.local_addr().unwrap().ip(), WORKLOAD);
    udp.send(b"x").expect("the relay should accept and drop the datagram");
    println!("app checks passed");
}

fn sock_addr(address: Ipv4Addr, port: u16) -> SockAddr {
    SockAddr::from(SocketAddr::from((address, port)))
}

fn send_icmp(ping: &Socket, address: Ipv4Addr, kind: u8, sequence: u16, payload: &[u8]) {
    let [high, low] = sequence.to_be_bytes();
    ping.send_to(&[&[kind, 0, 0, 0, 0, 0, high, low], payload].concat(), &sock_addr(address, 0)).unwrap();
}

fn receive_reply(mut ping: &Socket) -> (Ipv4Addr, u16, Vec<u8>) {
    let peer = ping.peek_sender().unwrap().as_socket().unwrap().ip();
    let IpAddr::V4(peer) = peer else { panic!("{peer}") };
    let mut message = vec![0; 2048];
    let length = ping.read(&mut message).unwrap();
    assert_eq!(message[..2], [0, 0], "expected an echo reply");
    (peer, u16::from_be_bytes([message[6], message[7]]), message[8..length].to_vec())
}

#[test]
#[ignore = "needs root and interop tools (/dev/net/tun, ping)"]
fn system_ping_works_in_guest() {
    Command::new("ping").arg("-V").output().expect("ping is not on PATH: run `cargo xtask test --ci`");
    require_tun();

    // Copy the binary to strip its file capabilities, which would make `execve` fail in a guest. All three requests are
    // sent at once (`-l 3`) with a long interval, because once it has a reply, ping waits at most one interval after
    // its last request.
    let script = "cp \"$(command -v ping)\" \"$DIR\" && exec \"$DIR/ping\" -c 3 -l 3 -i 20 -W 20 -s 1400 198.51.100.7";
    let guest = guest_with_icmp(script);
    let received = spawn_ping_responder(Host::bind(&guest.path("host_15001")));
    let (stdout, stderr) = guest.expect_exit(0);
    assert!(stdout.contains("3 received"), "{stdout}\n{stderr}");
    assert_eq!(received.iter().count(), 3);
}

#[test]
#[ignore = "needs root (/dev/net/tun)"]
fn reports_missing_tun_device() {
    let hide_tun = "mount -t tmpfs none /dev/net && exec \"$@\"";
    let guest = guest_with_icmp("true");
    let init = guest.start_under(&["unshare", "-Urnm", "sh", "-c", hide_tun, "sh"]);
    let (_, stderr) = expect_exit(init, 78);
    assert!(stderr.contains("CONFIG_TUN") && stderr.contains("icmp to false"), "{stderr}");
}
