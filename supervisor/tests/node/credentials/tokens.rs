//! Tokens from a workload's identity, with a scripted SPIRE agent and token endpoint that can misbehave. The platform
//! scenario `identity.sh` uses a real SPIRE and Authlib.

use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::time::{Duration, SystemTime};

use nova_testkit::http::h2::{H2Conn, find_field};
use nova_testkit::pki::fake_spire::FakeSpireAgent;
use nova_testkit::upstream::tls::TlsUpstream;
use nova_testkit::vault::Vault;
use nova_testkit::{
    HttpResponse, Node, NodeOptions, POD_A, POD_B, POD_X, Upstream, assert_fields, header, read_head, read_request,
    read_response, wait_until, yaml_patch,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::aws::{expected_authorization, sha256};
use super::support::{AWS, SESSION, get, post};
use crate::identity::secrecy::contains_secret;
use crate::identity::status::start_agent;

const JWT_OF_X: &str = "eyJ.claims-of-x.signature-5c1e70";
const JWT_OF_B: &str = "eyJ.claims-of-b.signature-9a44d2";

const RULES: &str = "
external_cas: [{name: web-ca, pem_file: web-ca.pem}, {name: partner-ca, pem_file: partner-ca.pem}]
credentials:
  - {name: jwt, form: header, header: x-identity, hosts: [api.test], owner: o, token: {audience: api}}
  - name: cloud
    form: bearer
    hosts: [api.test]
    owner: o
    token:
      audience: auth
      endpoint: {url: 'https://auth.test:9443/token', grant: jwt_bearer, scope: 'read a&b', ca: web-ca, addresses: [NET.0/24]}
rules:
  - {id: jwt, FROM_TO, http: {paths: [/jwt]}, credential: jwt}
  - {id: cloud, FROM_TO, http: {paths: ['/v1/**']}, credential: cloud, app_credentials: deny}
  - {id: plain, FROM_TO, http: {paths: [/plain]}}
";
const FROM_TO: &str =
    "tenant: t, from: {workload: '*'}, to: {external: api.test, port: 9443, ca: web-ca, addresses: [NET.0/24]}";

struct Fixture {
    node: Node,
    rules: String,
    agent: FakeSpireAgent,
    _agent_dir: TempDir,
}

impl Fixture {
    fn start() -> Self {
        Self::start_with(options())
    }

    fn start_with(options: NodeOptions) -> Self {
        let (agent, agent_dir, identity) = start_agent();
        agent.set_jwt_svid("spiffe://nova.test/t/t/w/x", JWT_OF_X);
        agent.set_jwt_svid("spiffe://nova.test/t/t/w/b", JWT_OF_B);

        let rules = options.rules.clone();
        let node = Node::start_with(NodeOptions { identity, ..options });
        Self { node, rules, agent, _agent_dir: agent_dir }
    }

    fn api(&self) -> Upstream {
        Upstream::https(&self.node.addr(80, 9443), &self.node.web_cert("api.test"))
    }

    /// Starts a token endpoint that passes the number of each request, from 0, to `respond`.
    fn endpoint(&self, respond: impl Fn(usize) -> String + Send + Sync + 'static) -> TlsUpstream {
        self.server(81, "auth.test", respond)
    }

    fn server(&self, octet: u8, host: &str, respond: impl Fn(usize) -> String + Send + Sync + 'static) -> TlsUpstream {
        let count = AtomicUsize::new(0);
        let config = self.node.web_tls_config(host, &[]);

        TlsUpstream::start(&self.node.addr(octet, 9443), config, move |connection, mut tls| {
            while let Ok(request) = read_request(&mut tls) {
                connection.record(request);
                let _closed = tls.write_all(respond(count.fetch_add(1, Ordering::SeqCst)).as_bytes());
            }
        })
    }

    fn call(&self, pod: &str, path: &str) -> HttpResponse {
        self.node.connect_proxy(pod).round_trip(get("api.test", path, ""))
    }

    /// Returns the `Authorization` header that `api` receives with a request from `pod`.
    #[track_caller]
    fn authorization(&self, api: &Upstream, pod: &str) -> String {
        let response = self.call(pod, "/v1/x");
        assert_eq!(response.status, 200, "{}", response.text());
        header(&api.received().pop().unwrap(), "authorization").unwrap()
    }

    #[track_caller]
    fn expect_denial(&self, detail: &str) -> HttpResponse {
        let response = self.call(POD_X, "/v1/x");
        let (status, reason) = match detail {
            "credential_token_ceiling" => (403, "credential_unavailable"),
            _ => (503, "token_fetch_failed"),
        };
        assert_eq!(response.status, status);

        let expected = [("verdict", "deny"), ("reason", reason), ("detail", detail), ("credential", "cloud")];
        assert_fields(&self.node.egress_record(&response), &expected);
        response
    }

    fn publish_settings(&self, settings: Value) {
        let tenants = json!({"t": settings});
        self.node.publish_modified(&self.rules, |data| data.tenants = serde_json::from_value(tenants.clone()).unwrap());
    }
}

fn rules() -> String {
    RULES.replace("FROM_TO", FROM_TO)
}

fn rules_with_endpoint(patch: Value) -> String {
    yaml_patch::edit(&rules(), json!({"credentials": {"cloud": {"token": {"endpoint": patch}}}}))
}

/// Returns a node on which `cloud` signs requests to `service` with keys from STS.
fn sts_options(service: &str) -> NodeOptions {
    let form = format!("form: sigv4\n    region: eu-west-1\n    service: {service}");
    let grant = "grant: web_identity, role_arn: 'arn:aws:iam::1:role/a'";

    let rules = rules().replace("form: bearer", &form).replace("grant: jwt_bearer, scope: 'read a&b'", grant);
    NodeOptions { rules, ..options() }
}

/// Returns a node on which `service-a` lists no credential.
fn options() -> NodeOptions {
    let listed = json!({"credentials": ["jwt", "cloud"]});
    let options = NodeOptions { rules: rules(), ..NodeOptions::default() };
    options.with_host("auth.test", "NET.81").edit_endpoint("x", listed.clone()).edit_endpoint("b", listed)
}

fn response(status: &str, body: &Value) -> String {
    let body = body.to_string();
    format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn issue(number: usize) -> String {
    issue_for(number, 3600)
}

fn issue_for(number: usize, seconds: u64) -> String {
    response("200 OK", &json!({"access_token": format!("access-token-{number}"), "expires_in": seconds}))
}

fn issue_keys(_number: usize) -> String {
    let expiration = humantime::format_rfc3339(SystemTime::now() + Duration::from_hours(1));
    let body = format!(
        "<Response><Credentials><AccessKeyId>AKIDEXAMPLE</AccessKeyId><SecretAccessKey>{AWS}</SecretAccessKey>\
         <SessionToken>{SESSION}</SessionToken><Expiration>{expiration}</Expiration></Credentials></Response>"
    );
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

#[test]
fn injects_only_own_jwt_svid() {
    let fixture = Fixture::start();
    let api = fixture.api();
    fixture.publish_settings(json!({"audit": true}));

    for (pod, path, expected) in [
        (POD_X, "/jwt", Some(JWT_OF_X)),
        (POD_B, "/jwt", Some(JWT_OF_B)),
        (POD_X, "/plain", None),
        (POD_X, "/only-audited", None),
    ] {
        assert_eq!(fixture.call(pod, path).status, 200);
        assert_eq!(header(&api.received().pop().unwrap(), "x-identity").as_deref(), expected, "{pod} {path}");
    }

    assert_eq!(fixture.agent.requests().pop().unwrap(), "nova:pod_uid:pod-b");
    assert_eq!(fixture.node.expect_records(2, &[("credential", "jwt")])[0]["credential_injected"], true);

    assert!(!fixture.node.endpoint("x").unwrap()["lacks"].to_string().contains("jwt"));

    let unlisted = fixture.call(POD_A, "/jwt");
    assert_fields(&fixture.node.egress_record(&unlisted), &[("detail", "credential_pod")]);
}

#[test]
fn fetches_one_token_per_workload() {
    let fixture = Fixture::start();
    let api = fixture.api();
    let endpoint = fixture.endpoint(issue);

    let mut links: Vec<_> = (0..16).map(|_| fixture.node.connect_proxy(POD_X)).collect();
    for link in &mut links {
        link.send(post("api.test", "Authorization: Bearer dummy\r\n", "body"));
    }
    for link in &mut links {
        assert_eq!(read_response(link).unwrap().status, 200);
    }
    assert!(api.received().iter().all(|request| request.contains("access-token-0") && request.ends_with("body")));

    fixture.node.publish(&rules());
    assert_eq!(fixture.authorization(&api, POD_B), "Bearer access-token-1");
    assert_eq!(fixture.authorization(&api, POD_X), "Bearer access-token-0");

    let request = endpoint.log.requests().remove(0);
    assert!(request.head.ends_with(&format!("&assertion={JWT_OF_X}&scope=read%20a%26b")), "{request:?}");
    assert_eq!(request.peer_ip, fixture.node.ip(11));

    let record = fixture.node.expect_record(&[("rule", "@token"), ("workload", "x")]);
    assert_fields(&record, &[("verdict", "allow"), ("dest_host", "auth.test"), ("credential", "cloud")]);
}

#[test]
fn export_accepts_token_requests() {
    let fixture = Fixture::start();
    let api = fixture.api();
    let _endpoint = fixture.endpoint(issue);

    fixture.authorization(&api, POD_X);
    fixture.node.expect_record(&[("rule", "@token")]);

    let path = |name: &str| fixture.node.dir.path().join(name).display().to_string();
    let mut export = std::process::Command::new(nova_testkit::workspace_binary("nova-supervisor"));
    export.args(["audit", "export", "--json", "--bundles", &path("bundle.tar.gz"), "--out", &path("export")]);
    let output = export.arg(path("audit.jsonl")).output().unwrap();

    assert!(output.status.success(), "{output:?}");
    let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(summary["decisions"]["skipped"]["token_request"], 1, "{summary}");
}

#[test]
fn token_endpoint_stays_closed_to_workload() {
    let fixture = Fixture::start();
    let api = fixture.api();
    let _endpoint = fixture.endpoint(issue);
    fixture.authorization(&api, POD_X);

    let denied = fixture.node.send_egress(get("auth.test", "/token", ""));
    assert_fields(&fixture.node.egress_record(&denied), &[("reason", "no_grant")]);
}

#[test]
fn token_request_can_expect_continue() {
    let fixture = Fixture::start();
    let _api = fixture.api();
    let _endpoint = fixture.endpoint(issue);

    let request = post("api.test", "Expect: 100-continue\r\n", "body");
    let mut link = fixture.node.connect_proxy(POD_X);
    link.send(request.strip_suffix("body").unwrap());

    assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 100"));
    assert_eq!(link.round_trip("body").status, 200);
}

#[test]
fn renews_token_without_failed_requests() {
    let fixture = Fixture::start();
    let api = fixture.api();
    let _endpoint = fixture.endpoint(|number| issue_for(number, if number < 2 { 3 } else { 3600 }));

    wait_until("the third token is used", || fixture.authorization(&api, POD_X) == "Bearer access-token-2");
}

/// Checks that `rejection` replaces the first token, and that the API gets each request once.
fn assert_renewed_after(rejection: &'static str, status_for_app: u16) {
    let fixture = Fixture::start();
    let endpoint = fixture.endpoint(issue);

    let config = fixture.node.web_tls_config("api.test", &[]);
    let api = TlsUpstream::start(&fixture.node.addr(80, 9443), config, move |connection, mut tls| {
        while let Ok(request) = read_request(&mut tls) {
            let status = if request.contains("access-token-0") { rejection } else { "201 Created" };
            connection.record(request);
            let _closed = tls.write_all(response(status, &json!({})).as_bytes());
        }
    });

    let mut calls = 0;
    wait_until("the API accepts a token", || {
        calls += 1;
        let status = fixture.call(POD_X, "/v1/x").status;
        assert!(status == 201 || status == status_for_app, "{status}");
        status == 201
    });

    assert_eq!(api.log.requests().len(), calls);
    assert_eq!(endpoint.log.requests().len(), 2);
}

#[test]
fn renews_rejected_token() {
    assert_renewed_after("401 Unauthorized", 401);
}

#[test]
fn renews_rejected_and_echoed_token() {
    assert_renewed_after("401 Unauthorized\r\nWWW-Authenticate: Bearer error=access-token-0", 502);
}

#[test]
fn renews_token_that_grpc_rejects() {
    let fixture = Fixture::start();
    let endpoint = fixture.endpoint(issue);

    let config = fixture.node.web_tls_config("api.test", &["h2"]);
    let _api = TlsUpstream::start_h2(&fixture.node.addr(80, 9443), config, |_, h2, stream, fields| {
        let is_first = find_field(fields, "authorization") == Some("Bearer access-token-0");
        h2.headers(stream, &[(":status", "200"), ("grpc-status", if is_first { "16" } else { "0" })], true);
    });

    let head = [
        (":method", "POST"),
        (":scheme", "http"),
        (":authority", "api.test:9443"),
        (":path", "/v1/Get"),
        ("content-type", "application/grpc"),
    ];
    wait_until("the API accepts a token", || {
        let mut app = H2Conn::client(fixture.node.open_tunnel(POD_X, "api.test:9443"));
        app.headers(1, &head, true);
        app.read_response(1).get("grpc-status") == Some("0")
    });

    assert_eq!(endpoint.log.requests().len(), 2);
}

#[test]
fn changed_scope_discards_token() {
    let fixture = Fixture::start();
    let api = fixture.api();
    let _endpoint = fixture.endpoint(issue);
    assert_eq!(fixture.authorization(&api, POD_X), "Bearer access-token-0");

    fixture.node.publish(&rules_with_endpoint(json!({"scope": "read"})));
    assert_eq!(fixture.authorization(&api, POD_X), "Bearer access-token-1");
}

#[test]
fn revocation_stops_request_awaiting_token() {
    let fixture = Fixture::start();
    let api = fixture.api();
    let barrier = Arc::new(Barrier::new(2));
    let released = Arc::clone(&barrier);
    let endpoint = fixture.endpoint(move |number| {
        released.wait();
        issue(number)
    });

    let mut link = fixture.node.connect_proxy(POD_X);
    link.send(get("api.test", "/v1/x", ""));
    wait_until("the token is requested", || !endpoint.log.requests().is_empty());

    fixture.node.publish(&rules_with_endpoint(json!({"scope": "read"})));
    barrier.wait();

    assert_eq!(read_response(&mut link).unwrap().status, 403);
    assert_eq!(api.accepted(), 0);
}

#[test]
fn explains_rejection_without_secrets() {
    let fixture = Fixture::start_with(NodeOptions { log: "trace", ..options() });
    let api = fixture.api();
    let _endpoint = fixture.endpoint(|number| match number {
        0 => response("400 Bad Request", &json!({"error": "invalid_grant", "error_description": JWT_OF_X})),
        _ => issue(number),
    });

    let denied = fixture.expect_denial("credential_token_rejected");
    assert_eq!(api.accepted(), 0);

    let replay = String::from_utf8(fixture.node.cli(&["replay", &denied.decision_id()]).stdout).unwrap();
    for text in [denied.text(), replay, fixture.node.warnings()] {
        assert!(text.contains("invalid_grant") && !text.contains(JWT_OF_X), "{text}");
    }

    let metrics = String::from_utf8(fixture.node.cli(&["metrics"]).stdout).unwrap();
    let is_failure = |line: &str| line.contains(r#"rule="cloud""#) && line.contains(r#"result="failure""#);
    assert!(metrics.lines().any(is_failure), "{metrics}");

    wait_until("the next attempt succeeds", || fixture.call(POD_X, "/v1/x").status == 200);
    assert!(!fixture.node.warnings().contains("token"));

    let output = format!("{}{:?}", fixture.node.log(), fixture.node.audit_records());
    for secret in [JWT_OF_X, "access-token-1"] {
        assert!(!contains_secret(output.as_bytes(), secret.as_bytes()), "{secret}");
    }
}

#[test]
fn only_operator_sees_error_description() {
    let fixture = Fixture::start();
    let api = fixture.api();
    let _endpoint = fixture.endpoint(|number| {
        let description = match number {
            0 => return issue_for(0, 2),
            1 => format!("Wrong audience in {JWT_OF_X}"),
            _ => "Revoked\r\naccess-token-0 \x1b[2J".to_owned(),
        };
        response("400 Bad Request", &json!({"error": "invalid_client", "error_description": description}))
    });
    fixture.authorization(&api, POD_X);

    let second = r"400 invalid_client: Revoked [redacted] \u{1b}[2J";
    wait_until("ready has the second description", || {
        fixture.call(POD_X, "/v1/x");
        fixture.node.warnings().contains("Revoked [redacted]")
    });
    wait_until("the token has expired", || fixture.call(POD_X, "/v1/x").status == 503);

    let ready = String::from_utf8(fixture.node.cli(&["ready", "--json"]).stdout).unwrap();
    assert!(ready.contains(&second.replace('\\', r"\\")), "{ready}");

    let log = fixture.node.log();
    assert!(log.contains("Wrong audience in [redacted]") && log.contains("Revoked [redacted]"), "{log}");

    let denied = fixture.expect_denial("credential_token_rejected");
    for text in [format!("{denied:?}"), denied.text(), format!("{:?}", fixture.node.audit_records())] {
        assert!(!text.contains("Revoked") && !text.contains("Wrong audience"), "{text}");
    }
}

#[test]
fn token_request_follows_no_redirect() {
    let fixture = Fixture::start();
    let api = fixture.api();
    let status = "307 Temporary Redirect\r\nLocation: https://api.test:9443/plain";
    let _endpoint = fixture.endpoint(|_| response(status, &json!({"access_token": "from-a-redirect"})));

    assert!(fixture.expect_denial("credential_token_rejected").text().contains("redirect"));
    assert_eq!(api.accepted(), 0);
}

#[test]
fn verifies_token_endpoint() {
    let rules = rules_with_endpoint(json!({"ca": "partner-ca"}));
    let fixture = Fixture::start_with(NodeOptions { rules, ..options() });
    let endpoint = fixture.endpoint(issue);

    let denied = fixture.expect_denial("credential_token_endpoint");
    let record = fixture.node.expect_record(&[("rule", "@token"), ("reason", "upstream_identity")]);
    assert!(denied.text().contains(record["decision_id"].as_str().unwrap()));
    assert!(endpoint.log.requests().is_empty());
    fixture.node.wait_for_warning("set token.endpoint.ca");
}

#[test]
fn token_endpoint_passes_ssrf_guard() {
    // The address of the workload `b`.
    let fixture = Fixture::start_with(options().with_host("inside.test", "NET.31"));
    fixture.node.publish(&rules_with_endpoint(json!({"url": "https://inside.test:8443/token"})));

    let denied = fixture.expect_denial("credential_token_endpoint");
    assert!(!denied.text().contains("address_forbidden"), "{}", denied.text());
    fixture.node.expect_record(&[("rule", "@token"), ("reason", "address_forbidden")]);
    fixture.node.wait_for_warning("set token.endpoint.addresses");
}

#[test]
fn ceiling_forbids_token_endpoint() {
    assert_ceiling_applies(options(), issue);
}

#[test]
fn ceiling_forbids_sts_endpoint() {
    assert_ceiling_applies(sts_options("s3"), issue_keys);
}

fn assert_ceiling_applies(options: NodeOptions, issue: fn(usize) -> String) {
    let fixture = Fixture::start_with(options);
    let api = fixture.api();
    let endpoint = fixture.endpoint(issue);
    fixture.authorization(&api, POD_X);

    for to in [json!({"external": "auth.test"}), json!({"cidr": fixture.node.template("NET.81/32")})] {
        fixture.publish_settings(json!({"ceilings": [{"name": "c", "deny": [{"to": to, "ports": []}]}]}));
        fixture.expect_denial("credential_token_ceiling");
    }
    assert_eq!(endpoint.upstream.accepted(), 1);
}

#[test]
fn blocks_echoed_tokens() {
    let fixture = Fixture::start();
    let _endpoint = fixture.endpoint(issue);
    let echoes = [("/v1/x", "access-token-0"), ("/jwt", JWT_OF_X), ("/jwt", "signature-5c1e70")];
    let _api = fixture
        .server(80, "api.test", move |number| response(&format!("200 OK\r\nX-Echo: {}", echoes[number].1), &json!({})));

    for (path, echo) in echoes {
        let blocked = fixture.call(POD_X, path);
        assert_eq!(blocked.status, 502, "{echo}");
        assert_fields(&fixture.node.egress_record(&blocked), &[("reason", "credential_echoed")]);
    }
}

#[test]
fn signs_buffered_body_with_sts_keys() {
    let fixture = Fixture::start_with(sts_options("dynamodb"));
    let api = fixture.api();
    let endpoint = fixture.endpoint(issue_keys);

    let own_signature = "Authorization: AWS4-HMAC-SHA256 Credential=dummy\r\nX-Amz-Security-Token: dummy\r\n";
    let request = post("api.test", &format!("{own_signature}Expect: 100-continue\r\n"), "body");
    let mut link = fixture.node.connect_proxy(POD_X);
    link.send(request.strip_suffix("body").unwrap());
    assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 100"));
    assert_eq!(link.round_trip("body").status, 200);

    let request = api.received().remove(0);
    let expected = expected_authorization(&request, &sha256("body"), "dynamodb", "/v1/x", "");
    assert_eq!(header(&request, "authorization"), Some(expected));
    assert_eq!(header(&request, "x-amz-security-token").as_deref(), Some(SESSION));
    assert!(request.ends_with("\r\n\r\nbody"), "{request}");

    let form = format!(
        "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&WebIdentityToken={JWT_OF_X}\
         &RoleArn=arn%3Aaws%3Aiam%3A%3A1%3Arole%2Fa&RoleSessionName=x.t"
    );
    let sts_request = endpoint.log.requests().remove(0);
    assert!(sts_request.head.ends_with(&form), "{sts_request:?}");
}

#[test]
fn held_upload_fetches_nothing_after_revocation() {
    let fixture = Fixture::start_with(sts_options("dynamodb"));
    let api = fixture.api();
    let endpoint = fixture.endpoint(issue_keys);
    fixture.authorization(&api, POD_X);

    let request = post("api.test", "Expect: 100-continue\r\n", "body");
    let mut link = fixture.node.connect_proxy(POD_X);
    link.send(request.strip_suffix("body").unwrap());
    assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 100"));

    fixture.node.publish(&fixture.rules.replace("role/a", "role/b"));
    fixture.authorization(&api, POD_X);
    assert_eq!(link.round_trip("body").status, 403);
    fixture.authorization(&api, POD_X);

    let requests = endpoint.log.requests();
    let has_old_role: Vec<_> = requests.iter().map(|request| request.head.contains("role%2Fa")).collect();
    assert_eq!(has_old_role, [true, false]);
}

#[test]
fn signs_chunks_with_sts_keys() {
    const PAYLOAD: &str = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD";
    let fixture = Fixture::start_with(sts_options("s3"));
    let api = fixture.api();
    let _endpoint = fixture.endpoint(issue_keys);

    let dummy = "0".repeat(64);
    let body = format!("5;chunk-signature={dummy}\r\nhello\r\n0;chunk-signature={dummy}\r\n\r\n");
    let upload = post("api.test", &format!("X-Amz-Content-Sha256: {PAYLOAD}\r\n"), &body);
    assert_eq!(fixture.node.send_egress(upload).status, 200);

    let request = api.received().remove(0);
    assert_eq!(header(&request, "authorization"), Some(expected_authorization(&request, PAYLOAD, "s3", "/v1/x", "")));
    assert!(request.contains("hello") && !request.contains(&dummy), "{request}");
}

#[test]
fn sts_keys_reach_neither_guest_nor_log() {
    let fixture = Fixture::start_with(NodeOptions { log: "trace", ..sts_options("s3") });
    let _endpoint = fixture.endpoint(issue_keys);
    let secrets = [SESSION, AWS];
    let _api = fixture
        .server(80, "api.test", move |number| response(&format!("200 OK\r\nX-Echo: {}", secrets[number]), &json!({})));

    for secret in secrets {
        let blocked = fixture.call(POD_X, "/v1/x");
        assert_eq!(blocked.status, 502, "{secret}");
        assert_fields(&fixture.node.egress_record(&blocked), &[("reason", "credential_echoed")]);
    }

    let output = format!("{}{:?}", fixture.node.log(), fixture.node.audit_records());
    for secret in [SESSION, AWS, JWT_OF_X] {
        assert!(!contains_secret(output.as_bytes(), secret.as_bytes()), "{secret}");
    }
}

#[test]
fn cached_token_outlasts_spire_outage() {
    let fixture = Fixture::start();
    let _api = fixture.api();
    assert_eq!(fixture.call(POD_X, "/jwt").status, 200);

    fixture.agent.stop();
    assert_eq!(fixture.call(POD_X, "/jwt").status, 200);
    assert!(!fixture.expect_denial("credential_token_svid").text().contains("agent.sock"));
}

#[test]
fn token_needs_spire() {
    let node = Node::start_with(options());
    let denied = node.send_egress(get("api.test", "/jwt", ""));

    assert!(denied.text().contains("tokens require SPIRE"), "{}", denied.text());
    assert_fields(&node.egress_record(&denied), &[("detail", "credential_needs_spire")]);
    node.wait_for_warning("tokens require SPIRE");

    node.edit_endpoint("x", json!({"credentials": []}));
    wait_until("the entry is evicted", || !node.warnings().contains("tokens require SPIRE"));
}

#[test]
#[ignore = "needs interop tools (Vault)"]
fn vault_needs_no_value_for_token() {
    let vault = Vault::start();
    let options = NodeOptions { sections: vault.config_section(""), ..options() };
    let fixture = Fixture::start_with(options.edit_endpoint("x", json!({"credentials": ["jwt", "stored"]})));

    fixture.node.wait_for_warning("credential stored");
    assert!(!fixture.node.warnings().contains("credential jwt"), "{}", fixture.node.warnings());
}
