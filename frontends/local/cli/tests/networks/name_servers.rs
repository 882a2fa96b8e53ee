//! Changes to the host's name servers while workloads run.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use nova_testkit::namespaces::ip;
use nova_testkit::oci::busybox;
use nova_testkit::programs::installed;
use nova_testkit::{wait_for_within, wait_until};

use crate::common::{Host, TIMEOUT, UPSTREAM};

/// Starts a server at `fe80::2%uplink`, the only one that knows `vpn.example.com`.
fn start_link_local_server(host: &Host) {
    ip("address add fe80::1/64 dev uplink nodad");
    host.internet_ip("address add fe80::2/64 dev eth0 nodad");

    // A query without the zone would take this route.
    ip("link add decoy up type veth peer name decoy-peer");
    ip("link set decoy-peer up");
    ip("route add fe80::/64 dev decoy metric 1");

    let link = host.output(host.internet(installed("ip")).args(["link", "show", "eth0"])).stdout;
    let (index, _) = link.split_once(':').unwrap();
    let mut server = host.internet("/mnt/bin/nova-lab");
    server.args(["dns", "--listen", &format!("[fe80::2%{index}]:53"), &format!("--record=vpn.example.com={UPSTREAM}")]);
    #[expect(clippy::zombie_processes, reason = "it ends with the PID namespace")]
    server.stdout(Stdio::null()).spawn().unwrap();
}

fn echoes(mut stream: &TcpStream) -> bool {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"x").is_ok() && stream.read_exact(&mut [0]).is_ok()
}

#[test]
#[ignore = "needs root and nova tools"]
fn change_keeps_connections() {
    let Some(host) = Host::enter(&change_keeps_connections) else { return };
    start_link_local_server(&host);
    let image = busybox().write(&host.dir().join("image"));
    let resolves = |name| host.try_nova(&format!("exec {name} wget -qO- http://vpn.example.com/")).code == Some(0);

    let mut connections = Vec::new();
    for (name, port, flag) in [("shared", 8001, ""), ("own", 8002, "--dedicated")] {
        let options = format!("--name {name} {flag} -p {port}:7 --allow vpn.example.com:80");
        host.nova(&format!("run -d --isolation container {options} {image} nc -ll -p 7 -e cat"));
        let connect = || TcpStream::connect(("127.0.0.1", port)).ok().filter(echoes);
        connections.push(wait_for_within(TIMEOUT, "the app echoes", connect));
        assert!(!resolves(name));
    }

    fs::write("/etc/resolv.conf", "nameserver fe80::2%uplink\n").unwrap();
    wait_until("both use the new server", || resolves("shared") && resolves("own"));
    assert!(host.try_nova("doctor --json").stdout.contains("fe80::2"));
    assert!(connections.iter().all(echoes));
}
