//! A test node with real relays in the guests of `x` and `service-a`, and an app behind the latter.
//!
//! ```text
//! app of x --> relay --> supervisor --> supervisor --> muxer --> relay --> app of service-a
//!                        callers ----------^
//! ```

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nova_testkit::node::muxer::target_ports;
use nova_testkit::node::relay::TestRelay;
use nova_testkit::{Node, NodeOptions, POD_A, POD_X, RULES, raise_fd_limit, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;

use super::client::read_head;

/// Port with server-only TLS, authorized by source address.
pub(crate) const EDGE_PORT: u16 = 9443;
/// Plaintext port, authorized by source address.
pub(crate) const PLAIN_PORT: u16 = 8080;

/// Per-guest connection limit of a VMM's vsock muxer, which closes any further connection.
const MAX_MUXER_CONNECTIONS: usize = 1023;
/// Listen backlog that most servers use.
const BACKLOG: u32 = 128;

const EXTRA_RULES: &str = "
  - {id: outside-to-edge, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: edge}, http: {methods: [GET], paths: ['/v1/orders/**']}}
  - {id: outside-to-plain, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: plain}, http: {methods: [GET], paths: ['/v1/orders/**']}}
";

pub(crate) struct BurstFixture {
    pub(crate) node: Node,
    relay: TestRelay,
    _guard: MutexGuard<'static, ()>,
}

/// Serializes the burst tests: this process holds both ends of thousands of connections and would run out of file
/// descriptors.
static TEST_LOCK: Mutex<()> = Mutex::new(());

/// Connections that the HTTP apps have served. Only the holder of a fixture adds to it.
pub(crate) static HTTP_CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

impl BurstFixture {
    pub(crate) fn start() -> Self {
        Self::start_with(NodeOptions::default())
    }

    pub(crate) fn start_with(options: NodeOptions) -> Self {
        let guard = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        raise_fd_limit();

        let (http, echo) = start_apps();
        let to_http = json!({"target_port": http});
        let to_echo = json!({"target_port": echo});
        let options = options
            .edit_endpoint("service-a", json!({"ports": {"https": to_http, "raw": to_echo, "wrapped": to_echo}}))
            .edit_endpoint("b", json!({"ports": {"https": to_http}}))
            .with_port(&format!("{{name: edge, port: {EDGE_PORT}, target_port: {http}, mode: tls, protocol: http}}"))
            .with_port(&format!("{{name: plain, port: {PLAIN_PORT}, target_port: {http}, mode: tcp, protocol: http}}"));

        let node = Node::start_with(NodeOptions {
            rules: format!("{RULES}{EXTRA_RULES}"),
            half_close: false,
            prepare: |dir, _| start_service_a_guest(dir),
            log: "warn",
            ..options
        });

        // The dependency listens on an address that is unique to this node.
        let dependency = json!({"host": "dep.test", "port": 5432, "guest_ip": node.ip(12)});
        let relay = TestRelay::start(node.dir.path(), POD_X, &json!({"dependencies": [dependency]}));
        wait_until("x's relay connects", || node.open_connections("x") > 0);
        Self { node, relay, _guard: guard }
    }

    /// Returns the address of the proxy in x's guest.
    pub(crate) fn proxy(&self) -> SocketAddr {
        self.relay.proxy_addr().parse().unwrap()
    }

    /// Returns the address `NET.n:port`.
    pub(crate) fn address(&self, n: u8, port: u16) -> SocketAddr {
        self.node.addr(n, port).parse().unwrap()
    }

    /// Asserts that the audit log contains no denials or errors.
    pub(crate) fn assert_no_failures(&self) {
        let is_failure = |record: &&Value| ["deny", "error"].iter().any(|verdict| record["verdict"] == *verdict);
        let records = self.node.audit_records();
        let failures: Vec<_> = records.iter().filter(is_failure).collect();
        assert!(failures.is_empty(), "{} failures in the audit log, first: {:#?}", failures.len(), failures[0]);
    }
}

/// Runs `serve` on a detached thread with its own runtime.
pub(crate) fn spawn_server<F: Future<Output = ()>>(serve: impl FnOnce() -> F + Send + 'static) {
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        tokio::task::LocalSet::new().block_on(&runtime, serve());
    });
}

/// Starts an HTTP app that responds with the request path, and an echo app. Returns their ports.
fn start_apps() -> (u16, u16) {
    let (ports_tx, ports_rx) = std::sync::mpsc::channel();
    spawn_server(move || async move {
        let listen = || {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
            socket.listen(BACKLOG).unwrap()
        };

        let http = listen();
        let echo = listen();
        let port = |listener: &TcpListener| listener.local_addr().unwrap().port();
        ports_tx.send((port(&http), port(&echo))).unwrap();
        tokio::join!(accept_loop(http, serve_http), accept_loop(echo, serve_echo));
    });

    ports_rx.recv().unwrap()
}

pub(crate) async fn accept_loop<F: Future<Output = io::Result<()>> + 'static>(
    listener: TcpListener,
    serve: impl Fn(TcpStream) -> F,
) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::task::spawn_local(serve(stream));
    }
}

pub(crate) async fn serve_http(mut stream: TcpStream) -> io::Result<()> {
    HTTP_CONNECTIONS.fetch_add(1, Ordering::Relaxed);
    loop {
        let head = read_head(&mut stream).await?;
        let path = head.split(' ').nth(1).unwrap_or_default();
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{path}", path.len());
        stream.write_all(response.as_bytes()).await?;
    }
}

pub(crate) async fn serve_echo(mut stream: TcpStream) -> io::Result<()> {
    let (mut read, mut write) = stream.split();
    tokio::io::copy(&mut read, &mut write).await.map(drop)
}

/// Replaces the emulated guest of service-a with a vsock muxer in front of a real relay.
fn start_service_a_guest(dir: &Path) {
    let relay = TestRelay::start(dir, POD_A, &json!({"ingress": target_ports(dir)}));
    let socket = dir.join("guests").join(POD_A).join("v.sock");
    std::fs::remove_file(&socket).unwrap();
    let listener = std::os::unix::net::UnixListener::bind(socket).unwrap();
    listener.set_nonblocking(true).unwrap();

    spawn_server(move || async move {
        let listener = UnixListener::from_std(listener).unwrap();
        let permits = Arc::new(Semaphore::new(MAX_MUXER_CONNECTIONS));
        while let Ok((stream, _)) = listener.accept().await {
            // Over the limit, the muxer closes the connection without a reply.
            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
            let inner = relay.inner_socket();
            tokio::task::spawn_local(async move {
                let _ = forward(stream, inner).await;
                drop(permit);
            });
        }
    });
}

async fn forward(mut outer: UnixStream, inner: PathBuf) -> io::Result<()> {
    let mut line = [0; "CONNECT 15080\n".len()];
    outer.read_exact(&mut line).await?;
    let mut inner = UnixStream::connect(inner).await?;
    outer.write_all(b"OK 15080\n").await?;
    copy_bidirectional(&mut outer, &mut inner).await.map(drop)
}
