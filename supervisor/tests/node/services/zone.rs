//! DNS answers for the cluster's names.

use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::RecordType;
use nova_proto::control::ServicePort;
use nova_testkit::NodeOptions;

use super::{Fixture, service};
use crate::names::records::ask;

fn start() -> Fixture {
    let mut fixture = Fixture::start(NodeOptions::default());
    let mut peers = service("t/peers", None, vec![fixture.backend("service-a", &[81, 82])]);
    peers.ports.push(ServicePort { name: "http".into(), port: 80, udp: false });

    let web = service("t/web", Some("10.96.0.5"), vec![fixture.backend("service-a", &[83])]);
    let secret = service("u/secret", None, vec![fixture.backend("secret", &[84])]);
    fixture.upsert(vec![peers, web, secret]);
    fixture
}

fn records(fixture: &Fixture, name: &str, record_type: RecordType) -> Vec<String> {
    let response = ask(&fixture.node, name, record_type);
    assert_eq!(response.metadata.response_code, ResponseCode::NoError, "{name}");
    response.answers.iter().map(|record| record.data.to_string()).collect()
}

fn reverse_name(address: &str) -> String {
    format!("{}.in-addr.arpa", Vec::from_iter(address.rsplit('.')).join("."))
}

#[test]
fn answers_with_real_addresses() {
    let fixture = start();
    let pods = [81, 82].map(|n| fixture.node.ip(n));

    for name in ["web", "web.t", "web.t.svc.k8s.test", "web.t.t.svc.k8s.test"] {
        assert_eq!(records(&fixture, name, RecordType::A), ["10.96.0.5"], "{name}");
    }
    assert_eq!(records(&fixture, "peers", RecordType::A), pods);
    assert_eq!(records(&fixture, "pod-82.peers", RecordType::A), pods[1..]);
    assert_eq!(records(&fixture, &reverse_name(&pods[0]), RecordType::PTR), ["pod-81.peers.t.svc.k8s.test."]);

    let expected = [81, 82].map(|n| format!("0 1 8443 pod-{n}.peers.t.svc.k8s.test."));
    assert_eq!(records(&fixture, "_http._tcp.peers.t.svc.k8s.test", RecordType::SRV), expected);
}

#[test]
fn hides_what_caller_may_not_call() {
    let fixture = start();

    for name in ["secret.u.svc.k8s.test", "absent.u.svc.k8s.test", "pod-84.secret.u", "example.t", "b"] {
        assert_eq!(records(&fixture, name, RecordType::A), [""; 0], "{name}");
    }
    assert_eq!(records(&fixture, &reverse_name(&fixture.node.ip(84)), RecordType::PTR), [""; 0]);
}

#[test]
fn missing_service_does_not_resolve() {
    let fixture = start();

    for name in ["absent", "absent.t.svc.k8s.test", "pod-9.peers.t.svc.k8s.test"] {
        for domain in ["", ".t.svc.k8s.test", ".svc.k8s.test", ".k8s.test"] {
            let response = ask(&fixture.node, &format!("{name}{domain}"), RecordType::A);
            assert_eq!(response.metadata.response_code, ResponseCode::NXDomain, "{name}{domain}");
        }
    }
}

#[test]
fn absent_member_does_not_resolve() {
    let mut fixture = start();
    for is_last_member in [false, true] {
        if is_last_member {
            fixture.upsert(vec![service("t/peers", None, Vec::new())]);
        }

        for name in ["pod-9.peers", "pod-9.peers.t", "pod-9.peers.t.svc.k8s.test"] {
            for domain in ["", ".t.svc.k8s.test", ".svc.k8s.test", ".k8s.test", ".node.test"] {
                let response = ask(&fixture.node, &format!("{name}{domain}"), RecordType::A);
                assert_eq!(response.metadata.response_code, ResponseCode::NXDomain, "{name}{domain}");
            }
        }
    }

    for name in ["primary.peers.node.test", "pod-9.peers.example.com", "pod-9.secret.u.svc.k8s.test"] {
        assert_eq!(records(&fixture, name, RecordType::A), [""; 0], "{name}");
    }
}
