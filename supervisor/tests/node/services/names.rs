//! Every form of a Service's name reaches the right pods.

use nova_proto::control::AddressUpdate;
use nova_testkit::node::fake_agent;
use nova_testkit::upstream::tls::TlsUpstream;
use nova_testkit::{HTTPS_PORT, NodeOptions, POD_A, POD_X, Upstream, header, wait_until};

use super::{Fixture, ORDER, external_name, get, service};
use crate::names::support::start_echo;

fn served<const N: usize>(pods: &[TlsUpstream; N]) -> [usize; N] {
    pods.each_ref().map(|pod| pod.log.requests().len())
}

#[test]
fn maps_every_name_form_and_keeps_host_header() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let orders = service("t/orders", Some("10.96.0.5"), vec![fixture.backend("service-a", &[21])]);
    fixture.upsert(vec![orders, external_name("t/legacy", "orders.t.svc.k8s.test.")]);
    let names = ["orders", "orders.t", "orders.t.svc", "orders.t.svc.k8s.test", "10.96.0.5", "legacy"];
    for name in names {
        // A resolver with `ndots:5` appends the first search domain.
        for dialed in [name.to_owned(), format!("{name}.t.svc.k8s.test")] {
            assert_eq!(fixture.get(&dialed, 80, name, ORDER), 200, "{dialed}");
            let request = fixture.node.guest(POD_A).app.take_requests().pop().unwrap();
            assert_eq!(header(&request, "host").as_deref(), Some(name));
        }
    }
    assert_eq!(fixture.get("orders.t.svc.k8s.test.", 80, "nginx-upstream", ORDER), 200);
    let response = fixture.node.connect_proxy(POD_X).round_trip("GET http://orders/x HTTP/1.1\r\nHost: orders\r\n\r\n");
    let record = fixture.node.egress_record(&response);
    let fields = ["reason", "dest_dialed", "dest_service", "dest_host"].map(|field| record[field].as_str().unwrap());
    assert_eq!(fields, ["l7_mismatch", "orders:80", "t/orders:80", "service-a.t.nova"]);

    let explain = |args: &[&str]| String::from_utf8(fixture.node.cli(args).stdout).unwrap();
    let explained = explain(&["explain", "x -> orders.t:80 GET /v1/orders/1"]);
    assert!(explained.contains("x-to-a") && explained.contains("service-a"), "{explained}");
    let replayed = explain(&["replay", &response.decision_id()]);
    assert!(replayed.contains("dialed orders:80"), "{replayed}");
}

#[test]
fn balances_each_service_over_its_own_ready_pods() {
    let mut fixture = Fixture::start(NodeOptions::default().with_host("service-a.t.nova", ""));
    let pods = [81, 82, 83].map(|n| fixture.start_pod("service-a", n));
    let mut web = service("t/web", Some("10.96.0.5"), vec![fixture.backend("service-a", &[81, 82])]);
    let api = service("t/api", Some("10.96.0.6"), vec![fixture.backend("service-a", &[83])]);
    fixture.upsert(vec![web.clone(), api]);
    let [mut to_web, mut to_api] = ["web", "api"].map(|name| fixture.dial(name, 80).unwrap());
    let mut call_both = || {
        for _ in 0..10 {
            assert_eq!([get(&mut to_web, "web", ORDER), get(&mut to_api, "api", ORDER)], [200; 2]);
        }
        served(&pods)
    };
    let [first, second, third] = call_both();
    assert!(first > 0 && second > 0 && third == 10, "{first} {second} {third}");

    web.backends[0].addresses[0].ready = false;
    fixture.upsert(vec![web]);
    // A restarted agent sends a snapshot before it knows the Services.
    fixture.send(fake_agent::snapshot(fixture.node.endpoint_messages()));
    assert_eq!(call_both(), [first, second + 10, 20]);
    assert_eq!(fixture.get("service-a.t.nova", HTTPS_PORT, "service-a.t.nova:8443", ORDER), 200);
    assert_eq!(served(&pods).iter().sum::<usize>(), 41);

    fixture.update(AddressUpdate { begins_table: true, ends_table: true, ..AddressUpdate::default() });
    assert_eq!(get(&mut to_web, "web", ORDER), 403);
}

#[test]
fn spans_only_workloads_that_a_rule_allows() {
    let mut fixture =
        Fixture::start(NodeOptions::default().edit_rule("x-to-a", serde_json::json!({"http": {"paths": ["/b"]}})));
    let pods = [("service-a", 81), ("b", 82), ("x", 83)].map(|(workload, n)| fixture.start_pod(workload, n));
    let backends = [("service-a", 81), ("b", 82), ("x", 83)].map(|(workload, n)| fixture.backend(workload, &[n]));
    fixture.upsert(vec![service("t/web", Some("10.96.0.5"), backends.into())]);
    let mut link = fixture.dial("web", 80).unwrap();
    (0..40).for_each(|_| assert_eq!(get(&mut link, "web", "/b"), 200));
    let [first, second, denied] = served(&pods);
    assert!(first > 0 && second > 0 && denied == 0, "{first} {second} {denied}");
}

#[test]
fn pod_names_and_addresses_reach_exactly_that_pod() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let pods = [81, 82].map(|n| fixture.start_pod("service-a", n));
    fixture.upsert(vec![service("t/redis", None, vec![fixture.backend("service-a", &[81, 82])])]);

    let names = ["pod-82.redis", "pod-82.redis.t", "pod-82.redis.t.svc", "pod-82.redis.t.svc.k8s.test"];
    for name in names.into_iter().chain([fixture.node.ip(82).as_str()]) {
        assert_eq!(fixture.get(name, HTTPS_PORT, name, ORDER), 200, "{name}");
    }

    assert_eq!(served(&pods), [0, 5]);
    (0..6).for_each(|_| assert_eq!(fixture.get("redis", HTTPS_PORT, "redis", ORDER), 200));
    assert!(matches!(served(&pods), [1..=5, 6..=10]));
    assert!(fixture.dial("redis", 80).is_none(), "a headless Service maps no ports");
    assert_eq!(fixture.get("pod-9.redis", HTTPS_PORT, "redis", ORDER), 502);
    fixture.node.expect_record(&[("dest_dialed", "pod-9.redis:8443"), ("detail", "no_ready_replica")]);
}

#[test]
fn reaches_service_outside_nova_by_its_cluster_ip() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let ip = fixture.node.ip(90);
    let server = start_echo(&fixture.node.addr(90, 5432));
    fixture.upsert(vec![service("other/db", Some(&ip), Vec::new())]);

    for name in ["db.other", "db.other.svc.k8s.test", &ip] {
        assert!(fixture.dial(name, 5432).is_some(), "{name}");
    }

    wait_until("three connections arrive", || server.accepted() == 3);
    assert!(fixture.dial("db", 5432).is_none(), "a short name stays in the caller's tenant");
    assert!(fixture.dial(&ip, 5433).is_none());

    let denial = [("reason", "no_grant"), ("dest_service", "other/db:5433"), ("dest_host", "db.other.svc")];
    fixture.node.expect_record(&denial);
}

#[test]
fn external_name_and_search_domain_lead_to_external_host() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let server = Upstream::http(&fixture.node.addr(80, 8080));
    fixture.upsert(vec![external_name("t/partner", "plain.test")]);

    for (dialed, authority) in [("partner", "partner:8080"), ("plain.test.t.svc.k8s.test", "plain.test:8080")] {
        assert_eq!(fixture.get(dialed, 8080, authority, "/"), 200, "{dialed}");
        assert_eq!(header(&server.received().pop().unwrap(), "host").as_deref(), Some("plain.test:8080"));
    }

    assert_eq!(fixture.get("partner", 8080, "other-site.test:8080", "/"), 400);
}

#[test]
fn call_by_address_names_no_service() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let _pod = fixture.start_pod("service-a", 82);
    let address = fixture.node.ip(82);
    let clients = service("t/db", Some("10.96.0.5"), vec![fixture.backend("service-a", &[82])]);
    let peers = service("t/db-headless", None, vec![fixture.backend("service-a", &[82])]);
    fixture.upsert(vec![clients, peers]);

    assert_eq!(fixture.get(&address, HTTPS_PORT, &address, ORDER), 200);
    let record = fixture.node.expect_record(&[("method", "GET"), ("dest_dialed", &format!("{address}:8443"))]);
    assert_eq!(record["dest_service"].as_str().unwrap_or_default(), "");

    assert_eq!(fixture.get("pod-82.db-headless", HTTPS_PORT, "db", ORDER), 200);
    fixture.node.expect_record(&[("method", "GET"), ("dest_service", "t/db-headless:8443")]);
}
