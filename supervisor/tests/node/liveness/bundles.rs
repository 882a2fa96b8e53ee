//! Open connections do not keep the bundle that allowed them in memory.

use std::io::Read;

use nova_proto::hello::{HelloKind, HelloStatus};
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RAW_PORT, Upstream, boot_token, dial, metrics, read_until, serve_echo,
};

use super::support::{
    Channel, RPC, SLOW, assert_echoes, echo, open_websocket, options, send_post, serve_grpc, start_stalling_server,
    start_websocket_server,
};

#[test]
fn open_connections_release_old_bundles() {
    let options = NodeOptions { sections: "[metrics]\nlisten = \"NET.70:9464\"\n".to_owned(), ..options() };
    let rules = options.rules.clone();
    let node = Node::start_with(options);
    let _servers =
        [start_stalling_server(&node), start_websocket_server(&node), Upstream::start(&node.addr(80, 5432), echo)];

    let mut idle_client = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap();
    assert_eq!(idle_client.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n").status, 200);
    node.guest(POD_A).serve(serve_echo);
    let mut inbound = dial(&node.ip(99), &node.addr(21, RAW_PORT)).unwrap();
    assert_echoes(&mut inbound);
    let mut tunnels = [node.open_tunnel(POD_X, "tcp.test:5432"), open_websocket(&node)];
    assert_echoes(&mut tunnels[0]);
    let waiting = send_post(&node, "/silent");
    let mut streaming = send_post(&node, "/stream");
    read_until(&mut streaming, "half").unwrap();
    node.guest(POD_A).serve(|link, _| serve_grpc(link, |_| ()));
    let mut channel = Channel::open(&node, RPC);
    let call = channel.start(SLOW);
    assert_eq!(channel.call(), "0");
    let mut flow = node.guest(POD_X).dial(HelloKind::Udp as u8, boot_token(POD_X), &node.addr(80, 8126));
    let mut status = [0];
    flow.read_exact(&mut status).unwrap();
    assert_eq!(status, [HelloStatus::Ok as u8]);

    let assert_one_bundle = || metrics::wait_for(&node.addr(70, 9464), &["nova_bundles_resident 1"]);
    node.publish(&rules);
    assert_one_bundle();
    assert_echoes(&mut inbound);
    tunnels.iter_mut().for_each(assert_echoes);
    assert_eq!(channel.finish(call), "0");
    assert_eq!(node.audit_matching(|record| record["path"] == "/silent").len(), 0, "the request should still be open");

    // Without clients, nothing prompts a thread to look at the next bundle. The pooled connection to service-a remains.
    drop((idle_client, inbound, tunnels, waiting, streaming, channel, flow));
    node.wait_idle(&["x"]);
    node.publish(&rules);
    assert_one_bundle();
}
