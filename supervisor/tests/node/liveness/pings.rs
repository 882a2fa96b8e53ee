//! HTTP/2 PINGs to supervisors and to third-party servers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nova_testkit::http::h2::CANCEL;
use nova_testkit::programs::{GrpcApp, go_clients};
use nova_testkit::{Node, NodeOptions, POD_A, Upstream, wait_until};

use super::support::{Channel, FAST, RPC, SLOW, options, serve_grpc};

/// A TCP relay whose connections can hang like those of a stopped process, whose kernel still acknowledges data.
struct Relay {
    listener: Upstream,
    /// Connections with a lower index have stopped.
    hung_below: Arc<AtomicUsize>,
}

impl Relay {
    fn start(address: &str, to: String) -> Self {
        let hung_below = Arc::<AtomicUsize>::default();
        let count = AtomicUsize::new(0);
        let limit = Arc::clone(&hung_below);
        let listener = Upstream::start(address, move |client| {
            let server = TcpStream::connect(&to).unwrap();
            let index = count.fetch_add(1, Ordering::SeqCst);
            let forward = |mut from: &TcpStream, mut to: &TcpStream| {
                let mut buffer = [0; 4096];
                while let Ok(read @ 1..) = from.read(&mut buffer) {
                    if index >= limit.load(Ordering::SeqCst) && to.write_all(&buffer[..read]).is_err() {
                        return;
                    }
                }
            };

            std::thread::scope(|scope| {
                scope.spawn(|| forward(&server, &client));
                forward(&client, &server);
            });
        });
        Self { listener, hung_below }
    }

    fn hang_open_connections(&self) {
        self.hung_below.store(self.listener.accepted(), Ordering::SeqCst);
    }
}

/// Starts a node on which calls to `service-a` pass through a relay.
fn start_relayed() -> (Node, Relay) {
    let node = Node::start_with(options().with_host("service-a.t.nova", "NET.80"));
    node.guest(POD_A).serve(|link, _| serve_grpc(link, |_| ()));
    let relay = Relay::start(&node.addr(80, 50051), node.addr(21, 50051));
    (node, relay)
}

/// Cancels one call after another until the supervisor opens a new connection.
fn cancel_until_reconnected(channel: &mut Channel, relay: &Relay) {
    let before = relay.listener.accepted();
    wait_until("the hung connection is replaced", || {
        let stream = channel.start(FAST);
        // Slow enough that the number of resets alone does not replace it.
        std::thread::sleep(Duration::from_secs(1));
        channel.h2.reset(stream, CANCEL);
        relay.listener.accepted() > before
    });
}

#[test]
fn leaves_hung_supervisor() {
    let (node, relay) = start_relayed();
    let [mut channel, mut patient] = [(); 2].map(|()| Channel::open(&node, RPC));
    let waiting = patient.start(SLOW);
    assert_eq!([channel.call(), patient.call()], ["0", "0"]);

    relay.hang_open_connections();
    cancel_until_reconnected(&mut channel, &relay);
    assert_eq!(channel.call(), "0");
    assert_eq!(patient.status(waiting), "14");
}

#[test]
fn leaves_hung_third_party_server() {
    let node = Node::start_with(options());
    let server = Upstream::start(&node.addr(81, 8082), |stream| serve_grpc(stream, |_| ()));
    let relay = Relay::start(&node.addr(80, 8082), server.address.clone());
    let mut channel = Channel::open(&node, "h2c.test:8082");
    channel.start(SLOW);
    assert_eq!(channel.call(), "0");

    relay.hang_open_connections();
    cancel_until_reconnected(&mut channel, &relay);
    assert_eq!(channel.call(), "0");
}

#[test]
fn keeps_quiet_call_to_workload() {
    let (node, relay) = start_relayed();
    let mut channel = Channel::open(&node, RPC);
    let quiet = channel.start(SLOW);
    // Long enough for two PINGs, and for the connection to be retired if either went unanswered.
    std::thread::sleep(Duration::from_secs(12));
    assert_eq!([channel.call(), channel.finish(quiet)], ["0", "0"]);
    assert_eq!(relay.listener.accepted(), 1);
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn grpc_go_accepts_pings_during_quiet_streams() {
    let node = Node::start_with(NodeOptions { workers: 1, ..options() });
    let _server = GrpcApp::start(&go_clients(), &node.addr(80, 8082));
    let mut channel = Channel::open(&node, "h2c.test:8082");

    // The server sends nothing for a stream without messages, so each new one is a reason to PING. The first is
    // followed by the server's SETTINGS, and the fourth PING would be the third strike.
    let streams = [1, 4, 4, 4, 5].map(|pause| {
        let stream = channel.start("/grpc.testing.TestService/FullDuplexCall");
        std::thread::sleep(Duration::from_millis(pause * 1000 + 200));
        stream
    });
    assert_eq!(streams.map(|stream| channel.finish(stream)), ["0"; 5]);
}
