//! The probe port. The test is the kubelet.

use std::io::{Read, Write};
use std::net::TcpStream;

use nova_model::PROBE_PORT;
use nova_proto::control::NodeAddresses;
use nova_proto::control::endpoint_update::Op;
use nova_testkit::{AppLog, GuestStream, NodeOptions, POD_A, dial, read_request, wait_until};

use super::Fixture;

/// The last octet of the node's address.
const NODE: u8 = 70;
const PASSED: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
const FAILED: &str = "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

struct ProbedPod {
    fixture: Fixture,
    ip: String,
}

impl ProbedPod {
    fn start(probes: &[&str]) -> Self {
        let mut fixture = Fixture::start(NodeOptions::default());
        fixture.node.guest(POD_A).serve(serve_app);
        fixture.send(Op::NodeAddresses(NodeAddresses { addresses: vec![fixture.node.ip(NODE)] }));

        let mut endpoint = fixture.node.endpoint_messages().into_iter().find(|it| it.pod_uid == POD_A).unwrap();
        let ip = endpoint.workload_ip.clone();
        endpoint.probes = probes.iter().map(ToString::to_string).collect();
        fixture.send(Op::Upsert(endpoint));

        wait_until("the probe port listens", || dial(&fixture.node.ip(NODE), &format!("{ip}:{PROBE_PORT}")).is_ok());
        Self { fixture, ip }
    }

    fn send(&self, from: u8, target: &str) -> Option<TcpStream> {
        let mut tcp = dial(&self.fixture.node.ip(from), &format!("{}:{PROBE_PORT}", self.ip)).ok()?;
        tcp.write_all(format!("GET {target} HTTP/1.1\r\nHost: chosen\r\nCookie: chosen\r\n\r\n").as_bytes()).ok()?;
        Some(tcp)
    }

    /// Returns the response, or `None` if the connection is reset.
    fn request(&self, from: u8, target: &str) -> Option<String> {
        let mut response = String::new();
        self.send(from, target)?.read_to_string(&mut response).ok()?;
        Some(response)
    }

    fn app_requests(&self) -> Vec<String> {
        self.fixture.node.guest(POD_A).app.requests()
    }
}

/// Responds to `/STATUS` and `/STATUS?LOCATION`, and keeps the connection open.
fn serve_app(mut link: GuestStream, app: &AppLog) {
    while let Ok(request) = read_request(&mut link) {
        app.record(&request);

        let path = request.split(' ').nth(1).unwrap();
        let (status, location) = path[1..].split_once('?').unwrap_or((&path[1..], path));
        link.send(format!("HTTP/1.1 {status} X\r\nLocation: {location}\r\nContent-Length: 6\r\n\r\nsecret"));
    }
}

#[test]
fn reports_only_pass_or_fail() {
    let cases = [
        ("/tcp/81", PASSED),
        ("/http/81/200", PASSED),
        ("/http/81/404", FAILED),
        ("/http/81/302?/200", PASSED),
        ("/http/81/302?/500", FAILED),
        ("/http/81/302?//other/500", PASSED),
        ("/http/81/302", FAILED),
    ];
    let pod = ProbedPod::start(&cases.map(|(probe, _)| probe));

    for (probe, expected) in cases {
        assert_eq!(pod.request(NODE, probe).as_deref(), Some(expected), "{probe}");
    }

    let requests = pod.app_requests().concat();
    assert!(requests.contains(&format!("host: {}:81\r\n", pod.ip)) && !requests.contains("chosen"), "{requests}");
}

#[test]
fn only_node_may_probe() {
    let pod = ProbedPod::start(&["/http/81/200"]);
    assert_eq!(pod.request(NODE + 1, "/http/81/200"), None);

    pod.fixture.node.expect_record(&[("reason", "address_forbidden")]);
    assert!(pod.app_requests().is_empty());
}

#[test]
fn runs_only_declared_probes() {
    let pod = ProbedPod::start(&["/http/81/200"]);
    for target in ["/http/81/201", "/http/81/200?x", "/http/82/200", "/tcp/81", "/200"] {
        assert_eq!(pod.request(NODE, target), None, "{target}");
    }
    assert!(pod.app_requests().is_empty());
}

#[test]
fn ignores_rest_of_long_body() {
    let pod = ProbedPod::start(&["/http/81/"]);
    pod.fixture.node.guest(POD_A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            link.send(format!("HTTP/1.1 200 OK\r\nContent-Length: 99999\r\n\r\n{}", "x".repeat(12_000)));
        }
    });
    assert_eq!(pod.request(NODE, "/http/81/").as_deref(), Some(PASSED));
}

#[test]
fn stopping_supervisor_finishes_probe() {
    let pod = ProbedPod::start(&["/http/81/"]);
    let node = &pod.fixture.node;
    let (links, received) = std::sync::mpsc::channel();
    node.guest(POD_A).serve(move |mut link, _| {
        if read_request(&mut link).is_ok() {
            links.send(link).unwrap();
        }
    });

    let kubelet = pod.send(NODE, "/http/81/").unwrap();
    let mut app = received.recv_timeout(nova_testkit::TIMEOUT).unwrap();
    node.terminate();
    wait_until("the port closes", || pod.send(NODE, "/").is_none());

    app.send("HTTP/1.1 204 No Content\r\n\r\n");
    assert_eq!(std::io::read_to_string(kubelet).unwrap(), PASSED);
}

#[test]
fn idle_clients_cannot_block_probes() {
    let pod = ProbedPod::start(&["/tcp/81"]);
    let connect = |_| dial(&pod.fixture.node.ip(NODE), &format!("{}:{PROBE_PORT}", pod.ip)).unwrap();
    let _idle: Vec<_> = (0..300).map(connect).collect();

    assert_eq!(pod.request(NODE, "/tcp/81").as_deref(), Some(PASSED));
}

#[test]
fn empty_connection_is_unused() {
    // The fixture waits for the port with an empty connection.
    ProbedPod::start(&["/tcp/81"]).fixture.node.expect_record(&[("verdict", "unused")]);
}
