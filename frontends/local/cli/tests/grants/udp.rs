//! UDP and DNS records with stock clients.

use std::fs;

use nova_testkit::oci::{self, Layer};
use nova_testkit::wait_until;

use crate::common::Host;

/// Logs the datagrams to the statsd and syslog ports, and answers NTP requests (RFC 5905) as a stratum 2 server.
const SERVER: &str = r#"
import select, socket, sys
sockets = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(4)]
for server, port in zip(sockets, [123, 514, 8125, 9999]):
    server.bind(("", port))
with open(sys.argv[1], "wb", buffering=0) as log:
    while True:
        for server in select.select(sockets, [], [])[0]:
            datagram, client = server.recvfrom(2048)
            if server is sockets[0]:
                server.sendto(b"\x24\x02" + bytes(22) + datagram[40:48] * 3, client)
            else:
                log.write(datagram + b"\n")
"#;

const CLIENTS: &str = r#"
/usr/bin/busybox nslookup -type=TXT secret.other.example.com >/dev/null
/usr/bin/busybox nslookup -type=SRV _stats._udp.api.example.com >/dev/null
logger --udp --server api.example.com --port 9999 denied
logger --udp --server api.example.com --port 514 logged
python3 -c '
import ntplib, statsd
print("stratum", ntplib.NTPClient().request("api.example.com", port=123, timeout=120).stratum)
statsd.StatsClient("api.example.com").incr("jobs")
'
"#;

#[test]
#[ignore = "needs root and nova tools"]
fn stock_clients_reach_only_granted_ports() {
    let Some(host) = Host::enter(&stock_clients_reach_only_granted_ports) else { return };
    let log = host.internet_dir().join("datagrams");
    #[expect(clippy::zombie_processes, reason = "it ends with the PID namespace")]
    host.internet("/usr/bin/python3").args(["-c", SERVER]).arg(&log).spawn().unwrap();
    wait_until("the server listens", || log.exists());
    // The clients come from the host's `/usr`.
    let layer = Layer::new().symlink("lib", "usr/lib").symlink("lib64", "usr/lib64").file("clients", 0o644, CLIENTS);
    let image = oci::Image::new().layer(layer).write(&host.dir().join("image"));
    let allow = [123, 514, 8125].map(|port| format!("--allow udp://api.example.com:{port}")).join(" ");
    let output = host.nova(&format!("run --rm --isolation container -v /usr:/usr:ro {allow} {image} sh /clients"));
    assert_eq!(output, "stratum 2\n");

    let received = || fs::read_to_string(&log).unwrap();
    wait_until("the last datagram arrives", || received().contains("jobs:1|c\n"));
    assert!(received().contains("logged\n") && !received().contains("denied"), "{}", received());
    let queries = host.dns_queries();
    assert!(queries.contains("_stats._udp.api.example.com") && !queries.contains("secret"), "{queries}");
}
