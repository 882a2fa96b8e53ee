//! Audit mode, ceilings, host services and rules for any public host.

use std::io::Read;

use nova_proto::control::ServicePort;
use nova_testkit::namespaces::enter_netns_with_loopback;
use nova_testkit::{GuestStream, HTTPS_PORT, Node, NodeOptions, POD_X, Upstream, client_hello};
use serde_json::{Value, json};

use super::{Fixture, get, service};
use crate::names::support::start_echo;

const ECHO: &str = "{id: echo, tenant: t, from: {workload: x}, to: {external: tcp.test, port: 5432}}";
const PUBLIC: &str = "{id: public, tenant: t, from: {workload: x}, to: {external: '*', port: 5432}, tls: none}";

/// Replaces the rules and the settings of the tenant `t`.
fn publish(node: &Node, rules: &str, settings: &Value) {
    let entry: nova_engine::data::TenantEntry = serde_json::from_value(settings.clone()).unwrap();
    node.publish_modified(&format!("rules: [{rules}]"), |data| data.tenants = [("t".into(), entry.clone())].into());
}

fn audit() -> Value {
    json!({"audit": true, "ports": {"service-a": {"8443": "http"}}})
}

#[track_caller]
fn assert_echoes(link: &mut GuestStream, bytes: &[u8]) {
    let mut echoed = vec![0; bytes.len()];
    link.send(bytes);
    link.read_exact(&mut echoed).unwrap();
    assert_eq!(echoed, bytes);
}

#[test]
fn connections_survive_enforcement() {
    let fixture = Fixture::start(NodeOptions::default());
    let _servers = [5432, 5433].map(|port| start_echo(&fixture.node.addr(80, port)));
    publish(&fixture.node, "", &audit());
    fixture.node.wait_for_warning("tenant t is in audit mode");

    let mut http = fixture.dial("service-a", HTTPS_PORT).unwrap();
    let mut granted = fixture.dial("tcp.test", 5432).unwrap();
    let mut other = fixture.dial("tcp.test", 5433).unwrap();
    assert_eq!(get(&mut http, "service-a:8443", "/seen"), 200);
    fixture.node.expect_records(2, &[("verdict", "would_deny"), ("path", "/seen")]);

    let rule =
        "{id: a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {paths: [/seen]}}";
    publish(&fixture.node, &format!("{rule}, {ECHO}"), &json!({}));
    other.wait_closed();

    assert_echoes(&mut granted, b"ping");
    assert_eq!(get(&mut http, "service-a:8443", "/seen"), 200);
    assert_eq!(get(&mut http, "service-a:8443", "/new"), 403);
}

#[test]
fn audited_connection_is_no_error() {
    let fixture = Fixture::start(NodeOptions::default());
    publish(&fixture.node, "", &audit());

    let mut client = fixture.node.connect_mtls(Some(&fixture.node.svid("x")), HTTPS_PORT).unwrap();
    assert_eq!(client.try_round_trip("GET /a HTTP/1.1\r\nHost: service-a\r\n\r\n").unwrap().status, 200);
    drop(client);

    fixture.node.expect_record(&[("kind", "connection"), ("direction", "ingress"), ("verdict", "would_deny")]);
}

#[test]
fn audit_mode_passes_tls_despite_http_rule() {
    let fixture = Fixture::start(NodeOptions::default());
    let _server = start_echo(&fixture.node.addr(80, 5432));
    publish(&fixture.node, &ECHO.replace("5432}", "5432}, http: {paths: [/a]}"), &audit());

    assert_echoes(&mut fixture.dial("tcp.test", 5432).unwrap(), &client_hello("tcp.test"));
}

#[test]
fn audit_mode_opens_only_declared_ports() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let _servers = [5432, 5433].map(|port| start_echo(&fixture.node.addr(82, port)));
    let mut legacy = service("other/legacy", None, vec![fixture.backend("", &[82])]);
    legacy.ports.push(ServicePort { port: 5432, ..ServicePort::default() });
    fixture.upsert(vec![legacy]);
    publish(&fixture.node, "", &audit());

    assert!(fixture.dial("legacy.other", 5432).is_some());
    assert!(fixture.dial("legacy.other", 5433).is_none());
}

#[test]
fn open_modes_keep_ssrf_guard() {
    for (rules, settings) in [("", audit()), (PUBLIC, json!({}))] {
        let fixture = Fixture::start(NodeOptions::default().with_host("intranet.test", "10.1.2.3"));
        let _server = start_echo(&fixture.node.addr(80, 5432));
        publish(&fixture.node, rules, &settings);
        assert!(fixture.dial("tcp.test", 5432).is_some());

        for (host, detail) in [("intranet.test", "private"), ("169.254.169.254", "link_local")] {
            assert!(fixture.dial(host, 5432).is_none());
            fixture.node.expect_record(&[("dest_host", host), ("reason", "address_forbidden"), ("detail", detail)]);
        }
    }
}

#[test]
fn parent_proxy_needs_opt_in() {
    for (rules, settings) in [("", audit()), (PUBLIC, json!({}))] {
        for is_allowed in [false, true] {
            let proxy = format!("[[proxies]]\nname = 'p'\nurl = 'http://NET.60:3128'\nallow_any_host = {is_allowed}");
            let sections = format!("[egress]\nproxy = 'p'\n{proxy}");
            let fixture = Fixture::start(NodeOptions { sections, ..NodeOptions::default() });
            let parent = Upstream::start(&fixture.node.addr(60, 3128), drop);
            publish(&fixture.node, rules, &settings);

            assert!(fixture.dial("intranet.test", 5432).is_none());
            assert_eq!(parent.accepted() > 0, is_allowed);
        }
    }
}

#[test]
fn open_modes_borrow_no_consent() {
    let named = "{id: named, tenant: t, from: {workload: x}, \
                 to: {external: intranet.test, port: 5432, addresses: [10.0.0.0/8]}, http: {paths: [/a]}}";
    let proxy = "[egress]\nproxy = 'p'\n[[proxies]]\nname = 'p'\nurl = 'http://NET.60:3128'";

    for (sections, detail) in [("", "private"), (proxy, "proxy_any_host")] {
        let options = NodeOptions { sections: sections.to_owned(), ..NodeOptions::default() };
        let node = Node::start_with(options.with_host("intranet.test", "10.1.2.3"));

        for (rules, settings) in [(named.to_owned(), audit()), (format!("{named}, {PUBLIC}"), json!({}))] {
            publish(&node, &rules, &settings);
            let response =
                node.send_egress("GET http://intranet.test:5432/b HTTP/1.1\r\nHost: intranet.test:5432\r\n\r\n");
            assert_eq!(node.egress_record(&response)["detail"], detail, "{rules}");
        }
    }
}

#[test]
fn any_host_inherits_no_connection() {
    for (rules, settings) in [("", audit()), (PUBLIC, json!({}))] {
        let fixture = Fixture::start(NodeOptions::default());
        let _server = start_echo(&fixture.node.addr(80, 5432));
        publish(&fixture.node, rules, &settings);
        let mut by_wildcard = fixture.dial("tcp.test", 5432).unwrap();

        publish(&fixture.node, &format!("{ECHO}, {rules}"), &settings);
        let mut by_name = fixture.dial("tcp.test", 5432).unwrap();

        publish(&fixture.node, rules, &settings);
        by_name.wait_closed();
        assert_echoes(&mut by_wildcard, b"ping");
    }
}

#[test]
fn ceiling_applies_to_resolved_address() {
    let fixture = Fixture::start(NodeOptions::default());
    let _server = start_echo(&fixture.node.addr(80, 5432));
    publish(&fixture.node, ECHO, &json!({}));
    let mut open = fixture.dial("tcp.test", 5432).unwrap();

    let range = json!({"to": {"cidr": fixture.node.template("NET.80/32")}, "ports": []});
    publish(&fixture.node, ECHO, &json!({"ceilings": [{"name": "c", "deny": [range]}]}));
    open.wait_closed();

    assert!(fixture.dial("tcp.test", 5432).is_none());
    fixture.node.expect_record(&[("dest_host", "tcp.test"), ("reason", "ceiling")]);
}

#[test]
#[ignore = "needs user namespaces"]
fn own_service_cannot_exceed_ceiling() {
    if !enter_netns_with_loopback(&own_service_cannot_exceed_ceiling) {
        return;
    }

    let mut fixture = Fixture::start(NodeOptions::default());
    let _endpoint = start_echo(&fixture.node.addr(82, HTTPS_PORT));
    let kube_proxy = Upstream::start(&fixture.node.addr(83, 80), drop);
    let rule = "{id: out, tenant: t, from: {workload: x}, to: {external: out.t.svc, port: 80}}";

    for (rules, is_audited) in [(rule, false), ("", true)] {
        publish(
            &fixture.node,
            rules,
            &json!({"audit": is_audited, "ceilings": [{"name": "c", "allow": [], "deny": []}]}),
        );

        for is_pod in [true, false] {
            let mut backend = fixture.backend("", &[82]);
            backend.addresses[0].pod = is_pod;
            fixture.upsert(vec![service("t/out", Some(&fixture.node.ip(83)), vec![backend])]);

            assert_eq!(fixture.dial("out", 80).is_some(), is_pod);
        }
    }

    assert_eq!(kube_proxy.accepted(), 0);
}

#[test]
fn listed_workload_address_cannot_exceed_ceiling() {
    let mut fixture = Fixture::start(NodeOptions::default().with_host("service-a.t.nova", ""));
    let target = Upstream::start(&fixture.node.addr(82, HTTPS_PORT), drop);
    let rule = "{id: a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}}";
    publish(&fixture.node, rule, &json!({"ceilings": [{"name": "c", "allow": [], "deny": []}]}));

    let mut backend = fixture.backend("service-a", &[82]);
    backend.addresses[0].pod = false;
    fixture.upsert(vec![service("t/db", None, vec![backend])]);

    for host in ["db", "pod-82.db", "service-a.t.nova"] {
        assert!(fixture.dial(host, HTTPS_PORT).is_none(), "{host}");
    }
    fixture.node.expect_record(&[("dest_dialed", "db:8443"), ("reason", "ceiling")]);
    assert_eq!(target.accepted(), 0);

    let _pod = fixture.start_pod("service-a", 83);
    fixture.upsert(vec![service("t/db", None, vec![fixture.backend("service-a", &[83])])]);
    nova_testkit::wait_until("a pod is dialed", || {
        fixture.dial("db", HTTPS_PORT);
        fixture.node.audit_records().iter().any(|record| record["dest_addr"] == fixture.node.addr(83, HTTPS_PORT))
    });
}

#[test]
fn audit_mode_reaches_peers_that_have_not_moved() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let _peer = start_echo(&fixture.node.addr(82, 16379));
    fixture.upsert(vec![service("t/redis", None, vec![fixture.backend("", &[82])])]);
    publish(&fixture.node, "", &audit());

    assert_echoes(&mut fixture.dial(&fixture.node.ip(82), 16379).unwrap(), b"ping");
}

#[test]
fn host_service_needs_operator_and_rule() {
    let entry = |name, address| format!("[[host_services]]\nname = '{name}'\naddress = '{address}'\n");
    let rule = |id, name, port| {
        format!("  - {{id: {id}, tenant: t, from: {{workload: x}}, to: {{host_service: {name}, port: {port}}}}}\n")
    };
    let sections = [entry("otel", "NET.85:4317"), entry("model", "NET.85:4318"), entry("own", "NET.21:5432")].concat();
    let rules = [rule("a", "otel", 4317), rule("b", "otel", 4318), rule("c", "own", 5432)].concat();
    let node = Node::start_with(NodeOptions { sections, lab: false, ..NodeOptions::default().with_rules(&rules) });
    let _servers = [4317, 4318].map(|port| Upstream::http(&node.addr(85, port)));

    for (authority, expected) in [
        ("otel.host.internal:4317", 200),
        ("NET.85:4317", 200),
        ("otel.host.internal:4318", 502),
        ("model.host.internal:4318", 403),
        ("NET.85:4318", 403),
        ("own.host.internal:5432", 403),
    ] {
        let request = node.template(&format!("GET http://{authority}/ HTTP/1.1\r\nHost: {authority}\r\n\r\n"));
        assert_eq!(node.connect_proxy(POD_X).round_trip(request).status, expected, "{authority}");
    }
}
