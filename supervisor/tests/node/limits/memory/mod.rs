//! Memory exhaustion attacks by one client or guest. The supervisor must survive in a small address space and keep
//! serving others.
//!
//! Each attack writes a payload to many connections and never reads. The upstream colludes with the attacker.

mod attacks;
mod closing;
mod payloads;

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nova_testkit::{
    AppLog, GuestStream, HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, TlsClient, Upstream, boot_token, encode_hello,
    has_fields, read_response, wait_until,
};

use self::attacks::{ATTACKS, Attack, EntryPoint, GRPC_PORT, HTTP_PORT};

/// Address space limit for the supervisor, in bytes. Its threads reserve half of it at startup.
const ADDRESS_SPACE_LIMIT: u64 = 1 << 30;
/// Time after which an attack counts as complete, even if its payload is not fully written.
const MAX_ATTACK_DURATION: Duration = Duration::from_secs(20);

fn options() -> NodeOptions {
    let options = NodeOptions::default()
        .with_port(&format!("{{name: plain, port: {HTTP_PORT}, target_port: 18080, mode: tcp, protocol: http}}"))
        .with_port(&format!("{{name: rpc, port: {GRPC_PORT}, target_port: 18051, mode: tcp, protocol: grpc}}"));
    let rules = "  - id: outside-to-a-plain
    tenant: t
    from: {cidr: NET.96/28}
    to: {workload: service-a, port: plain}
    http: {methods: [GET, POST], paths: ['/**']}
    upgrade: [websocket]
  - id: outside-to-a-rpc
    tenant: t
    from: {cidr: NET.96/28}
    to: {workload: service-a, port: rpc}
    grpc: {services: [orders.v1.Orders], methods: [Get]}
  - id: x-to-b
    tenant: t
    from: {workload: x}
    to: {workload: b, port: https}
    http: {methods: [GET], paths: ['/**']}
";
    NodeOptions { max_address_space: Some(ADDRESS_SPACE_LIMIT), log: "warn", ..options.with_rules(rules) }
}

/// A node whose app and upstreams collude with the attacker during an attack.
struct Fixture {
    node: Node,
    under_attack: Arc<AtomicBool>,
    _upstreams: [Upstream; 2],
}

impl Fixture {
    fn start() -> Self {
        nova_testkit::raise_fd_limit();
        let node = Node::start_with(options());

        let under_attack = Arc::new(AtomicBool::new(false));
        let [app_flag, upstream_flag] = [(); 2].map(|()| Arc::clone(&under_attack));
        node.guest(POD_A).serve(move |mut link: GuestStream, _: &AppLog| {
            // An error only means that the client has gone.
            let _ = match link.target.contains("15432") {
                true => flood(&mut link),
                false => collude(&mut link, &app_flag),
            };
        });

        let upstreams = [
            Upstream::start(&node.addr(80, 8080), move |mut tcp| drop(collude(&mut tcp, &upstream_flag))),
            Upstream::start(&node.addr(80, 5432), |mut tcp| drop(flood(&mut tcp))),
        ];
        Self { node, under_attack, _upstreams: upstreams }
    }

    /// Opens the attack's connections and writes until the sockets are full and the supervisor's memory stops growing.
    ///
    /// On a loaded machine this may stop early, which weakens the attack but fails no test.
    fn launch(&self, attack: &Attack) -> Vec<Attacker> {
        self.under_attack.store(true, Ordering::Relaxed);
        let bytes = (attack.payload)();
        let start = Instant::now();
        let mut attackers: Vec<_> =
            (0..attack.connections).filter_map(|_| Attacker::connect(&self.node, attack.entry).ok()).collect();

        // Stay within the initial HTTP/2 window at first.
        let mut max_offset = 60_000;
        let mut held = 0;
        let mut last_progress = Instant::now();
        while last_progress.elapsed() < Duration::from_secs(1)
            && start.elapsed() < MAX_ATTACK_DURATION
            && self.node.is_running()
        {
            let written: usize = attackers.iter_mut().map(|attacker| attacker.write_more(&bytes, max_offset)).sum();
            let held_now = self.held_bytes();
            if written > 0 || held_now > held + (64 << 10) {
                held = held_now;
                last_progress = Instant::now();
            } else if last_progress.elapsed() > Duration::from_millis(300) {
                max_offset = usize::MAX;
            }

            std::thread::sleep(Duration::from_millis(10));
        }

        attackers
    }

    /// Returns the number of bytes that the supervisor holds for connections.
    fn held_bytes(&self) -> u64 {
        let ready = self.node.admin(&serde_json::json!({"op": "ready"}));
        ready
            .and_then(|ready| ready["memory"]["held"].as_u64())
            .unwrap_or_else(|| crate::limits::pressure::resident_kib(&self.node) << 10)
    }

    /// Asserts that another client of the attacked workload and a client of a neighbouring workload are served.
    fn assert_others_served(&self, context: &str) {
        let node = &self.node;
        let mut client = nova_testkit::dial(&node.ip(98), &node.addr(21, HTTP_PORT)).unwrap();
        for _ in 0..3 {
            client.write_all(b"GET /ok HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
            let response = read_response(&mut client);
            assert_eq!(response.map(|response| response.status).ok(), Some(200), "{context}: another client");
        }

        let neighbour = TlsClient::connect(&node.ip(98), &node.addr(31, HTTPS_PORT), Some(&node.svid("x")));
        let response = neighbour.unwrap().round_trip("GET / HTTP/1.1\r\nHost: b.t.nova\r\n\r\n");
        assert_eq!(response.status, 200, "{context}: another workload");
    }

    fn end_attack(&self) {
        self.under_attack.store(false, Ordering::Relaxed);
        wait_until("the attackers are gone", || {
            self.node.open_connections("service-a") + self.node.open_connections("x") == 0
        });
    }
}

/// Serves requests so as to maximize the supervisor's memory use. The path selects the behaviour, and requests are read
/// only in part.
fn collude(link: &mut (impl Read + Write), under_attack: &AtomicBool) -> io::Result<()> {
    let mut request = [0; 4096];
    loop {
        let read = link.read(&mut request)?;
        let request = String::from_utf8_lossy(&request[..read]);
        match request.split(' ').nth(1).unwrap_or_default() {
            "/head" => {
                let large = "y".repeat(60_000);
                link.write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX: {large}\r\n\r\n").as_bytes())?;
            }
            "/endless" => {
                link.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 100000000\r\n\r\n")?;
                return flood(link);
            }
            "/socket" => {
                link.write_all(
                    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                      Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n",
                )?;
                return flood(link);
            }
            "/ok" | "/" => link.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")?,
            _ => {
                while under_attack.load(Ordering::Relaxed) && read > 0 {
                    std::thread::sleep(Duration::from_millis(20));
                }
                return Ok(());
            }
        }
    }
}

/// Writes until the connection fails, without ever reading.
fn flood(link: &mut impl Write) -> io::Result<()> {
    loop {
        link.write_all(&[b'x'; 64 * 1024])?;
    }
}

/// One attacking connection and its offset in the payload.
struct Attacker {
    socket: Box<dyn Write>,
    written: usize,
}

impl Attacker {
    fn connect(node: &Node, entry: EntryPoint) -> io::Result<Self> {
        let socket: Box<dyn Write> = match entry {
            EntryPoint::Port(port) => {
                let tcp = nova_testkit::dial(&node.ip(99), &node.addr(21, port))?;
                // Keep the send buffer small so that data queues in the supervisor rather than in the kernel.
                socket2::SockRef::from(&tcp).set_send_buffer_size(64 * 1024)?;
                tcp.set_nonblocking(true)?;
                Box::new(tcp)
            }
            EntryPoint::Guest(kind, target) => {
                let mut unix = node.guest(POD_X).try_connect()?;
                unix.write_all(&encode_hello(kind, false, boot_token(POD_X), target))?;
                unix.set_nonblocking(true)?;
                Box::new(unix)
            }
        };
        Ok(Self { socket, written: 0 })
    }

    /// Writes as much as the socket accepts and returns the count. Returns 0 if the supervisor closed the connection,
    /// which is a valid defence.
    fn write_more(&mut self, bytes: &[u8], max_offset: usize) -> usize {
        let remaining = &bytes[self.written..bytes.len().min(max_offset)];
        let written = self.socket.write(remaining).unwrap_or(0);
        self.written += written;
        written
    }
}

#[test]
#[ignore = "variants: needs a free CPU core"]
fn survives_memory_exhaustion_attacks() {
    let fixture = Fixture::start();
    for attack in &ATTACKS {
        let attackers = fixture.launch(attack);
        assert!(fixture.node.is_running(), "{}: {}", attack.name, fixture.node.log());
        fixture.assert_others_served(attack.name);
        drop(attackers);
        fixture.end_attack();
    }
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn sheds_only_largest_consumer() {
    let fixture = Fixture::start();
    let unread_response = ATTACKS.iter().find(|attack| attack.name == "unread response").unwrap();
    let _attackers = fixture.launch(unread_response);

    let hit_memory_limit =
        |record: &serde_json::Value| record["reason"] == "limit_memory" || record["close"] == "limit_memory";
    wait_until("the memory limit is hit", || {
        fixture.assert_others_served("response flood");
        fixture.node.audit_records().iter().any(hit_memory_limit)
    });

    let records = fixture.node.audit_records();
    let attacker = format!("{}:", fixture.node.ip(99));
    assert!(records.iter().filter(|record| hit_memory_limit(record)).all(|record| {
        has_fields(record, &[("workload", "service-a")])
            && record["src"].as_str().is_none_or(|src| src.starts_with(&attacker))
    }));
}
