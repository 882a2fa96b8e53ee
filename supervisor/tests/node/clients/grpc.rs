//! Real gRPC clients against a guest app that is a gRPC server with reflection.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use nova_testkit::programs::{GrpcApp, ProcessOutput, go_clients, installed, run};
use nova_testkit::{Node, wait_until};
use serde_json::{Value, json};

use super::fixture::{ClientTarget, EDGE_PORT, MTLS_PORT, SERVER_NAME, start_node};

const RULES: &str = "rules:
  - id: x-calls
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: mtls}
    grpc: {services: [grpc.testing.TestService], methods: [EmptyCall, UnaryCall, StreamingInputCall, StreamingOutputCall, FullDuplexCall]}
  - id: x-reflects
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: mtls}
    grpc: {services: [grpc.reflection.v1.ServerReflection]}
  - id: outside-calls
    tenant: t
    from: {cidr: 127.0.0.1/32}
    to: {workload: service-a, port: edge}
    grpc: {services: [grpc.testing.TestService], methods: [EmptyCall]}
  - id: outside-reflects
    tenant: t
    from: {cidr: 127.0.0.1/32}
    to: {workload: service-a, port: edge}
    grpc: {services: [grpc.reflection.v1.ServerReflection]}
";
const CASES: [&str; 12] = [
    "empty_unary",
    "large_unary",
    "client_streaming",
    "server_streaming",
    "ping_pong",
    "empty_stream",
    "custom_metadata",
    "status_code_and_message",
    "special_status_message",
    "timeout_on_sleeping_server",
    "cancel_after_begin",
    "cancel_after_first_response",
];

/// Starts a node whose service-a is a grpc-go server with reflection.
fn start(program: &Path) -> (Node, GrpcApp) {
    let app = GrpcApp::start(program, "127.0.0.1:0");
    let node = start_node("grpc", app.port, RULES);
    (node, app)
}

fn count_by_field(records: &[Value], field: &str) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for record in records {
        *counts.entry(record[field].as_str().unwrap().to_owned()).or_default() += 1;
    }
    counts
}

#[test]
#[ignore = "interop: needs the Go clients"]
fn grpc_go_passes_interop_cases() {
    let program = go_clients();
    let (node, app) = start(&program);
    let target = ClientTarget { node: &node, port: MTLS_PORT, protocol: "h2" };
    let results = run(node.dir.path(), Command::new(&program).arg("grpc").args(target.arguments())).json_lines();
    let denials = ["denied_unary", "denied_stream"];
    let calls: Vec<&str> = results.iter().map(|result| result["call"].as_str().unwrap()).collect();
    assert_eq!(calls, [&denials[..], &CASES, &["together"], &denials, &["after_denied"]].concat());

    for result in &results {
        assert!(result["error"].is_null(), "{result}");
        if denials.contains(&result["call"].as_str().unwrap()) {
            assert_eq!(result["code"], 7, "{result}");
        }
    }

    let service = "/grpc.testing.TestService";
    let call_count =
        |call: &str| app.calls().iter().filter(|entry| entry["method"] == format!("{service}/{call}")).count();

    // A cancelled stream ends in the app shortly after the client moves on. One call has a 1 ms deadline and may never
    // reach the app.
    let cancelled = || app.calls().iter().any(|call| call["cancelled"] == true);
    wait_until("all streams end in the app", || call_count("FullDuplexCall") >= 13 && cancelled());
    node.expect_record(&[("kind", "connection"), ("direction", "ingress")]);
    let received = app.calls();
    assert_eq!(call_count("EmptyCall"), 2);

    let denied_calls = call_count("UnimplementedCall") + call_count("HalfDuplexCall");
    assert_eq!(denied_calls, 0, "denied calls should not reach the app");
    assert!(received.iter().all(|call| call["deadline"] == true), "deadlines should be propagated: {received:#?}");

    let has_x_identity = |call: &Value| call["xfcc"].to_string().contains("URI=spiffe://dev.invalid/t/t/w/x");
    assert!(received.iter().all(has_x_identity), "{received:#?}");

    let requests = node.audit_matching(|record| record["kind"] == "request");
    let (denied, allowed): (Vec<_>, Vec<_>) = requests.into_iter().partition(|record| record["verdict"] == "deny");

    // Each call has one record. A call that the client abandons immediately may be recorded without reaching the app.
    let arrived = count_by_field(&received, "method");
    let mut recorded = count_by_field(&allowed, "path");
    for call in ["StreamingInputCall", "FullDuplexCall"].map(|call| format!("{service}/{call}")) {
        let abandoned = recorded[&call] - arrived[&call];
        assert!(abandoned <= 1, "{call}: {recorded:#?} {arrived:#?}");
        *recorded.entry(call).or_default() -= abandoned;
    }

    assert_eq!(arrived, recorded);
    assert_eq!(denied.len(), 4, "{denied:#?}");
    assert!(denied.iter().all(|record| record["grpc_status"] == 7 && record["reason"] == "l7_mismatch"), "{denied:#?}");

    // All calls share one connection, which survives the denials.
    assert!(denied.iter().chain(&allowed).all(|record| record["src"] == denied[0]["src"]), "{allowed:#?}");
}

fn run_grpcurl(program: &Path, target: ClientTarget<'_>, args: &[&str]) -> ProcessOutput {
    let mut command = Command::new(program);
    command.args(["-max-time", "20", "-cacert", &target.file("ca.pem"), "-authority", SERVER_NAME]);
    if target.port == MTLS_PORT {
        command.args(["-cert", &target.file("x.crt"), "-key", &target.file("x.key")]);
    }
    command.arg(format!("{}:{}", target.address(), target.port)).args(args);
    run(target.node.dir.path(), &mut command)
}

#[test]
#[ignore = "interop: needs the Go clients and grpcurl"]
fn grpcurl_is_authorized_per_method() {
    let server = go_clients();
    let program = installed("grpcurl");
    let (node, app) = start(&server);
    for port in [EDGE_PORT, MTLS_PORT] {
        let target = ClientTarget { node: &node, port, protocol: "h2" };
        let listed = run_grpcurl(&program, target, &["list"]);
        let services: Vec<&str> = listed.stdout.lines().collect();
        assert!(services.contains(&"grpc.testing.TestService"), "{listed:#?}");

        let response = run_grpcurl(&program, target, &["grpc.testing.TestService/EmptyCall"]);
        assert_eq!(response.stdout.trim(), "{}", "{response:#?}");

        let denied = run_grpcurl(&program, target, &["grpc.testing.TestService/UnimplementedCall"]);
        assert!(!denied.success && denied.stderr.contains("Code: PermissionDenied"), "{denied:#?}");
    }

    // A client without a certificate fails the handshake on the mTLS port.
    let anonymous = ClientTarget { node: &node, port: EDGE_PORT, protocol: "h2" };
    let address = format!("{}:{MTLS_PORT}", anonymous.address());
    let mut command = Command::new(&program);
    command.args(["-max-time", "20", "-connect-timeout", "5"]);
    command.args(["-cacert", &anonymous.file("ca.pem"), "-authority", SERVER_NAME]);
    assert!(!run(node.dir.path(), command.args([address.as_str(), "list"])).success);

    let call_count = |method: &str| app.calls().iter().filter(|call| call["method"] == method).count();
    assert_eq!(call_count("/grpc.testing.TestService/EmptyCall"), 2);
    assert_eq!(call_count("/grpc.testing.TestService/UnimplementedCall"), 0);

    let denied = node.expect_records(2, &[("kind", "request"), ("verdict", "deny")]);
    assert!(denied.iter().all(|record| record["grpc_status"] == json!(7)), "{denied:#?}");
}
