//! What one caller and one guest can make the supervisor hold: it lives on in a small address space, and others are served.
//!
//! Each attack is bytes that are written to many connections, of which nothing is ever read. The destination is in league with it.

mod attacks;
mod wire;

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nova_testkit::{self, A, App, Link, Node, Plan, RULES, Tls, Upstream, X, hello, is, token, until};

use self::attacks::{ATTACKS, Attack, Door, PLAIN, RPC};

/// What the supervisor may have of address space. Half of it is reserved for its threads before anybody calls.
const SPACE: u64 = 1 << 30;
/// An attack has had its effect after this long, whatever is still to come.
const LONGEST: Duration = Duration::from_secs(20);

fn plan() -> Plan {
    let plan = Plan::default()
        .with_port(&format!("{{name: plain, port: {PLAIN}, target_port: 18080, mode: tcp, protocol: http}}"))
        .with_port(&format!("{{name: rpc, port: {RPC}, target_port: 18051, mode: tcp, protocol: grpc}}"));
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
    Plan { rules: format!("{RULES}{rules}"), space: Some(SPACE), log: "warn", ..plan }
}

/// A node whose apps and destinations help an attack while there is one.
struct Scene {
    node: Node,
    under_attack: Arc<AtomicBool>,
    _outside: [Upstream; 2],
}

impl Scene {
    fn start() -> Self {
        nova_testkit::many_descriptors();
        let (node, under_attack) = (Node::with(plan()), Arc::new(AtomicBool::new(false)));
        let [app, web] = [(); 2].map(|()| Arc::clone(&under_attack));
        node.guest(A).serve(move |mut link: Link, _: &App| {
            // An error is the end of its caller.
            let _ = match link.target.contains("15432") {
                true => flood(&mut link),
                false => help(&mut link, &app),
            };
        });
        let outside = [
            Upstream::start(&format!("{}:8080", node.ip(80)), move |mut tcp| drop(help(&mut tcp, &web))),
            Upstream::start(&format!("{}:5432", node.ip(80)), |mut tcp| drop(flood(&mut tcp))),
        ];
        Self { node, under_attack, _outside: outside }
    }

    /// Opens the connections of an attack and writes, until nothing more is taken and the supervisor holds no more than before.
    /// On a busy machine that may be too early, which makes an attack weaker and no test fail.
    fn attack(&self, attack: &Attack) -> Vec<Attacker> {
        self.under_attack.store(true, Ordering::Relaxed);
        let (bytes, began) = ((attack.bytes)(), Instant::now());
        let mut attackers: Vec<_> =
            (0..attack.many).filter_map(|_| Attacker::at(&self.node, attack.door).ok()).collect();
        // What may be sent in HTTP/2 before the other side has said more.
        let (mut most, mut held, mut moved) = (60_000, 0, Instant::now());
        while moved.elapsed() < Duration::from_secs(1) && began.elapsed() < LONGEST && self.node.is_running() {
            let written: usize = attackers.iter_mut().map(|attacker| attacker.go_on(&bytes, most)).sum();
            let holds = self.held();
            if written > 0 || holds > held + (64 << 10) {
                (held, moved) = (holds, Instant::now());
            } else if moved.elapsed() > Duration::from_millis(300) {
                most = usize::MAX;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        attackers
    }

    /// Bytes that the supervisor holds for connections.
    fn held(&self) -> u64 {
        let ready = self.node.ask(&serde_json::json!({"op": "ready"}));
        ready
            .and_then(|ready| ready["memory"]["held"].as_u64())
            .unwrap_or_else(|| crate::pressure::resident(&self.node) << 10)
    }

    /// Another caller of the same workload, and a workload beside it.
    fn others_are_served(&self, meanwhile: &str) {
        let node = &self.node;
        let mut caller = nova_testkit::dial(&node.ip(98), &format!("{}:{PLAIN}", node.ip(21))).expect("connected");
        for _ in 0..3 {
            caller.write_all(b"GET /ok HTTP/1.1\r\nHost: a\r\n\r\n").expect("sent");
            let answer = nova_testkit::read_answer(&mut caller);
            assert_eq!(answer.map(|answer| answer.status).ok(), Some(200), "{meanwhile}: another caller");
        }
        let beside =
            Tls::connect(&node.ip(98), &format!("{}:{}", node.ip(31), nova_testkit::HTTPS), Some(&node.svid("x")));
        let answer = beside.expect("connected").ask("GET / HTTP/1.1\r\nHost: b.t.nova\r\n\r\n");
        assert_eq!(answer.status, 200, "{meanwhile}: another workload");
    }

    fn end_of_attack(&self) {
        self.under_attack.store(false, Ordering::Relaxed);
        until("the attackers are gone", || self.node.open("service-a") + self.node.open("x") == 0);
    }
}

/// Does what a path says, so that its callers' connections hold as much as they can. What it is sent it reads only in part.
fn help(link: &mut (impl Read + Write), under_attack: &AtomicBool) -> io::Result<()> {
    let mut begin = [0; 4096];
    loop {
        let read = link.read(&mut begin)?;
        let begin = String::from_utf8_lossy(&begin[..read]);
        match begin.split(' ').nth(1).unwrap_or_default() {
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

/// Reads nothing, and writes for as long as anything is taken.
fn flood(link: &mut impl Write) -> io::Result<()> {
    loop {
        link.write_all(&[b'x'; 64 * 1024])?;
    }
}

/// A connection of an attack, and how much of its bytes it has written.
struct Attacker {
    to: Socket,
    written: usize,
}

enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Attacker {
    fn at(node: &Node, door: Door) -> io::Result<Self> {
        let to = match door {
            Door::Port(port) => {
                let tcp = nova_testkit::dial(&node.ip(99), &format!("{}:{port}", node.ip(21)))?;
                // What waits is to wait in the supervisor, not in the kernel.
                socket2::SockRef::from(&tcp).set_send_buffer_size(64 * 1024)?;
                tcp.set_nonblocking(true)?;
                Socket::Tcp(tcp)
            }
            Door::Guest(kind, target) => {
                let mut unix = node.guest(X).try_connect()?;
                unix.write_all(&hello(kind, false, token(X), target))?;
                unix.set_nonblocking(true)?;
                Socket::Unix(unix)
            }
        };
        Ok(Self { to, written: 0 })
    }

    /// Writes what is taken now: how much. Nothing, too, when it was closed: that is one way to survive it.
    fn go_on(&mut self, bytes: &[u8], most: usize) -> usize {
        let rest = &bytes[self.written..bytes.len().min(most)];
        let written = match &mut self.to {
            Socket::Tcp(tcp) => tcp.write(rest),
            Socket::Unix(unix) => unix.write(rest),
        };
        let written = written.unwrap_or(0);
        self.written += written;
        written
    }
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn the_process_outlives_whatever_a_caller_and_a_guest_make_it_hold() {
    let scene = Scene::start();
    for attack in &ATTACKS {
        let attackers = scene.attack(attack);
        assert!(scene.node.is_running(), "{}: {}", attack.name, scene.node.log());
        scene.others_are_served(attack.name);
        drop(attackers);
        scene.end_of_attack();
    }
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn who_holds_most_is_refused_and_nobody_else() {
    let scene = Scene::start();
    let slow = ATTACKS.iter().find(|attack| attack.name == "an answer that nobody reads").expect("an attack");
    let _attackers = scene.attack(slow);
    let refused = |line: &serde_json::Value| line["reason"] == "limit_memory" || line["close"] == "limit_memory";
    until("some of it is refused", || {
        scene.others_are_served("a flood of answers");
        scene.node.audit().iter().any(refused)
    });
    let lines = scene.node.audit();
    let attacker = format!("{}:", scene.node.ip(99));
    assert!(lines.iter().filter(|line| refused(line)).all(|line| {
        is(line, &[("workload", "service-a")]) && line["src"].as_str().is_none_or(|src| src.starts_with(&attacker))
    }));
}
