//! Isolation of pooled upstream connections between clients.

use std::collections::HashSet;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nova_testkit::{
    HTTPS_PORT, Node, POD_A, POD_X, Shared, TlsClient, Upstream, client_config, dial, read_request, read_response_with,
    wait_until,
};

use super::support::{PLAIN_PORT, TLS_PORT, start};

/// Makes service-a report the id of the connection on which each request arrived. Returns the list of closed connection
/// ids.
fn serve_connection_ids(node: &Node) -> Shared<Vec<usize>> {
    let next = AtomicUsize::new(0);
    let closed = Shared::<Vec<usize>>::default();
    let closed_ids = Arc::clone(&closed);
    node.guest(POD_A).serve(move |mut link, _| {
        let id = next.fetch_add(1, Ordering::SeqCst);
        while let Ok(request) = read_request(&mut link) {
            link.send(response_with_id(&request, id));
        }
        closed_ids.lock().unwrap().push(id);
    });

    closed
}

/// Builds a response that carries the connection id in `X-Number` and, if it has one, in the body.
fn response_with_id(request: &str, id: usize) -> String {
    let body = id.to_string();
    let framing = if request.contains("/chunked") {
        "Transfer-Encoding: chunked".to_owned()
    } else {
        format!("Content-Length: {}", body.len())
    };

    match request {
        _ if request.starts_with("HEAD") => format!("HTTP/1.1 200 OK\r\n{framing}\r\nX-Number: {id}\r\n\r\n"),
        _ if request.contains("/same") => {
            format!("HTTP/1.1 304 Not Modified\r\n{framing}\r\nX-Number: {id}\r\n\r\n")
        }
        _ => format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nX-Number: {id}\r\n\r\n{body}", body.len()),
    }
}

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
            let reused_id = upstream_connection_id(client, "GET", "/v1/orders/1");
            assert_eq!(reused_id, *id, "client should reuse its own upstream connection");
        }
    }

    // A new client does not inherit the connection of one that has disconnected.
    drop(clients.remove(0));
    wait_until("the upstream connection closes with its client", || closed.lock().unwrap().contains(&ids[0]));
    ids.push(upstream_connection_id(&mut connect(), "GET", "/v1/orders/1"));
    assert_eq!(ids.iter().collect::<HashSet<_>>().len(), ids.len(), "{ids:?}");
}

#[test]
fn isolates_anonymous_clients() {
    let node = start();
    assert_dedicated_connections(&node, || dial(&node.ip(99), &node.addr(21, PLAIN_PORT)).unwrap());
    assert_dedicated_connections(&node, || {
        let tcp = dial(&node.ip(99), &node.addr(21, TLS_PORT)).unwrap();
        TlsClient::handshake(tcp, client_config(None), "service-a.t.nova").unwrap()
    });
}

/// Asserts that after a response that declares a body but has none (HEAD, 304), only the same client reuses the
/// upstream connection.
fn assert_pinned_to_client<C: Read + Write>(connect: impl Fn() -> C, url: &str) {
    for (method, name) in [("HEAD", "1"), ("HEAD", "chunked"), ("GET", "same"), ("GET", "same/chunked")] {
        let mut first = connect();
        let mut second = connect();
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

    let next = AtomicUsize::new(0);
    let _host = Upstream::start(&node.addr(80, 8080), move |mut tcp| {
        let id = next.fetch_add(1, Ordering::SeqCst);
        while let Ok(request) = read_request(&mut tcp) {
            let _ = tcp.write_all(response_with_id(&request, id).as_bytes());
        }
    });
    assert_pinned_to_client(|| node.connect_proxy(POD_X), "http://plain.test:8080/v1/orders/");
}
