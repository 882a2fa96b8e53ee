//! The node, with real relays in the guests of `x` and `service-a`, and an app behind the latter.
//!
//! ```text
//! app of x --> relay --> supervisor --> supervisor --> muxer --> relay --> app of service-a
//!                        callers ----------^
//! ```

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nova_testkit::muxer::target_ports;
use nova_testkit::relay::Relay;
use nova_testkit::{A, Node, Plan, RULES, X, many_descriptors, until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;

use super::calls::read_head;

/// A server certificate, for whoever has an address of the rule.
pub(crate) const EDGE: u16 = 9443;
/// The same without TLS.
pub(crate) const PLAIN: u16 = 8080;

/// What the muxers of VMMs carry for one guest; one more is closed.
const MUXER: usize = 1023;
/// As most servers ask for.
const BACKLOG: u32 = 128;

const MORE_RULES: &str = "
  - {id: outside-to-edge, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: edge}, http: {methods: [GET], paths: ['/v1/orders/**']}}
  - {id: outside-to-plain, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: plain}, http: {methods: [GET], paths: ['/v1/orders/**']}}
";

pub(crate) struct Stage {
    pub(crate) node: Node,
    relay: Relay,
    _alone: MutexGuard<'static, ()>,
}

/// One at a time: both ends of thousands of connections are in this process, which may have so many descriptors.
static ALONE: Mutex<()> = Mutex::new(());

impl Stage {
    pub(crate) fn start() -> Self {
        let alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
        many_descriptors();
        let (http, echo) = apps();
        let (to_http, to_echo) = (json!({"target_port": http}), json!({"target_port": echo}));
        let plan = Plan::default()
            .edit_endpoint("service-a", json!({"ports": {"https": to_http, "raw": to_echo, "wrapped": to_echo}}))
            .edit_endpoint("b", json!({"ports": {"https": to_http}}))
            .with_port(&format!("{{name: edge, port: {EDGE}, target_port: {http}, mode: tls, protocol: http}}"))
            .with_port(&format!("{{name: plain, port: {PLAIN}, target_port: {http}, mode: tcp, protocol: http}}"));
        let node = Node::with(Plan {
            rules: format!("{RULES}{MORE_RULES}"),
            half_close: false,
            prepare: |dir, _| guest_of_service_a(dir),
            log: "warn",
            ..plan
        });
        // Where the app finds its dependency: an address of this node alone.
        let dependency = json!({"host": "dep.test", "port": 5432, "guest_ip": node.ip(12)});
        let relay = Relay::start(node.dir.path(), X, &json!({"dependencies": [dependency]}));
        until("the relay of x is there", || node.open("x") > 0);
        Self { node, relay, _alone: alone }
    }

    /// The proxy of x.
    pub(crate) fn proxy(&self) -> SocketAddr {
        self.relay.proxy().parse().expect("an address")
    }

    /// `NET.n:port`
    pub(crate) fn at(&self, n: u8, port: u16) -> SocketAddr {
        format!("{}:{port}", self.node.ip(n)).parse().expect("an address")
    }

    /// Nobody was refused or failed.
    pub(crate) fn is_clean(&self) {
        let is_bad = |line: &&Value| ["deny", "error"].iter().any(|verdict| line["verdict"] == *verdict);
        let lines = self.node.audit();
        let bad: Vec<_> = lines.iter().filter(is_bad).collect();
        assert!(bad.is_empty(), "{} lines, the first: {:#?}", bad.len(), bad[0]);
    }
}

/// Runs `serve` on a thread of its own until the test's process ends.
pub(crate) fn forever<F: Future<Output = ()>>(serve: impl FnOnce() -> F + Send + 'static) {
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        tokio::task::LocalSet::new().block_on(&runtime, serve());
    });
}

/// An app that answers each request with 200 and its path, and one that gives back what it gets: their ports.
fn apps() -> (u16, u16) {
    let (tell, told) = std::sync::mpsc::channel();
    forever(move || async move {
        let listen = || {
            let socket = TcpSocket::new_v4().expect("a socket");
            socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("bound");
            socket.listen(BACKLOG).expect("listens")
        };
        let (http, echo) = (listen(), listen());
        let port = |listener: &TcpListener| listener.local_addr().expect("bound").port();
        tell.send((port(&http), port(&echo))).expect("somebody waits");
        tokio::join!(accept(http, answer), accept(echo, give_back));
    });
    told.recv().expect("the apps listen")
}

pub(crate) async fn accept<F: Future<Output = io::Result<()>> + 'static>(
    listener: TcpListener,
    serve: impl Fn(TcpStream) -> F,
) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::task::spawn_local(serve(stream));
    }
}

pub(crate) async fn answer(mut stream: TcpStream) -> io::Result<()> {
    loop {
        let head = read_head(&mut stream).await?;
        let path = head.split(' ').nth(1).unwrap_or_default();
        let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{path}", path.len());
        stream.write_all(answer.as_bytes()).await?;
    }
}

pub(crate) async fn give_back(mut stream: TcpStream) -> io::Result<()> {
    let (mut read, mut write) = stream.split();
    tokio::io::copy(&mut read, &mut write).await.map(drop)
}

/// The guest of service-a: a muxer where the supervisor dials, and a real relay behind it.
fn guest_of_service_a(dir: &Path) {
    let relay = Relay::start(dir, A, &json!({"ingress": target_ports(dir)}));
    let socket = dir.join("guests").join(A).join("v.sock");
    std::fs::remove_file(&socket).expect("the emulated guest's");
    let listener = std::os::unix::net::UnixListener::bind(socket).expect("bound");
    listener.set_nonblocking(true).expect("set");
    forever(move || async move {
        let listener = UnixListener::from_std(listener).expect("registered");
        let carried = Arc::new(Semaphore::new(MUXER));
        while let Ok((stream, _)) = listener.accept().await {
            // One too many is an end of file, without a word.
            let Ok(place) = Arc::clone(&carried).try_acquire_owned() else { continue };
            let inner = relay.inner_socket();
            tokio::task::spawn_local(async move {
                let _ = carry(stream, inner).await;
                drop(place);
            });
        }
    });
}

async fn carry(mut outer: UnixStream, inner: PathBuf) -> io::Result<()> {
    let mut line = [0; "CONNECT 15080\n".len()];
    outer.read_exact(&mut line).await?;
    let mut inner = UnixStream::connect(inner).await?;
    outer.write_all(b"OK 15080\n").await?;
    copy_bidirectional(&mut outer, &mut inner).await.map(drop)
}
