//! Interoperability of real HTTP clients with the supervisor and a guest that runs the real relay.
//!
//! Every client makes the same sequence of requests. Its report is checked against the app's request log and the audit
//! log.

mod app;
mod curl;
mod external_host;
mod fixture;
mod grpc;
mod tls;
mod verify;

use std::process::Command;

use nova_testkit::programs::{go_command, installed, java_program, run, script};

use fixture::{ClientTarget, EDGE_PORT, MTLS_PORT, PLAIN_PORT};
use verify::{ClientFeatures, verify_report};

const HTTP2: &str = "HTTP/2.0";

/// Runs a client program against `port` and verifies its report.
fn run_client(
    port: u16,
    protocol: &'static str,
    features: &ClientFeatures,
    command: impl FnOnce(ClientTarget<'_>) -> Command,
) {
    let (node, app) = fixture::start_http_node();
    let target = ClientTarget { node: &node, port, protocol };
    let results = run(node.dir.path(), command(target).args(target.arguments())).json_lines();
    verify_report(target, &app, features, &results);
}

fn run_curl(port: u16, protocol: &'static str, features: &ClientFeatures) {
    let program = installed("curl");
    let (node, app) = fixture::start_http_node();
    let target = ClientTarget { node: &node, port, protocol };
    verify_report(target, &app, features, &curl::run_all(&program, target));
}

#[test]
#[ignore = "interop: needs curl"]
fn curl_http1() {
    run_curl(MTLS_PORT, "h1", &ClientFeatures::default());
}

#[test]
#[ignore = "interop: needs curl"]
fn curl_http2() {
    // Each curl process uses one connection, even for parallel requests.
    run_curl(EDGE_PORT, "h2", &ClientFeatures { protocol: HTTP2, connections: Some(3), ..ClientFeatures::default() });
}

#[test]
#[ignore = "interop: needs curl"]
fn curl_h2c() {
    let program = installed("curl");
    let (node, app) = fixture::start_http_node();
    curl::run_separately(&program, ClientTarget { node: &node, port: PLAIN_PORT, protocol: "h2" });
    assert_eq!(app.requests().len(), 2);
}

#[test]
#[ignore = "interop: needs Python"]
fn python_http1() {
    let python = installed("python3");
    let features = ClientFeatures {
        supports_expect: false,
        reports_continue: false,
        reports_trailers: false,
        urllib: true,
        ..ClientFeatures::default()
    };
    run_client(MTLS_PORT, "h1", &features, |_| script(&python, "python/client.py"));
}

#[test]
#[ignore = "interop: needs Node.js"]
fn nodejs_http1() {
    run_client(MTLS_PORT, "h1", &ClientFeatures::default(), |_| script(&installed("node"), "node/client.mjs"));
}

#[test]
#[ignore = "interop: needs Node.js"]
fn nodejs_http2() {
    let features = ClientFeatures { protocol: HTTP2, connections: Some(1), ..ClientFeatures::default() };
    run_client(EDGE_PORT, "h2", &features, |_| script(&installed("node"), "node/client.mjs"));
}

#[test]
#[ignore = "interop: needs the Go clients"]
fn go_http1() {
    run_client(EDGE_PORT, "h1", &ClientFeatures::default(), |_| go_command("http"));
}

#[test]
#[ignore = "interop: needs the Go clients"]
fn go_http2() {
    let features = ClientFeatures { protocol: HTTP2, connections: Some(1), ..ClientFeatures::default() };
    run_client(MTLS_PORT, "h2", &features, |_| go_command("http"));
}

#[test]
#[ignore = "interop: needs the Go clients"]
fn go_h2c() {
    let features = ClientFeatures { protocol: HTTP2, connections: Some(1), ..ClientFeatures::default() };
    run_client(PLAIN_PORT, "h2", &features, |_| go_command("http"));
}

fn java_features(protocol: &'static str) -> ClientFeatures {
    ClientFeatures { protocol, reports_continue: false, reports_trailers: false, ..ClientFeatures::default() }
}

#[test]
#[ignore = "interop: needs Java"]
fn java_http1() {
    run_client(MTLS_PORT, "h1", &java_features("HTTP/1.1"), java_command);
}

#[test]
#[ignore = "interop: needs Java"]
fn java_http2() {
    run_client(MTLS_PORT, "h2", &java_features(HTTP2), java_command);
}

#[test]
#[ignore = "interop: needs Java"]
fn java_h2c_upgrade_falls_back_to_http1() {
    run_client(PLAIN_PORT, "h2", &java_features("HTTP/1.1"), java_command);
}

fn java_command(target: ClientTarget<'_>) -> Command {
    let hosts = format!("-Djdk.net.hosts.file={}", target.file("hosts"));
    java_program(&installed("java"), &[hosts], "java/Client.java")
}
