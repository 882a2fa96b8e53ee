//! Egress to a Go HTTPS server, which selects the HTTP version through ALPN.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use nova_testkit::programs::{KillOnDrop, go_clients};
use nova_testkit::{GuestStream, Node, POD_X, issue_cert, read_head, read_raw_head, read_response};
use serde_json::Value;

const HOST: &str = "api.test:9443";

/// Starts the server at the address of `api.test`. HTTP/2 is disabled through `GODEBUG` unless `http2` is set.
fn start(node: &Node, program: &std::path::Path, http2: bool) -> KillOnDrop {
    let cert = node.dir.path().join("api.crt");
    let key = node.dir.path().join("api.key");
    let certificate = issue_cert(&node.web_ca, "spiffe://web/api", "api.test");
    fs::write(&cert, certificate.chain_pem()).unwrap();
    fs::write(&key, certificate.key_pem().as_bytes()).unwrap();
    let mut command = Command::new(program);
    command.arg("https-app").arg("--cert").arg(cert).arg("--key").arg(key);
    command.arg("--address").arg(node.addr(80, 9443)).stdin(Stdio::null()).stdout(Stdio::piped());

    if !http2 {
        command.env("GODEBUG", "http2server=0");
    }

    let mut process = KillOnDrop(command.spawn().unwrap());
    let mut line = String::new();
    BufReader::new(process.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "listening\n");
    process
}

fn get(link: &mut GuestStream, target: &str) -> Value {
    let response = link.round_trip(format!("GET http://{HOST}{target} HTTP/1.1\r\nHost: {HOST}\r\n\r\n"));
    assert_eq!(response.status, 200, "{response:?}");
    serde_json::from_slice(&response.body).unwrap()
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn negotiates_version_with_go_server() {
    let program = go_clients();
    for (http2, protocol, max_connections) in [(true, "HTTP/2.0", 2), (false, "HTTP/1.1", 16)] {
        let node = Node::start();
        let _server = start(&node, &program, http2);
        let mut links: Vec<_> = (0..16).map(|_| node.connect_proxy(POD_X)).collect();
        let request = format!("GET http://{HOST}/v1/a%20b?c=d HTTP/1.1\r\nHost: {HOST}\r\n\r\n");
        links.iter_mut().for_each(|link| link.send(&request));

        let bodies = links.iter_mut().map(|link| read_response(link).unwrap().body);
        let reports: Vec<Value> = bodies.map(|body| serde_json::from_slice(&body).unwrap()).collect();
        for report in &reports {
            let fields = ["protocol", "host", "target", "forwarded"].map(|name| report[name].as_str().unwrap());
            assert_eq!(fields, [protocol, HOST, "/v1/a%20b?c=d", ""], "{report}");
        }

        let connections: BTreeSet<_> = reports.iter().map(|report| report["from"].to_string()).collect();
        assert!(connections.len() <= max_connections, "{connections:?}");
        assert_eq!(get(&mut links[0], "/v1/b")["protocol"], protocol);
        upload(&mut links[1]);
    }
}

/// Uploads a large chunked body and checks trailers in both directions.
fn upload(link: &mut GuestStream) {
    link.send(format!(
        "POST http://{HOST}/v1/c HTTP/1.1\r\nHost: {HOST}\r\nTE: trailers\r\nTrailer: x-end\r\nTransfer-Encoding: chunked\r\n\r\n"
    ));
    let chunk = "0123456789abcdef".repeat(4096);
    for _ in 0..32 {
        link.send(format!("{:x}\r\n{chunk}\r\n", chunk.len()));
    }

    link.send("0\r\nx-end: yes\r\n\r\n");
    let head = read_head(link).unwrap();
    assert!(head.starts_with("HTTP/1.1 200") && head.to_ascii_lowercase().contains("trailer: x-sum"), "{head}");

    // Like a head, a chunked body ends with an empty line.
    let body = read_raw_head(link).unwrap().to_ascii_lowercase();
    assert!(body.contains("\"length\":2097152") && body.contains("\"end\":\"yes\""), "{body}");
    assert!(body.contains("x-sum: 2097152"), "{body}");
}
