//! Calls to pods that have just been removed.

use std::sync::Mutex;

use nova_proto::control::AddressUpdate;
use nova_testkit::{HTTPS_PORT, NodeOptions, Upstream, wait_until};

use super::{Fixture, ORDER, get, service};
use crate::names::support::start_echo;

/// Starts a node on which the headless Service `t/db` has the member `pod-82`.
fn start() -> Fixture {
    let mut fixture = Fixture::start(NodeOptions::default());
    fixture.add_pods("t", "service-a", &[82]);
    fixture.upsert(vec![service("t/db", None, vec![fixture.backend("service-a", &[82])])]);
    fixture
}

fn remove_pod(fixture: &mut Fixture, tenant: &str) {
    let upsert = vec![service(&format!("{tenant}/db"), None, Vec::new())];
    fixture.update(AddressUpdate {
        upsert_services: upsert,
        remove_pods: vec![format!("{tenant}-82")],
        ..AddressUpdate::default()
    });
}

#[test]
fn removal_ends_pending_dial() {
    for host in ["NET.82", "pod-82.db", "db"] {
        let mut fixture = start();
        let host = fixture.node.template(host);
        let held = Mutex::new(Vec::new());
        let silent = Upstream::start(&fixture.node.addr(82, HTTPS_PORT), move |tcp| held.lock().unwrap().push(tcp));

        let mut link = fixture.dial(&host, HTTPS_PORT).unwrap();
        let authority = host.clone();
        let call = std::thread::spawn(move || get(&mut link, &authority, ORDER));
        wait_until("the dial is pending", || silent.accepted() == 1);
        remove_pod(&mut fixture, "t");

        assert_eq!(call.join().unwrap(), 502, "{host}");
        fixture.node.expect_record(&[("reason", "resolve_failed"), ("detail", "no_ready_replica")]);
    }
}

#[test]
fn removed_address_fails_without_denial() {
    let mut fixture = start();
    let address = fixture.node.ip(82);
    let pod = fixture.start_pod("service-a", 82);
    remove_pod(&mut fixture, "t");

    assert_eq!(fixture.get(&address, HTTPS_PORT, &address, ORDER), 502);
    fixture.node.expect_record(&[("dest_host", "service-a.t.nova"), ("detail", "no_ready_replica")]);
    assert_eq!(fixture.get(&address, HTTPS_PORT, &address, "/other"), 403, "the rule still decides");
    assert!(pod.log.requests().is_empty());

    fixture.add_pods("t", "service-a", &[82]);
    wait_until("the address is in use again", || fixture.get(&address, HTTPS_PORT, &address, ORDER) == 200);
}

#[test]
fn former_member_is_not_dialed() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let address = fixture.node.ip(82);
    let _server = start_echo(&fixture.node.addr(82, 5432));

    // Like a pod with `hostNetwork`, it is known only through its Services.
    let [db, other] = ["other/db", "other/cache"].map(|name| service(name, None, vec![fixture.backend("", &[82])]));
    fixture.upsert(vec![db, other]);
    assert!(fixture.dial(&address, 5432).is_some());

    remove_pod(&mut fixture, "other");
    assert!(fixture.dial(&address, 5432).is_none());
    fixture.node.expect_record(&[("dest_host", "db.other.svc"), ("detail", "no_ready_replica")]);
}

#[test]
fn forgets_member_of_service_with_many_ports() {
    let mut fixture = Fixture::start(NodeOptions::default());
    let address = fixture.node.ip(82);
    let mut backend = fixture.backend("", &[82]);
    backend.ports.extend((1..=100).map(|port| (port, port)));
    fixture.upsert(vec![service("other/db", None, vec![backend])]);

    remove_pod(&mut fixture, "other");
    assert!(fixture.dial(&address, 5432).is_none());
    fixture.node.expect_record(&[("dest_host", &address), ("verdict", "deny")]);
}
