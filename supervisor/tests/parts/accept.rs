//! Two instances share an address through `SO_REUSEPORT` and take turns draining under constant load.

use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream as StdTcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use nova_model::{Port, parse_with_trust_domain};
use nova_supervisor::endpoint::port::{OpenPort, PortStage};
use nova_supervisor::endpoint::{Admission, Endpoint, EndpointStage};
use nova_supervisor::net::listen;
use nova_supervisor::proxy::accept::{EgressSocket, Service, Workers};
use nova_testkit::{TIMEOUT, namespaces, wait_until};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch;

const IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const PORT: u16 = 9000;
const DRAINS: usize = 200;
/// The kernel resets a handshake that completes just as its listener closes, about once in several hundred drains.
/// Without `tcp_migrate_req`, every fifth drain loses a queued connection.
const MAX_LOST: usize = 16;
const CLIENTS: usize = 4;

/// A service that sends one byte to every client.
struct OneByteService;

impl Service for OneByteService {
    async fn serve_inbound(self: Rc<Self>, _: Arc<Endpoint>, _: OpenPort, mut stream: TcpStream, _: SocketAddr) {
        // The client checks the outcome.
        let _ = stream.write_all(b"!").await;
    }

    fn serve_outbound(
        self: Rc<Self>,
        _: Admission,
        _: Duration,
        _: nova_daemon::net::unix::UnixStream,
        _: Option<EgressSocket>,
    ) -> impl Future<Output = ()> + 'static {
        std::future::ready(())
    }

    fn tick(&self) {}

    fn stopped(&self) {}
}

fn port() -> Port {
    let text = "
endpoints:
  - workload_id: a
    tenant: t
    pod_uid: pod-a
    generation: 1
    workload_ip: 10.64.3.11
    state: ready
    ports: [{name: raw, port: 9000, target_port: 9000, mode: tcp, protocol: tcp}]
";

    let table = parse_with_trust_domain("endpoints.yaml", text, "dev.invalid").unwrap();
    table.endpoints[0].endpoint.workload.ports[0].clone()
}

/// Starts a new endpoint that listens on every worker thread of `instance`.
fn serve(instance: &Workers) -> Arc<Endpoint> {
    let endpoint = Endpoint::new(nova_testkit::node::endpoint::spec("a", "dev.invalid"));
    endpoint.advance(EndpointStage::Serving);
    let socket = |_| listen::bind(IP, PORT).and_then(listen::listen).unwrap();
    let (_open, stage) = watch::channel(PortStage::Open);
    let (_, current) = watch::channel(OpenPort::new(Arc::new(port()), stage));
    instance.listen(&endpoint, (0..instance.count()).map(socket).collect(), &current);
    endpoint
}

/// Connects once and returns the number of bytes received.
fn connect_once() -> std::io::Result<usize> {
    let mut tcp = StdTcpStream::connect((IP, PORT))?;
    tcp.set_read_timeout(Some(TIMEOUT))?;
    tcp.read_to_end(&mut Vec::new())
}

/// Connects repeatedly until `stop` is set, and returns the failures.
fn run_client(stop: &AtomicBool, served: &AtomicUsize) -> Vec<String> {
    let mut lost = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        match connect_once() {
            Ok(1) => drop(served.fetch_add(1, Ordering::Relaxed)),
            other => lost.push(format!("{other:?}")),
        }
    }

    lost
}

/// Stops the client threads on drop, even if the test panics.
struct StopGuard<'a>(&'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn fails_over_to_other_instance_on_drain() {
    if !namespaces::enter_netns_with_loopback(&fails_over_to_other_instance_on_drain) {
        return;
    }

    // In production, the route helper sets this.
    std::fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1").expect("root of the namespace");
    let instances = [0, 1].map(|_| Workers::start(2, || Ok(OneByteService)).unwrap());
    let mut endpoints = instances.each_ref().map(serve);

    let stop = AtomicBool::new(false);
    let served = AtomicUsize::new(0);
    let lost: Vec<String> = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(|| run_client(&stop, &served))).collect();
        {
            let _stop_guard = StopGuard(&stop);
            for round in 0..DRAINS {
                let before = served.load(Ordering::Relaxed);
                wait_until("clients are being served", || served.load(Ordering::Relaxed) > before + 5 * CLIENTS);
                let slot = round % 2;
                endpoints[slot].advance(EndpointStage::Draining);
                wait_until("the endpoint stops accepting", || endpoints[slot].is_idle());
                endpoints[slot] = serve(&instances[slot]);
            }
        }

        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });

    println!("{} of {} connections were lost in {DRAINS} drains", lost.len(), served.load(Ordering::Relaxed));
    assert!(lost.len() <= MAX_LOST, "{lost:?}");
}
