//! HTTP clients call a workload. Their results are checked against the app's request log and the audit log.

use std::collections::BTreeSet;
use std::{fs, iter};

use libtest_mimic::Trial;
use nova_testkit::header;
use serde_json::{Value, json};

use crate::fixture::{CLIENT_ID, Fixture};
use crate::origin::{CONCURRENT_REQUESTS, Origin, ReceivedRequest};
use crate::programs::clients::Client;
use crate::routes::{Mode, Protocol, Route};
use crate::task::{RequestSpec, TE_TRAILERS, assert_denied, checksum, content, field, get, upload};
use crate::trial::{LONG, trial};

const ORDERS: &str = "http: {methods: [GET, HEAD, POST], paths: ['/v1/orders/**']}";
const BODY_LEN: usize = 1 << 20;

pub(crate) fn trials() -> Vec<Trial> {
    let java = |client, mode| Case { reports_details: false, ..Case::new(client, mode) };
    vec![
        Case::new("curl", Mode::Mtls).trial("curl_http1"),
        // Each of the three curl processes uses one connection, even for parallel requests.
        Case::new("curl-h2", Mode::Tls).with_connections(3).trial("curl_http2"),
        // curl 7.88 cannot reuse a prior-knowledge HTTP/2 connection.
        Case { keep_alive: false, reports_details: false, ..Case::new("curl-h2", Mode::Tcp) }.trial("curl_h2c"),
        Case { supports_expect: false, reports_details: false, ..Case::new("http.client", Mode::Mtls) }
            .trial("python_http1"),
        Case { keep_alive: false, reports_details: false, ..Case::new("urllib", Mode::Mtls) }.trial("python_urllib"),
        Case::new("node", Mode::Mtls).trial("nodejs_http1"),
        Case::new("node-http2", Mode::Tls).with_connections(1).trial("nodejs_http2"),
        Case::new("go", Mode::Tls).trial("go_http1"),
        Case::new("go-h2", Mode::Mtls).with_connections(1).trial("go_http2"),
        Case::new("go-h2", Mode::Tcp).with_connections(1).trial("go_h2c"),
        java("java", Mode::Mtls).trial("java_http1").with_kind(LONG),
        java("java-h2", Mode::Mtls).trial("java_http2"),
        Case { http2: false, ..java("java-h2", Mode::Tcp) }.trial("java_h2c_upgrade_falls_back_to_http1"),
    ]
}

/// Starts a node that allows requests for orders on the HTTP port of each mode.
pub(super) fn start() -> (Fixture, Origin) {
    Fixture::builder()
        .with_tls12()
        .allow("x-to-mtls", Route::In(Mode::Mtls, Protocol::Http), ORDERS)
        .allow("outside-to-edge", Route::In(Mode::Tls, Protocol::Http), ORDERS)
        .allow("outside-to-plain", Route::In(Mode::Tcp, Protocol::Http), ORDERS)
        .start_with_origin()
}

/// A client, the mode of the port that it calls, and its features.
struct Case {
    client: &'static Client,
    mode: Mode,
    /// Whether the responses arrive over HTTP/2.
    http2: bool,
    /// Whether the client reuses connections. If not, it sends only a few requests.
    keep_alive: bool,
    supports_expect: bool,
    /// Whether the client reports trailers and `100 Continue`.
    reports_details: bool,
    /// Total number of connections, if deterministic.
    connections: Option<usize>,
}

impl Case {
    fn new(client: &str, mode: Mode) -> Self {
        let client = Client::by_name(client);
        Self {
            client,
            mode,
            http2: client.http2,
            keep_alive: true,
            supports_expect: true,
            reports_details: true,
            connections: None,
        }
    }

    fn with_connections(self, count: usize) -> Self {
        Self { connections: Some(count), ..self }
    }

    fn trial(self, name: &str) -> Trial {
        trial(module_path!(), name, move || self.run())
    }

    fn run(&self) {
        let (fixture, app) = start();
        let body = fixture.file("body");
        fs::write(&body, content(BODY_LEN)).unwrap();

        let requests = self.requests(&body);
        let target = fixture.proxied(Route::In(self.mode, Protocol::Http));
        let results = self.client.run(&target, &requests, fixture.dir());

        let sent: Vec<_> = requests.iter().flat_map(|request| iter::repeat_n(request, request.times)).collect();
        assert_eq!(results.len(), sent.len(), "{results:#?}");
        for (request, result) in sent.iter().zip(&results) {
            self.check_result(request, result);
        }

        self.check_app(&sent, &app.requests());
        self.check_audit_log(&fixture, &results);
    }

    /// Returns the requests to send. The name of each selects its checks in [`Self::check_result`].
    fn requests(&self, body: &str) -> Vec<RequestSpec> {
        let first = get("/v1/orders/42?color=blue&color=%20red").named("get");
        let echo = upload("/v1/orders/echo", body).with_header(TE_TRAILERS).named("echo");
        let denied = get("/v1/orders/42").with_method("DELETE").named("denied");
        if !self.keep_alive {
            return vec![first, RequestSpec { sized: true, ..echo }, denied, get("/v2").named("denied")];
        }

        let mut requests = vec![first, echo.clone()];
        if self.supports_expect {
            requests.push(RequestSpec { expect: Some(true), ..echo });
        }

        requests.push(get("/v1/orders/42").with_method("HEAD").named("head"));
        requests.push(get("/v1/orders/none").named("none"));
        requests.push(denied);
        requests.extend((0..20).map(|index| get(&format!("/v1/orders/{index}")).named("get")));

        let together = get("/v1/orders/together").named("get");
        requests.push(RequestSpec { times: CONCURRENT_REQUESTS, multiplex: true, ..together });
        requests.push(upload("/v2/upload", body).named("denied"));
        requests
    }

    fn check_result(&self, request: &RequestSpec, result: &Value) {
        let version = if self.http2 { json!(2) } else { json!(1.1) };
        assert!(result["error"].is_null(), "{request:?}: {result}");
        assert_eq!(result["call"], request.name, "{result}");
        assert_eq!(result["version"], version, "{result}");

        match request.name.as_str() {
            "get" => {
                assert_response(result, 200, request_line(request).as_bytes());
                assert_eq!(field(&result["fields"], "content-type"), Some("text/plain"), "{result}");
            }
            "echo" => {
                assert_response(result, 200, &content(BODY_LEN));
                if self.reports_details {
                    let length = BODY_LEN.to_string();
                    assert_eq!(field(&result["trailers"], "x-length"), Some(length.as_str()), "{result}");
                    assert_eq!(result["early"][0] == 100, request.expect == Some(true), "{result}");
                }
            }
            "head" => {
                assert_response(result, 200, b"");
                assert_eq!(field(&result["fields"], "content-length"), Some("1234"), "{result}");
            }
            "none" => assert_response(result, 204, b""),
            "denied" => assert_denied(result),
            other => panic!("unknown call {other}"),
        }
    }

    fn check_app(&self, sent: &[&RequestSpec], received: &[ReceivedRequest]) {
        let allowed = sent.iter().copied().filter(|request| request.name != "denied");
        let expected: Vec<_> = allowed.map(request_line).collect();
        let actual: Vec<_> = received.iter().map(ReceivedRequest::request_line).collect();
        assert_eq!(actual, expected);

        for ReceivedRequest { head, body } in received {
            assert_eq!(header(head, "x-forwarded-for").as_deref(), Some("127.0.0.1"), "{head}");

            let identity = header(head, "x-forwarded-client-cert").unwrap_or_default();
            assert_eq!(identity.contains(&format!("URI={CLIENT_ID}")), self.mode == Mode::Mtls, "{head}");

            for name in ["connection", "upgrade", "http2-settings", "keep-alive"] {
                assert_eq!(header(head, name), None, "{name} of {head}");
            }

            let body_len = if head.starts_with("POST") { BODY_LEN } else { 0 };
            assert!(*body == content(body_len), "wrong body of {} bytes for {head}", body.len());
        }
    }

    fn check_audit_log(&self, fixture: &Fixture, results: &[Value]) {
        let node = &fixture.node;
        let denials: Vec<_> = results.iter().filter(|result| result["call"] == "denied").collect();
        let allowed = node.expect_records(results.len() - denials.len(), &[("kind", "request"), ("verdict", "allow")]);
        let denied = node.expect_records(denials.len(), &[("kind", "request"), ("verdict", "deny")]);
        let all = node.expect_records(results.len(), &[("kind", "request")]);

        let peer = if self.mode == Mode::Mtls { Some(CLIENT_ID) } else { None };
        for record in &allowed {
            assert!(record["peer"].as_str() == peer && record["src"].is_string(), "{record}");
        }
        for record in &denied {
            assert!(record["reason"] == "l7_mismatch" && record["status"] == 403, "{record}");
        }
        for result in denials {
            let id = field(&result["fields"], "x-nova-decision-id").unwrap();
            assert!(denied.iter().any(|record| record["decision_id"] == id), "{result}");
        }

        if let Some(connections) = self.connections {
            assert_eq!(count_connections(&all), connections, "{all:#?}");
        }

        // Sequential requests share one connection, even across a denial.
        if self.keep_alive {
            let mut sequential = all;
            sequential.retain(|record| record["path"] == "/v1/orders/42" || record["path"] == "/v1/orders/19");
            assert!(sequential.iter().any(|record| record["verdict"] == "deny"), "{sequential:#?}");
            assert_eq!(count_connections(&sequential), 1, "{sequential:#?}");
        }
    }
}

#[track_caller]
fn assert_response(result: &Value, status: u16, body: &[u8]) {
    assert_eq!(result["status"], status, "{result}");
    assert_eq!(result["length"], body.len(), "{result}");
    assert_eq!(result["sum"], checksum(body), "{result}");
}

fn request_line(request: &RequestSpec) -> String {
    format!("{} {} HTTP/1.1", request.method, request.target)
}

fn count_connections(records: &[Value]) -> usize {
    let sources: BTreeSet<_> = records.iter().map(|record| record["src"].as_str().unwrap()).collect();
    sources.len()
}
