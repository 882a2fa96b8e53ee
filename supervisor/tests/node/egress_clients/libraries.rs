//! Third-party Python HTTP libraries, configured only by the environment variables that nova-init sets.

use std::process::Stdio;

use nova_testkit::programs::{python_with, run_with_env, script};
use nova_testkit::{Upstream, assert_fields};
use serde_json::{Value, json};

use super::fixture::{Fixture, PLAIN_URL, REDIRECT_PATH, TLS_URL};

/// A library call and its expected result: a status, or a substring of the exception message.
struct Call {
    spec: Value,
    expected: Result<Value, &'static str>,
}

fn get(url: &str, status: u16) -> Call {
    call_with("get", url, Ok(json!(status)))
}

fn call_with(action: &str, url: &str, expected: Result<Value, &'static str>) -> Call {
    Call { spec: json!({"action": action, "url": url}), expected }
}

/// Returns a GET call that uses an explicitly configured proxy.
fn get_via_proxy(proxy: String, url: &str, expected: Result<u16, &'static str>) -> Call {
    Call { spec: json!({"action": "get", "url": url, "proxy": proxy}), expected: expected.map(|status| json!(status)) }
}

/// Runs the calls common to all libraries, followed by `extra_calls`.
fn check_library(library: &str, user_agent: &str, extra_calls: impl Fn(&Fixture) -> Vec<Call>) -> Fixture {
    let python = python_with(library);
    let fixture = Fixture::start(vec![(REDIRECT_PATH, Vec::new())]);
    let local_server = Upstream::http("127.0.0.1:0");
    let plain = format!("{PLAIN_URL}/files/hello");

    let secure = format!("{TLS_URL}/files/hello");
    let proxy_with_login = format!("http://user:hunter2@{}", fixture.proxy);
    let mut calls = vec![
        // Denials come first: a request, a redirected request, a tunnel, and an IPv6 literal as the library formats it.
        get(&format!("{PLAIN_URL}/secret"), 403),
        get(&format!("{PLAIN_URL}{REDIRECT_PATH}"), 403),
        call_with("get", "https://evil.test/", Err("403")),
        call_with("get", "https://[::1]:9443/", Err("40")),
        get(&plain, 200),
        get(&secure, 200),
        call_with("post", &plain, Ok(json!(200))),
        call_with("concurrent", &plain, Ok(json!(vec![200; 20]))),
        get_via_proxy(proxy_with_login.clone(), &plain, Ok(200)),
        get_via_proxy(proxy_with_login, &secure, Ok(200)),
        get(&format!("http://{}/", local_server.address), 200),
    ];

    calls.extend(extra_calls(&fixture));
    let mut command = script(&python, &format!("python/{library}_calls.py"));
    let list: Vec<&Value> = calls.iter().map(|call| &call.spec).collect();
    command.arg(json!(list).to_string()).env_clear().envs(fixture.environment()).env("PYTHONDONTWRITEBYTECODE", "1");
    let results = run_with_env(Stdio::null(), fixture.node.dir.path(), &mut command).json_lines();
    assert_eq!(results.len(), calls.len(), "{results:#?}");

    for (Call { spec, expected }, result) in calls.iter().zip(&results) {
        let is_match = match expected {
            Ok(status) => result["status"] == *status,
            Err(part) => result["error"].as_str().is_some_and(|error| error.contains(part)),
        };
        assert!(is_match, "{spec}: expected {expected:?}, got {result}");
    }

    let requests = fixture.requests();
    assert!(fixture.has_received("/files/hello", user_agent), "{requests:#?}");
    assert!(!requests.iter().any(|request| request.to_ascii_lowercase().contains("proxy-")), "{requests:#?}");

    // The loopback request bypassed the proxy.
    assert_eq!(local_server.received().len(), 1);
    let log = format!("{:?}", fixture.node.audit_records());
    assert!(!log.contains("hunter2") && !log.contains("dXNlcjpodW50ZXIy"), "{log}");
    fixture
}

#[test]
#[ignore = "interop: needs Python with requests"]
fn proxies_requests_over_http_and_socks() {
    let socks = |fixture: &Fixture| {
        let by_name = format!("socks5h://{}", fixture.proxy);
        let by_address = format!("socks5://{}", fixture.proxy);
        let address = format!("http://{}:8080/files/hello", fixture.node.ip(80));
        vec![
            get_via_proxy(by_name.clone(), &format!("{PLAIN_URL}/files/hello"), Ok(200)),
            get_via_proxy(by_name.clone(), &format!("{TLS_URL}/files/hello"), Ok(200)),
            get_via_proxy(by_name, "https://evil.test/", Err("0x02: Connection not allowed by ruleset")),
            get_via_proxy(by_address, &address, Err("0x02: Connection not allowed by ruleset")),
        ]
    };

    let fixture = check_library("requests", "python-requests/", socks);
    let record = fixture
        .node
        .wait_for_record(|record| record["detail"] == "ip_target_no_cidr_rule" && record["method"] == "SOCKS5");
    assert_fields(&record, &[("verdict", "deny"), ("reason", "no_grant")]);
}

#[test]
#[ignore = "interop: needs Python with httpx"]
fn proxies_httpx() {
    check_library("httpx", "python-httpx/", |_| Vec::new());
}

#[test]
#[ignore = "interop: needs Python with aiohttp"]
fn proxies_aiohttp_and_websockets() {
    let with_scheme = |scheme: &str, url: &str| format!("{scheme}{}", url.split_once(':').unwrap().1);
    let fixture = check_library("aiohttp", "Python/", |_| {
        vec![
            // Without proxy settings, aiohttp tries to reach the host directly and fails.
            call_with("ignore_env", &format!("{PLAIN_URL}/files/hello"), Err("Cannot connect to host plain.test:8080")),
            call_with("websocket", &format!("{}/files/hello", with_scheme("ws:", PLAIN_URL)), Err("403")),
            call_with("websocket", &format!("{}/chat", with_scheme("ws:", PLAIN_URL)), Ok(json!(["welcome", "hello"]))),
            call_with("websocket", &format!("{}/chat", with_scheme("wss:", TLS_URL)), Ok(json!(["welcome", "hello"]))),
        ]
    });

    let record = fixture.node.expect_record(&[("kind", "close"), ("rule", "chat")]);
    assert_eq!(record["close"], "done", "{record}");
}
