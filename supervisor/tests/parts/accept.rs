//! Two instances accept on one address, as after `SO_REUSEPORT` of both. One after the other stops while callers come all the time.

use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream as StdTcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use nova_model::{Port, parse_in};
use nova_supervisor::endpoint::port::{OpenPort, PortStage};
use nova_supervisor::endpoint::{Admission, Endpoint, Stage};
use nova_supervisor::net::listen;
use nova_supervisor::proxy::accept::{CallSocket, Service, Workers};
use nova_testkit::{PATIENCE, unshared, until};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch;

const IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const NUMBER: u16 = 9000;
const STOPS: usize = 200;
/// The kernel resets a handshake that ends in the very moment in which its socket is closed: here one in some hundred stops. Where it does
/// not hand over what is queued (`tcp_migrate_req`), every fifth stop costs a caller.
const MOST_LOST: usize = 16;
const CALLERS: usize = 4;

/// Answers every caller with one byte.
struct Greets;

impl Service for Greets {
    async fn tcp(self: Rc<Self>, _: Arc<Endpoint>, _: OpenPort, mut stream: TcpStream, _: SocketAddr) {
        // What the caller got is for the caller to say.
        let _ = stream.write_all(b"!").await;
    }

    fn guest(
        self: Rc<Self>,
        _: Admission,
        _: Duration,
        _: nova_daemon::unix::UnixStream,
        _: Option<CallSocket>,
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
    let table = parse_in("endpoints.yaml", text, "dev.invalid").unwrap_or_else(|report| panic!("{report}"));
    table.endpoints[0].endpoint.workload.ports[0].clone()
}

/// Listens on the address, on every thread of an instance.
fn serve(instance: &Workers) -> Arc<Endpoint> {
    let endpoint = Endpoint::new(nova_testkit::endpoint::spec("a", "dev.invalid"));
    endpoint.advance(Stage::Serving);
    let socket = |_| listen::bind(IP, NUMBER).and_then(listen::listen).expect("both may have it");
    let (_open, stage) = watch::channel(PortStage::Open);
    instance.listen(&endpoint, &port(), (0..instance.count()).map(socket).collect(), &stage);
    endpoint
}

/// One call; how many bytes came back.
fn ask() -> std::io::Result<usize> {
    let mut tcp = StdTcpStream::connect((IP, NUMBER))?;
    tcp.set_read_timeout(Some(PATIENCE))?;
    tcp.read_to_end(&mut Vec::new())
}

/// Calls until it is over, and says which calls had no answer.
fn call(is_over: &AtomicBool, answered: &AtomicUsize) -> Vec<String> {
    let mut lost = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        match ask() {
            Ok(1) => drop(answered.fetch_add(1, Ordering::Relaxed)),
            other => lost.push(format!("{other:?}")),
        }
    }
    lost
}

/// Ends the callers, also when the test fails.
struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn new_callers_find_the_other_instance_when_one_stops() {
    if !unshared::inside_with_loopback(&new_callers_find_the_other_instance_when_one_stops) {
        return;
    }
    // As the route helper does for the supervisor.
    std::fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1").expect("root of the namespace");
    let instances = [0, 1].map(|_| Workers::start(2, || Ok(Greets)).expect("started"));
    let mut endpoints = instances.each_ref().map(serve);
    let (is_over, answered) = (AtomicBool::new(false), AtomicUsize::new(0));
    let lost: Vec<String> = std::thread::scope(|scope| {
        let callers: Vec<_> = (0..CALLERS).map(|_| scope.spawn(|| call(&is_over, &answered))).collect();
        {
            let _over = Over(&is_over);
            for stop in 0..STOPS {
                let before = answered.load(Ordering::Relaxed);
                until("callers come", || answered.load(Ordering::Relaxed) > before + 5 * CALLERS);
                let slot = stop % 2;
                endpoints[slot].advance(Stage::Draining);
                until("it accepts nobody any more", || endpoints[slot].is_quiet());
                endpoints[slot] = serve(&instances[slot]);
            }
        }
        callers.into_iter().flat_map(|caller| caller.join().expect("no panic")).collect()
    });
    println!("{} of {} calls were lost in {STOPS} stops", lost.len(), answered.load(Ordering::Relaxed));
    assert!(lost.len() <= MOST_LOST, "{lost:?}");
}
