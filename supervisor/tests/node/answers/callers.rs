//! Which callers a connection to an app serves.

use std::io::{Read, Write};

use nova_testkit::{HTTPS_PORT, Node, TlsClient, Upstream, POD_X, client_config, dial, read_response_with, read_request, wait_until};

use super::support::{TLS_PORT, PLAIN_PORT, response_with_id, serve_connection_ids, start};

fn upstream_connection_id(connection: &mut (impl Read + Write), method: &str, target: &str) -> usize {
    write!(connection, "{method} {target} HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n").expect("sent");
    connection.flush().expect("sent");
    let response = read_response_with(connection, method == "HEAD").expect("an answer");
    response.header("x-number").and_then(|id| id.parse().ok()).expect("its connection's number")
}

/// Several callers of one address, of whom nothing else is known.
fn assert_dedicated_connections<C: Read + Write>(node: &Node, connect: impl Fn() -> C) {
    let closed = serve_connection_ids(node);
    let mut clients: Vec<C> = (0..4).map(|_| connect()).collect();
    let mut ids: Vec<_> = clients.iter_mut().map(|client| upstream_connection_id(client, "GET", "/v1/orders/1")).collect();
    for _ in 0..3 {
        for (client, id) in clients.iter_mut().zip(&ids) {
            assert_eq!(upstream_connection_id(client, "GET", "/v1/orders/1"), *id, "its own is used again");
        }
    }
    // Nor does one inherit it.
    drop(clients.remove(0));
    wait_until("it ends with its caller", || closed.lock().expect("no panic").contains(&ids[0]));
    ids.push(upstream_connection_id(&mut connect(), "GET", "/v1/orders/1"));
    let mut distinct = ids.clone();
    distinct.sort_unstable();
    distinct.dedup();
    assert_eq!(distinct.len(), ids.len(), "{ids:?}");
}

#[test]
fn isolates_anonymous_clients() {
    let node = start();
    assert_dedicated_connections(&node, || dial(&node.ip(99), &format!("{}:{PLAIN_PORT}", node.ip(21))).expect("connected"));
    assert_dedicated_connections(&node, || {
        let tcp = dial(&node.ip(99), &format!("{}:{TLS_PORT}", node.ip(21))).expect("connected");
        TlsClient::handshake(tcp, client_config(None), "service-a.t.nova").expect("a handshake")
    });
}

/// After answers without the body that they announced: who asked goes on with the connection, others get another one.
fn assert_pinned_to_client<C: Read + Write>(connect: impl Fn() -> C, url: &str) {
    for (method, name) in [("HEAD", "1"), ("HEAD", "chunked"), ("GET", "same"), ("GET", "same/chunked")] {
        let (mut first, mut second) = (connect(), connect());
        let id = upstream_connection_id(&mut first, method, &format!("{url}{name}"));
        let other_id = upstream_connection_id(&mut second, "GET", &format!("{url}1"));
        assert_ne!(other_id, id, "{method} {name}");
        assert_eq!(upstream_connection_id(&mut first, "GET", &format!("{url}1")), id, "{method} {name}");
        // Also when it was used for something else since.
        let mut third = connect();
        assert_ne!(upstream_connection_id(&mut third, "GET", &format!("{url}1")), id, "{method} {name}");
    }
}

#[test]
fn pins_connection_after_bodiless_response() {
    let node = start();
    serve_connection_ids(&node);
    let x = node.svid("x");
    assert_pinned_to_client(|| node.connect_mtls(Some(&x), HTTPS_PORT).expect("connected"), "/v1/orders/");
    let next = std::sync::atomic::AtomicUsize::new(0);
    let _host = Upstream::start(&format!("{}:8080", node.ip(80)), move |mut tcp| {
        let id = next.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        while let Ok(request) = read_request(&mut tcp) {
            let _ = tcp.write_all(response_with_id(&request, id).as_bytes());
        }
    });
    assert_pinned_to_client(|| node.connect_proxy(POD_X), "http://plain.test:8080/v1/orders/");
}
