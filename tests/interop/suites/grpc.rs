//! Real gRPC clients against a grpc-go server with reflection, under per-method rules.

use std::collections::BTreeMap;
use std::process::Command;

use libtest_mimic::Trial;
use nova_testkit::programs::{GrpcApp, ProcessOutput, go_clients, go_command, installed, run};
use nova_testkit::wait_until;
use serde_json::{Value, json};

use crate::fixture::{CLIENT_ID, Fixture, SERVICE};
use crate::programs::clients::PRESSURE_CLIENTS;
use crate::programs::server_env::ServerEnv;
use crate::programs::servers::Server;
use crate::routes::{EgressMethod, Mode, Protocol, Route, TlsMode};
use crate::task::Target;
use crate::trial::trials;

const MTLS: Route = Route::In(Mode::Mtls, Protocol::Grpc);
const EDGE: Route = Route::In(Mode::Tls, Protocol::Grpc);
const EGRESS: Route = Route::Out(EgressMethod::Connect, TlsMode::None);

const INTEROP_METHODS: &str = "grpc: {services: [grpc.testing.TestService], \
    methods: [EmptyCall, UnaryCall, StreamingInputCall, StreamingOutputCall, FullDuplexCall]}";
const REFLECTION: &str = "grpc: {services: [grpc.reflection.v1.ServerReflection]}";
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

pub(crate) fn trials() -> Vec<Trial> {
    trials![
        grpc_go_passes_ingress,
        grpc_go_passes_egress,
        grpcurl_is_authorized_per_method,
        metrics_have_grpc_status,
        channel_survives_load_from_outside,
        channel_survives_load_between_workloads,
        channel_survives_intercepted_load,
    ]
}

fn start() -> (Fixture, GrpcApp) {
    let builder = Fixture::builder()
        .allow("x-calls", MTLS, INTEROP_METHODS)
        .allow("x-reflects", MTLS, REFLECTION)
        .allow("outside-calls", EDGE, "grpc: {services: [grpc.testing.TestService], methods: [EmptyCall]}")
        .allow("outside-reflects", EDGE, REFLECTION)
        .allow("x-calls-out", EGRESS, INTEROP_METHODS);

    let app = GrpcApp::start(&go_clients(), &format!("127.0.0.1:{}", builder.ports.plain));
    (builder.start(), app)
}

fn grpc_go_passes_ingress() {
    let (fixture, app) = start();
    let node = &fixture.node;
    run_interop_cases(&fixture, &app, &fixture.proxied(MTLS));

    // A cancelled stream ends in the app shortly after the client moves on. One call has a 1 ms deadline and may never
    // reach the app.
    let cancelled = || app.calls().iter().any(|call| call["cancelled"] == true);
    wait_until("all streams end in the app", || count_calls(&app, "FullDuplexCall") >= 13 && cancelled());
    node.expect_record(&[("kind", "connection"), ("direction", "ingress")]);

    let received = app.calls();
    assert!(received.iter().all(|call| call["deadline"] == true), "deadlines should be propagated: {received:#?}");

    let has_x_identity = |call: &Value| call["xfcc"].to_string().contains(&format!("URI={CLIENT_ID}"));
    assert!(received.iter().all(has_x_identity), "{received:#?}");

    let requests = node.audit_matching(|record| record["kind"] == "request");
    let (denied, allowed): (Vec<_>, Vec<_>) = requests.into_iter().partition(|record| record["verdict"] == "deny");

    // Each call has one record. A call that the client abandons immediately may be recorded without reaching the app.
    let arrived = count_by_field(&received, "method");
    let mut recorded = count_by_field(&allowed, "path");
    for call in ["StreamingInputCall", "FullDuplexCall"].map(method_path) {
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

fn grpc_go_passes_egress() {
    let (fixture, app) = start();
    let target = fixture.proxied(EGRESS).with_only_env(fixture.relay().environment());
    run_interop_cases(&fixture, &app, &target);

    let denials = fixture.node.expect_records(4, &[("kind", "request"), ("verdict", "deny")]);
    assert!(denials.iter().all(|record| record["grpc_status"] == 7 && record["direction"] == "egress"), "{denials:#?}");
}

/// Runs grpc-go's interop cases, with two denied calls before and after them.
fn run_interop_cases(fixture: &Fixture, app: &GrpcApp, target: &Target) {
    let mut command = go_command("grpc");
    command.args(["--url", &target.base, "--connect", &target.connect]);
    command.args(["--ca", &target.ca, "--cert", &target.cert, "--key", &target.key]);
    let results = target.run(fixture.dir(), &mut command).json_lines();

    let denials = ["denied_unary", "denied_stream"];
    let calls: Vec<&str> = results.iter().map(|result| result["call"].as_str().unwrap()).collect();
    assert_eq!(calls, [&denials[..], &CASES, &["together"], &denials, &["after_denied"]].concat());

    for result in &results {
        assert!(result["error"].is_null(), "{result}");
        if denials.contains(&result["call"].as_str().unwrap()) {
            assert_eq!(result["code"], 7, "{result}");
        }
    }

    let denied_calls = count_calls(app, "UnimplementedCall") + count_calls(app, "HalfDuplexCall");
    assert_eq!(denied_calls, 0, "denied calls should not reach the app");
    assert_eq!(count_calls(app, "EmptyCall"), 2);

    // Three calls ask the server to fail with this status.
    let counts = fixture.node.sum_by("nova_requests_total", &["grpc_status", "result"]);
    assert_eq!(counts.get("UNKNOWN failure"), Some(&3), "{counts:?}");
    assert_eq!(counts.get("PERMISSION_DENIED -"), Some(&4), "{counts:?}");
    assert!(counts.contains_key("OK success") && counts.contains_key("- cancelled"), "{counts:?}");
}

fn metrics_have_grpc_status() {
    let (fixture, _app) = start();
    let target = fixture.proxied(MTLS);

    // grpc-go sends a Trailers-Only response unless it has already sent a message, as it has in the last call.
    for (method, messages, printed) in [
        ("UnaryCall", "{}", ""),
        ("UnaryCall", r#"{"responseStatus": {"code": 5}}"#, "Code: NotFound"),
        ("UnaryCall", r#"{"responseStatus": {"code": 14}}"#, "Code: Unavailable"),
        ("UnaryCall", r#"{"responseStatus": {"code": 99}}"#, "Code(99)"),
        ("FullDuplexCall", r#"{"responseParameters": [{"size": 1}]} {"responseStatus": {"code": 13}}"#, "Internal"),
    ] {
        let mut command = grpcurl(&target);
        command.args(["-cert", &target.cert, "-key", &target.key, "-d", messages]);
        command.args([target.address(), format!("grpc.testing.TestService/{method}")]);

        let output = run(fixture.dir(), &mut command);
        assert!(output.success == printed.is_empty() && output.stderr.contains(printed), "{output:#?}");
    }

    let node = &fixture.node;
    node.expect_records(5, &[("kind", "request"), ("rule", "x-calls")]);
    node.wait_for_record(|record| record["grpc_status"] == 14 && record["bytes_out"] == 0);
    node.wait_for_record(|record| record["grpc_status"] == 13 && record["bytes_out"] != 0);

    let counts = node.sum_by("nova_requests_total", &["rule", "grpc_status", "result"]);
    for labels in ["OK success", "NOT_FOUND success", "UNAVAILABLE failure", "UNKNOWN failure", "INTERNAL failure"] {
        assert_eq!(counts.get(&format!("x-calls {labels}")), Some(&1), "{counts:?}");
    }

    let timed = node.sum_by("nova_request_duration_seconds_count", &["rule", "grpc_status"]);
    assert_eq!(timed.get("x-calls INTERNAL"), Some(&1), "{timed:?}");
}

fn grpcurl_is_authorized_per_method() {
    let (fixture, app) = start();
    for route in [EDGE, MTLS] {
        let target = fixture.proxied(route);
        let listed = run_grpcurl(&fixture, &target, &["list"]);
        let services: Vec<&str> = listed.stdout.lines().collect();
        assert!(services.contains(&"grpc.testing.TestService"), "{listed:#?}");

        let response = run_grpcurl(&fixture, &target, &["grpc.testing.TestService/EmptyCall"]);
        assert_eq!(response.stdout.trim(), "{}", "{response:#?}");

        let denied = run_grpcurl(&fixture, &target, &["grpc.testing.TestService/UnimplementedCall"]);
        assert!(!denied.success && denied.stderr.contains("Code: PermissionDenied"), "{denied:#?}");
    }

    // A client without a certificate fails the handshake on the mTLS port.
    let target = fixture.proxied(MTLS);
    let mut anonymous = grpcurl(&target);
    anonymous.args(["-connect-timeout", "5", &target.address(), "list"]);
    assert!(!run(fixture.dir(), &mut anonymous).success);

    assert_eq!(count_calls(&app, "EmptyCall"), 2);
    assert_eq!(count_calls(&app, "UnimplementedCall"), 0);

    let denied = fixture.node.expect_records(2, &[("kind", "request"), ("verdict", "deny")]);
    assert!(denied.iter().all(|record| record["grpc_status"] == json!(7)), "{denied:#?}");
}

fn channel_survives_load_from_outside() {
    for route in [Route::In(Mode::Tcp, Protocol::Grpc), Route::In(Mode::Tls, Protocol::Http)] {
        assert_survives_load(route, |fixture| fixture.proxied(route));
    }
}

fn channel_survives_load_between_workloads() {
    assert_survives_load(MTLS, |fixture| {
        let base = fixture.proxied(MTLS).base.replace("https:", "http:");
        Target { base, proxy: format!("http://{}", fixture.relay().proxy_addr()), ..Target::default() }
    });
}

fn channel_survives_intercepted_load() {
    let route = Route::Out(EgressMethod::Connect, TlsMode::Intercept);
    assert_survives_load(route, |fixture| fixture.proxied(route));
}

/// Runs each of [`PRESSURE_CLIENTS`] against grpc-go, under a rule for `route` that inspects every call.
fn assert_survives_load(route: Route, target: impl Fn(&Fixture) -> Target) {
    let is_http_port = matches!(route, Route::In(_, Protocol::Http));
    let conditions = if is_http_port { "http: {paths: ['/test.Echo/*']}" } else { "grpc: {services: [test.Echo]}" };
    let builder = Fixture::builder().allow("echo", route, conditions);

    let server = Server::by_name("grpc-go");
    let _plain_server = server.start(ServerEnv::new(builder.ports.plain));
    let fixture = builder.start();
    let cert = fixture.web_certificate();
    let _tls_server = server.start(ServerEnv::new(fixture.ports.secure).with_tls(&cert.chain_pem(), &cert.key_pem()));

    for client in PRESSURE_CLIENTS {
        let results = client.run(&target(&fixture), &[], fixture.dir());
        let steps: Vec<_> = results.iter().map(|result| &result["call"]).collect();
        let expected = ["open streams", "stalled uploads", "stalled downloads", "missed deadlines"];
        assert_eq!(steps, expected, "{} {route}: {results:#?}", client.name);
    }
}

fn run_grpcurl(fixture: &Fixture, target: &Target, args: &[&str]) -> ProcessOutput {
    let mut command = grpcurl(target);
    if !target.cert.is_empty() {
        command.args(["-cert", &target.cert, "-key", &target.key]);
    }

    run(fixture.dir(), command.arg(target.address()).args(args))
}

fn grpcurl(target: &Target) -> Command {
    let mut command = Command::new(installed("grpcurl"));
    command.args(["-max-time", "20", "-cacert", &target.ca, "-authority", SERVICE]);
    command
}

fn count_calls(app: &GrpcApp, method: &str) -> usize {
    let path = method_path(method);
    app.calls().iter().filter(|call| call["method"] == path).count()
}

fn method_path(method: &str) -> String {
    format!("/grpc.testing.TestService/{method}")
}

fn count_by_field(records: &[Value], field: &str) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for record in records {
        *counts.entry(record[field].as_str().unwrap().to_owned()).or_default() += 1;
    }
    counts
}
