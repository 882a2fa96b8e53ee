//! Standard HTTP clients of several languages, each driven by a small program that prints its results.

use std::process::{Command, Stdio};

use nova_testkit::assert_fields;
use nova_testkit::programs::{GrpcApp, go_clients, go_command, installed, java_program, run, run_with_env, script};
use serde_json::{Value, json};

use super::fixture::{Fixture, GRPC_URL, PLAIN_URL, TLS_URL};

/// Runs a client program, which makes the same four requests in every language, and checks its output.
fn check_client(mut command: Command, user_agent: &str) {
    let fixture = Fixture::start(Vec::new());
    let ca = fixture.file_path("web.pem");
    for (name, value) in [("url", PLAIN_URL), ("secure", TLS_URL), ("proxy", &fixture.proxy), ("ca", &ca)] {
        command.arg(format!("--{name}")).arg(value);
    }

    let results = run(fixture.node.dir.path(), &mut command).json_lines();
    let expected = [("get", 200), ("secure", 200), ("denied", 403), ("again", 200)];
    let actual: Vec<(&str, Value)> =
        results.iter().map(|record| (record["call"].as_str().unwrap(), record["status"].clone())).collect();
    assert_eq!(actual, expected.map(|(call, status)| (call, json!(status))), "{results:#?}");
    assert!(fixture.has_received("/files/hello", user_agent), "{:#?}", fixture.requests());

    let denied = fixture.node.expect_record(&[("verdict", "deny"), ("direction", "egress")]);
    assert_fields(&denied, &[("reason", "l7_mismatch"), ("path", "/secret")]);
    fixture.node.expect_records(2, &[("kind", "request"), ("verdict", "allow"), ("rule", "plain")]);
}

#[test]
#[ignore = "interop: needs Python"]
fn proxies_python_urllib() {
    check_client(script(&installed("python3"), "python/proxy.py"), "Python-urllib/");
}

#[test]
#[ignore = "interop: needs Node.js"]
fn proxies_node_http() {
    check_client(script(&installed("node"), "node/proxy.mjs"), "node-test");
}

#[test]
#[ignore = "interop: needs the Go clients"]
fn proxies_go_net_http() {
    check_client(go_command("proxy"), "Go-http-client/");
}

#[test]
#[ignore = "interop: needs the Go clients"]
fn passes_grpc_go_interop_suite() {
    let fixture = Fixture::start(Vec::new());
    let app = GrpcApp::start(&go_clients(), &fixture.node.addr(80, 50051));
    let mut command = go_command("grpc");
    command.args(["--url", GRPC_URL]).env("HTTPS_PROXY", format!("http://{}", fixture.proxy)).env_remove("NO_PROXY");
    let results = run_with_env(Stdio::null(), fixture.node.dir.path(), command.env_remove("no_proxy")).json_lines();
    assert!(results.iter().all(|record| record["error"].is_null()), "{results:#?}");
    assert_eq!(results.last().map(|record| record["call"].clone()), Some(json!("after_denied")), "{results:#?}");

    let denied: Vec<&Value> = results.iter().filter(|record| record["call"].to_string().contains("denied_")).collect();
    assert_eq!(denied.iter().filter(|record| record["code"] == 7).count(), 4, "{results:#?}");

    let was_called = |call: &str| app.calls().iter().any(|record| record["method"].to_string().contains(call));
    assert!(
        was_called("EmptyCall") && !was_called("UnimplementedCall") && !was_called("HalfDuplexCall"),
        "{:#?}",
        app.calls()
    );

    let denials = fixture.node.expect_records(4, &[("kind", "request"), ("verdict", "deny")]);
    assert!(denials.iter().all(|record| record["grpc_status"] == 7 && record["direction"] == "egress"), "{denials:#?}");
}

#[test]
#[ignore = "interop: needs Java"]
fn proxies_java_client_with_h2c_offer() {
    check_client(java_program(&installed("java"), &[], "java/Proxy.java"), "Java-http-client/");
}
