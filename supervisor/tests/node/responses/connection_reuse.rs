//! Isolation of pooled upstream connections between clients.

use std::io::{Read, Write};

use nova_testkit::{
    HTTPS_PORT, Node, POD_X, TlsClient, Upstream, client_config, dial, read_request, read_response_with, wait_until,
};

use super::support::{PLAIN_PORT, TLS_PORT, response_with_id, serve_connection_ids, start};

fn upstream_connection_id(connection: &mut (impl Read + Write), method: &str, target: &str) -> usize {
    write!(connection, "{method} {target} HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n").unwrap();
    connection.flush().unwrap();
    let response = read_response_with(connection, method == "HEAD").unwrap();
    response.header("x-number").and_then(|id| id.parse().ok()).unwrap()
}

/// Asserts that anonymous clients with the same source address each get a dedicated upstream connection.
fn assert_dedicated_connections<C: Read + Write>(node: &Node, connect: impl Fn() -> C) {
    let closed = serve_connection_ids(node);
    let mut clients: Vec<C> = (0..4).map(|_| connect()).collect();
    let mut ids: Vec<_> =
        clients.iter_mut().map(|client| upstream_connection_id(client, "GET", "/v1/orders/1")).collect();
    for _ in 0..3 {
        for (client, id) in clients.iter_mut().zip(&ids) {
            assert_eq!(
                upstream_connection_id(client, "GET", "/v1/orders/1"),
                *id,
                "client should reuse its own upstream connection"
            );
        }
    }
    // A new client does not inherit the connection of one that has disconnected.
    drop(clients.remove(0));
    wait_until("the upstream connection closes with its client", || closed.lock().unwrap().contains(&ids[0]));
    ids.push(upstream_connection_id(&mut connect(), "GET", "/v1/orders/1"));
    let mut distinct = ids.clone();
    distinct.sort_unstable();
    distinct.dedup();
    assert_eq!(distinct.len(), ids.len(), "{ids:?}");
}

#[test]
fn isolates_anonymous_clients() {
    let node = start();
    assert_dedicated_connections(&node, || dial(&node.ip(99), &format!("{}:{PLAIN_PORT}", node.ip(21))).unwrap());
    assert_dedicated_connections(&node, || {
        let tcp = dial(&node.ip(99), &format!("{}:{TLS_PORT}", node.ip(21))).unwrap();
        TlsClient::handshake(tcp, client_config(None), "service-a.t.nova").unwrap()
    });
}

/// Asserts that after a response that declares a body but has none (HEAD, 304), only the same client reuses the
/// upstream connection.
fn assert_pinned_to_client<C: Read + Write>(connect: impl Fn() -> C, url: &str) {
    for (method, name) in [("HEAD", "1"), ("HEAD", "chunked"), ("GET", "same"), ("GET", "same/chunked")] {
        let (mut first, mut second) = (connect(), connect());
        let id = upstream_connection_id(&mut first, method, &format!("{url}{name}"));
        let other_id = upstream_connection_id(&mut second, "GET", &format!("{url}1"));
        assert_ne!(other_id, id, "{method} {name}");
        assert_eq!(upstream_connection_id(&mut first, "GET", &format!("{url}1")), id, "{method} {name}");
        // The connection stays pinned after it has served other requests.
        let mut third = connect();
        assert_ne!(upstream_connection_id(&mut third, "GET", &format!("{url}1")), id, "{method} {name}");
    }
}

#[test]
fn pins_connection_after_bodiless_response() {
    let node = start();
    serve_connection_ids(&node);
    let x = node.svid("x");
    assert_pinned_to_client(|| node.connect_mtls(Some(&x), HTTPS_PORT).unwrap(), "/v1/orders/");
    let next = std::sync::atomic::AtomicUsize::new(0);
    let _host = Upstream::start(&format!("{}:8080", node.ip(80)), move |mut tcp| {
        let id = next.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        while let Ok(request) = read_request(&mut tcp) {
            let _ = tcp.write_all(response_with_id(&request, id).as_bytes());
        }
    });
    assert_pinned_to_client(|| node.connect_proxy(POD_X), "http://plain.test:8080/v1/orders/");
}
