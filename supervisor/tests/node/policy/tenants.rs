//! Two tenants with a workload of the same name on one node.

use std::fs;
use std::path::Path;

use nova_identity::DevCa;
use nova_testkit::node::svids;
use nova_testkit::{
    HttpResponse, Node, NodeOptions, POD_A, POD_B, POD_X, TlsClient, Upstream, assert_fields, header, issue_cert,
    wait_until,
};
use serde_json::json;

use crate::credentials::support::{get, write_secret};

const HTTP: &str = "http: {methods: [GET]}";

/// Returns a node that runs `t/x` in `POD_X`, `u/x` in `POD_B` and `t/service-a` in `POD_A`.
fn two_tenants(rules: &[String]) -> NodeOptions {
    let port = json!({"name": "https", "port": 8443, "target_port": 18080, "mode": "mtls", "protocol": "http"});
    NodeOptions { rules: rules_file(rules), ..NodeOptions::default() }
        .edit_endpoint(POD_X, json!({"ports": [port]}))
        .with_workload(POD_B, "u/x")
}

fn start(options: NodeOptions) -> Node {
    let node = Node::start_with(options);
    node.wait_serving(&["t/x", "u/x"]);
    node
}

fn rules_file(rules: &[String]) -> String {
    format!("external_cas: [{{name: web-ca, pem_file: web-ca.pem}}]\nrules: [{}]\n", rules.join(", "))
}

/// Returns a rule for the `https` port. All rules of a test may share the ID, which is unique per tenant.
fn rule(tenant: &str, from: &str, to: &str) -> String {
    format!("{{id: call, tenant: {tenant}, from: {{{from}}}, to: {{{to}, port: https}}, {HTTP}}}")
}

fn call(node: &Node, pod: &str, host: &str) -> HttpResponse {
    node.connect_proxy(pod).round_trip(format!("GET http://{host}:8443/ HTTP/1.1\r\nHost: {host}:8443\r\n\r\n"))
}

/// Returns the identity header of the only request that the app of `pod` has received since the last call.
#[track_caller]
fn client_cert(node: &Node, pod: &str) -> String {
    let requests = node.guest(pod).app.take_requests();
    assert_eq!(requests.len(), 1, "{requests:?}");
    header(&requests[0], "x-forwarded-client-cert").unwrap()
}

#[test]
fn rule_grants_nothing_to_namesake() {
    let node = start(two_tenants(&[rule("t", "workload: x", "workload: service-a")]));
    for host in ["service-a", "service-a.t.nova"] {
        // The allowed call comes first, so that its decision is cached.
        assert_eq!(call(&node, POD_X, host).status, 200);
        assert!(client_cert(&node, POD_A).contains("URI=spiffe://dev.invalid/t/t/w/x"));
        let denied = call(&node, POD_B, host);
        assert_eq!(denied.status, 403);
        assert_fields(&node.egress_record(&denied), &[("workload", "x"), ("tenant", "u"), ("pod_uid", POD_B)]);
    }
    let direct = node.try_ingress(&node.svid("u/x"), "GET / HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n");
    assert!(!direct.is_ok_and(|response| response.status == 200));
    node.wait_for_record(|record| record["peer"] == "spiffe://dev.invalid/t/u/w/x" && record["reason"] == "no_grant");
    assert_eq!(node.app_requests(), [""; 0]);

    let counter = |tenant, outcome| {
        format!("nova_requests_total{{workload=\"x\",tenant=\"{tenant}\",direction=\"egress\",{outcome}}} 2")
    };
    let expected = [
        counter("t", r#"verdict="allow",reason="rule",rule="call",status="2xx",grpc_status="",result="success""#),
        counter("u", r#"verdict="deny",reason="no_grant",rule="",status="4xx",grpc_status="",result="""#),
    ];
    wait_until("each tenant has its own counters", || {
        let metrics = node.metrics();
        expected.iter().all(|line| metrics.contains(line))
    });
}

#[test]
fn short_name_stays_in_tenant() {
    let node = start(two_tenants(&[rule("t", "workload: service-a", "workload: x")]));
    assert_eq!(call(&node, POD_A, "x").status, 200);
    assert!(client_cert(&node, POD_X).starts_with("By=spiffe://dev.invalid/t/t/w/x;"));
    assert_eq!(call(&node, POD_A, "x.u.nova").status, 403);

    node.remove_endpoint(POD_X);
    wait_until("t/x is gone", || node.endpoint("t/x").is_none());
    assert_ne!(call(&node, POD_A, "x").status, 200);
    assert_eq!(node.guest(POD_B).app.requests(), [""; 0]);
}

#[test]
fn cross_tenant_call_needs_both_rules() {
    let egress = rule("u", "workload: x", "tenant: t, workload: x");
    let ingress = rule("t", "tenant: u, workload: x", "workload: x");
    let node = start(two_tenants(&[egress.clone(), ingress.clone()]));
    assert_eq!(call(&node, POD_B, "x.t.nova").status, 200);
    let certificates = client_cert(&node, POD_X);
    assert!(certificates.starts_with("By=spiffe://dev.invalid/t/t/w/x;"), "{certificates}");
    assert!(certificates.contains("URI=spiffe://dev.invalid/t/u/w/x"), "{certificates}");
    assert_eq!(call(&node, POD_B, "x").status, 403);
    assert_eq!(call(&node, POD_X, "x.u.nova").status, 403, "the rules must not apply in reverse");

    node.publish(&rules_file(&[ingress]));
    let denied = call(&node, POD_B, "x.t.nova");
    assert_eq!(denied.status, 403);
    assert_fields(&node.egress_record(&denied), &[("tenant", "u"), ("reason", "no_grant")]);

    node.publish(&rules_file(&[egress]));
    let denied = call(&node, POD_B, "x.t.nova");
    assert_eq!(denied.status, 403);
    assert_fields(&node.egress_record(&denied), &[("tenant", "u"), ("reason", "callee_denied")]);
    assert_eq!(node.guest(POD_X).app.requests(), [""; 0]);
}

#[test]
fn credentials_stay_in_tenant() {
    let to = "to: {external: api.test, port: 9443, ca: web-ca, addresses: [NET.0/24]}";
    let rule = |tenant, credential| {
        format!("{{id: api, tenant: {tenant}, from: {{workload: x}}, {to}, {HTTP}, credential: {credential}}}")
    };
    let declare =
        |tenant, name| format!("- {{name: {name}, tenant: {tenant}, form: bearer, hosts: [api.test], owner: o}}\n");
    let options = two_tenants(&[rule("t", "first"), rule("u", "second")]);
    let rules = format!("{}credentials:\n{}{}", options.rules, declare("t", "first"), declare("u", "second"));
    let prepare = |dir: &Path, _: &DevCa| {
        ["secrets/t", "secrets/u"].iter().for_each(|tenant| fs::create_dir_all(dir.join(tenant)).unwrap());
        write_secret(dir, "t/first", "first-of-tenant-t");
        write_secret(dir, "t/second", "second-of-tenant-t");
    };
    let sections = "[credentials]\ndir = \"secrets\"\n".to_owned();
    let options = NodeOptions { rules, sections, prepare, ..options };
    let node = start(options.edit_endpoint("x", json!({"credentials": ["first", "second"]})));
    let upstream = Upstream::https(&node.addr(80, 9443), &node.web_cert("api.test"));
    let send = |pod| node.connect_proxy(pod).round_trip(get("api.test", "/", ""));
    let sent = || Vec::from_iter(upstream.received().iter().filter_map(|head| header(head, "authorization")));

    assert_eq!(send(POD_X).status, 200);
    // Tenant u has declared the name, but the only value is in the directory of tenant t.
    assert_fields(&node.egress_record(&send(POD_B)), &[("tenant", "u"), ("detail", "credential_missing")]);
    write_secret(node.dir.path(), "u/second", "second-of-tenant-u");
    wait_until("the new value is loaded", || send(POD_B).status == 200);
    assert_eq!(sent(), ["Bearer first-of-tenant-t", "Bearer second-of-tenant-u"]);
}

#[test]
fn loads_svids_from_tenant_directories() {
    fn write_svid(dir: &Path, ca: &DevCa, tenant: &str) {
        let issued = issue_cert(ca, &format!("spiffe://prod.test/t/{tenant}/w/x"), "x.u.nova");
        svids::write_file(dir, "u/x.key", issued.key_pem().as_bytes());
        svids::write_file(dir, "u/x.crt", issued.chain_pem().as_bytes());
    }

    let prepare = |dir: &Path, ca: &DevCa| {
        svids::write_all(dir, ca);
        fs::create_dir(dir.join("svids/u")).unwrap();
        write_svid(dir, ca, "t");
    };

    let node = Node::start_with(NodeOptions { identity: svids::IDENTITY_CONFIG.into(), prepare, ..two_tenants(&[]) });
    node.wait_serving(&["t/x"]);
    node.wait_for_endpoint("u/x", |row| row["message"].as_str().is_some_and(|text| text.contains("/t/t/w/x")));
    write_svid(node.dir.path(), &node.ca, "u");
    node.wait_serving(&["u/x"]);
}

#[test]
fn serves_replicas_with_different_ports() {
    let options = NodeOptions {
        rules: rules_file(&[rule("t", "workload: x", "workload: service-a").replace("https", "next")]),
        ..NodeOptions::default()
    };

    let port = json!({"name": "next", "port": 9000, "target_port": 18080, "mode": "mtls", "protocol": "http"});
    let options = options.with_workload(POD_B, "t/service-a");
    let node = Node::start_with(options.edit_endpoint(POD_B, json!({"ports": [port], "labels": {"v": "2"}})));
    node.wait_serving(&[POD_A, POD_B]);
    let mut client = TlsClient::connect(&node.ip(99), &node.addr(31, 9000), Some(&node.svid("x"))).unwrap();
    assert_eq!(client.round_trip("GET / HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n").status, 200);
}
