//! HTTP clients use the relay's proxy port. Each must complete allowed requests, over both cleartext and its own TLS,
//! and recognize a denial.

use std::process::Command;
use std::{fs, iter};

use libtest_mimic::Trial;
use nova_testkit::programs::{installed, run};
use nova_testkit::{Upstream, assert_fields};
use serde_json::json;

use crate::fixture::Fixture;
use crate::origin::{Origin, REDIRECT_PATH};
use crate::programs::clients::Client;
use crate::routes::{EgressMethod, Route, TlsMode};
use crate::task::{RequestSpec, assert_denied, content, get, upload};
use crate::trial::trials;

/// A cleartext host with per-request rules.
pub(super) const PLAIN: Route = Route::Out(EgressMethod::Absolute, TlsMode::None);
/// A host with a connection-level grant, for the app's own TLS.
pub(super) const SECURE: Route = Route::Out(EgressMethod::Connect, TlsMode::Opaque);
const HELLO: &str = "/files/hello";

pub(crate) fn trials() -> Vec<Trial> {
    trials![
        proxies_python_urllib,
        proxies_node_http,
        proxies_go_net_http,
        proxies_java_client_with_h2c_offer,
        proxies_requests_over_http_and_socks,
        proxies_httpx,
        proxies_aiohttp_and_websockets,
        curl_works_in_every_proxy_mode
    ]
}

pub(super) fn start() -> (Fixture, Origin) {
    let (fixture, origin) = Fixture::builder()
        .allow("plain", PLAIN, "http: {methods: [GET, HEAD, POST], paths: ['/files/**']}")
        .allow("chat", PLAIN, "http: {methods: [GET], paths: [/chat]}, upgrade: [websocket]")
        .allow("scoped", PLAIN, "http: {methods: [GET], paths: ['/npm/**'], encoded_slash: true}")
        .allow("secure", SECURE, "")
        .start_with_origin();

    origin.add_file(HELLO, "hello");
    (fixture, origin)
}

fn proxies_python_urllib() {
    check_standard_client("urllib", "Python-urllib/");
}

fn proxies_node_http() {
    check_standard_client("node", "node-test");
}

fn proxies_go_net_http() {
    check_standard_client("go", "net/http");
}

fn proxies_java_client_with_h2c_offer() {
    check_standard_client("java-h2", "Java-http-client/");
}

/// Checks a client from a language's standard library, with an explicitly configured proxy.
fn check_standard_client(name: &str, user_agent: &str) {
    let (fixture, origin) = start();
    let client = Client::by_name(name);
    let mut results = client.run(&fixture.proxied(PLAIN), &[HELLO, "/secret", HELLO].map(get), fixture.dir());
    results.extend(client.run(&fixture.proxied(SECURE), &[get(HELLO)], fixture.dir()));

    let statuses: Vec<_> = results.iter().map(|result| result["status"].clone()).collect();
    assert_eq!(statuses, [200, 403, 200, 200], "{results:#?}");
    assert_denied(&results[1]);
    origin.assert_received(HELLO, user_agent);

    let denied = fixture.node.expect_record(&[("verdict", "deny"), ("direction", "egress")]);
    assert_fields(&denied, &[("reason", "l7_mismatch"), ("path", "/secret")]);
    fixture.node.expect_records(2, &[("kind", "request"), ("verdict", "allow"), ("rule", "plain")]);
}

fn proxies_requests_over_http_and_socks() {
    let (fixture, origin) = start();
    let by_name = format!("socks5h://{}", fixture.relay().proxy_addr());
    let by_address = format!("socks5://{}", fixture.relay().proxy_addr());
    let address = format!("http://127.0.0.1:{}{HELLO}", fixture.ports.plain);
    let not_allowed = Outcome::Error("0x02: Connection not allowed by ruleset");

    let calls = [
        (get_via(&by_name, HELLO), Outcome::Status(200)),
        (get_via(&by_name, &url(&fixture, SECURE, HELLO)), Outcome::Status(200)),
        (get_via(&by_name, "https://evil.test/"), not_allowed),
        (get_via(&by_address, &address), not_allowed),
    ];
    check_library(&fixture, &origin, "requests", &calls);
    origin.assert_received(HELLO, "python-requests/");

    let record = fixture.node.expect_record(&[("detail", "ip_target_no_cidr_rule"), ("method", "SOCKS5")]);
    assert_fields(&record, &[("verdict", "deny"), ("reason", "no_grant")]);
}

fn proxies_httpx() {
    let (fixture, origin) = start();
    check_library(&fixture, &origin, "httpx", &[]);
    origin.assert_received(HELLO, "python-httpx/");

    check_calls(&fixture, "httpx-async", &[(RequestSpec { times: 20, ..get(HELLO) }, Outcome::Status(200))]);
}

fn proxies_aiohttp_and_websockets() {
    let (fixture, origin) = start();
    let websocket = |route, path| get(&url(&fixture, route, path).replacen("http", "ws", 1));
    let calls = [
        (websocket(PLAIN, HELLO), Outcome::Error("WSServerHandshakeError: 403")),
        (websocket(PLAIN, "/chat"), Outcome::Chat),
        (websocket(SECURE, "/chat"), Outcome::Chat),
    ];
    check_library(&fixture, &origin, "aiohttp", &calls);
    origin.assert_received(HELLO, "Python/");

    let record = fixture.node.expect_record(&[("kind", "close"), ("rule", "chat")]);
    assert_eq!(record["close"], "done", "{record}");

    // Without `trust_env`, aiohttp tries to reach the host directly and fails.
    check_calls(&fixture, "aiohttp-default", &[(get(HELLO), Outcome::Error("Cannot connect to host none.web.test:"))]);
}

/// The expected result of a call.
#[derive(Debug, Clone, Copy)]
enum Outcome {
    Status(u16),
    /// An exception whose message contains this text.
    Error(&'static str),
    /// A WebSocket that carries the server's greeting and an echo.
    Chat,
}

/// Runs the calls common to the third-party Python libraries, followed by `extra_calls`.
fn check_library(fixture: &Fixture, origin: &Origin, library: &str, extra_calls: &[(RequestSpec, Outcome)]) {
    let local_server = Upstream::http("127.0.0.1:0");
    let secure = url(fixture, SECURE, HELLO);
    let proxy_with_login = format!("http://user:hunter2@{}", fixture.relay().proxy_addr());
    let body = fixture.file("body");
    fs::write(&body, content(1_000_000)).unwrap();

    let mut calls = vec![
        // Denials come first: a request, a redirected request, a tunnel, and an IPv6 literal as the library formats it.
        (get("/secret"), Outcome::Status(403)),
        (get(REDIRECT_PATH), Outcome::Status(403)),
        (get("https://evil.test/"), Outcome::Error(": 403")),
        (get("https://[::1]:9443/"), Outcome::Error(": 40")),
        (get(HELLO), Outcome::Status(200)),
        (get(&secure), Outcome::Status(200)),
        (upload(HELLO, &body), Outcome::Status(200)),
        (RequestSpec { times: 20, ..get(HELLO) }, Outcome::Status(200)),
        (get_via(&proxy_with_login, HELLO), Outcome::Status(200)),
        (get_via(&proxy_with_login, &secure), Outcome::Status(200)),
        (get(&format!("http://{}/", local_server.address)), Outcome::Status(200)),
    ];
    calls.extend_from_slice(extra_calls);
    check_calls(fixture, library, &calls);

    let heads = origin.heads();
    assert!(!heads.iter().any(|head| head.to_ascii_lowercase().contains("proxy-")), "{heads:#?}");
    assert_eq!(local_server.received().len(), 1, "the loopback request should bypass the proxy");
    assert_password_not_audited(fixture);
}

/// Runs a client that is configured only by the environment variables that nova-init sets.
fn check_calls(fixture: &Fixture, client: &str, calls: &[(RequestSpec, Outcome)]) {
    let target = fixture.proxied(PLAIN).with_only_env(fixture.relay().environment());
    let requests: Vec<_> = calls.iter().map(|(request, _)| request.clone()).collect();
    let results = Client::by_name(client).run(&target, &requests, fixture.dir());

    let expected: Vec<_> =
        calls.iter().flat_map(|(request, outcome)| iter::repeat_n(*outcome, request.times)).collect();
    assert_eq!(results.len(), expected.len(), "{results:#?}");

    for (outcome, result) in expected.into_iter().zip(&results) {
        let is_match = match outcome {
            Outcome::Status(status) => result["status"] == status,
            Outcome::Error(part) => result["error"].as_str().is_some_and(|error| error.contains(part)),
            Outcome::Chat => result["messages"] == json!(["welcome", "hello"]),
        };
        assert!(is_match, "expected {outcome:?}, got {result}");
    }
}

fn curl_works_in_every_proxy_mode() {
    let curl = installed("curl");
    let (fixture, _origin) = start();
    let proxy = fixture.relay().proxy_addr();
    let http = format!("http://{proxy}");
    let socks = format!("socks5h://{proxy}");
    let ca = fixture.file("web.pem");

    let get = |args: &[&str], url: &str| {
        let mut command = Command::new(&curl);
        command.args(["-sS", "--max-time", "60", "-w", "%{http_code} %{http_connect} %{errormsg}", "-o"]);
        command.arg(fixture.file("got")).args(args).arg(url);
        run(fixture.dir(), &mut command).stdout
    };

    let plain = url(&fixture, PLAIN, HELLO);
    let secure = url(&fixture, SECURE, HELLO);
    for (args, url, expected) in [
        (&["-x", &http][..], &plain, "200 000"),
        // Plain HTTP through a tunnel, as HTTP/1.1 and HTTP/2, then HTTP/1.0 to the proxy.
        (&["-x", &http, "-p"], &plain, "200 200"),
        // The host supports only HTTP/1.1, so this request is allowed but fails upstream.
        (&["-x", &http, "-p", "--http2-prior-knowledge"], &plain, "502 200"),
        (&["-x", &http, "--proxy1.0", &proxy], &secure, "200 200"),
        (&["-x", &http, "--cacert", &ca], &secure, "200 200"),
        (&["-x", &http, "-U", "user:hunter2", "--cacert", &ca], &secure, "200 200"),
        (&["-x", &socks], &plain, "200 000"),
        (&["-x", &socks, "--cacert", &ca], &secure, "200 000"),
        (&["-x", &http, "-X", "POST", "-d", "hello", "-H", "Expect: 100-continue"], &plain, "200 000"),
    ] {
        let args = [args, &["--cacert", &ca]].concat();
        let output = get(&args, url);
        assert!(output.starts_with(expected), "{args:?} {url}: {output}");
    }

    // Denials of a request, a tunnel and a SOCKS5 destination.
    assert!(get(&["-x", &http], &url(&fixture, PLAIN, "/secret")).starts_with("403 000"));
    assert!(get(&["-x", &http], "https://evil.test/").starts_with("000 403"));
    assert!(get(&["-x", &socks], "https://evil.test/").contains("000 000"));

    fixture.node.expect_records(3, &[("direction", "egress"), ("verdict", "deny")]);
    assert_password_not_audited(&fixture);
}

/// Asserts that the audit log has the proxy password neither in clear nor in Base64.
fn assert_password_not_audited(fixture: &Fixture) {
    let log = format!("{:?}", fixture.node.audit_records());
    assert!(!log.contains("hunter2") && !log.contains("dXNlcjpodW50ZXIy"), "{log}");
}

fn url(fixture: &Fixture, route: Route, path: &str) -> String {
    fixture.proxied(route).base + path
}

fn get_via(proxy: &str, target: &str) -> RequestSpec {
    RequestSpec { proxy: proxy.to_owned(), ..get(target) }
}
