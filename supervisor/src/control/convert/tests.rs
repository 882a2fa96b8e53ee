use nova_model::{HealthCheck, HealthPlan, Mode, PortTarget, PortTls, Protocol};
use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend as ProtoBackend;

use super::*;

fn message() -> proto::Endpoint {
    proto::Endpoint {
        workload_id: "service-a".into(),
        spiffe_id: "spiffe://dev.invalid/t/t/w/service-a".into(),
        pod_uid: "pod-a".into(),
        generation: 1,
        workload_ip: "10.64.3.21".into(),
        backend: Some(ProtoBackend::VsockCid(42)),
        ports: vec![port("https", 443, 8080)],
        isolation: "shared".into(),
        state: proto::State::Pending as i32,
        boot_token: vec![7; 16],
        ..proto::Endpoint::default()
    }
}

fn port(name: &str, number: u32, target: u32) -> proto::Port {
    proto::Port { name: name.into(), port: number, target_port: target, ..proto::Port::default() }
}

/// Converts `message` as a shared supervisor would.
fn endpoint(message: proto::Endpoint) -> EndpointResult {
    super::endpoint(message, None)
}

/// Applies `change` to a valid message and returns the rejection reason.
fn rejection_reason(change: impl FnOnce(&mut proto::Endpoint)) -> PhaseReason {
    let mut message = message();
    change(&mut message);
    endpoint(message).expect_err("should be rejected").reason
}

#[test]
fn rejects_reserved_cids() {
    for cid in [0, 1, 2, u32::MAX] {
        assert_eq!(rejection_reason(|m| m.backend = Some(ProtoBackend::VsockCid(cid))), PhaseReason::BadCid);
    }
}

#[test]
fn rejects_unusable_addresses() {
    for ip in [
        "",
        "10.64.3",
        "10.64.3.21/32",
        "0.0.0.0",
        "0.1.2.3",
        "255.255.255.255",
        "224.0.0.1",
        "169.254.169.254",
        "::",
        "ff02::1",
        "fe80::1",
        "::ffff:10.0.0.1",
        "service-a",
    ] {
        assert_eq!(rejection_reason(|m| m.workload_ip = ip.into()), PhaseReason::BadIp, "{ip:?}");
    }
}

#[test]
fn rejects_invalid_identity() {
    for id in [
        "",
        "service-a",
        "spiffe://dev.invalid/t/t/w/x",
        "spiffe://dev.invalid/t/t/w/service-a/w/service-a",
        "spiffe://dev.invalid/w/service-a",
        "spiffe://dev.invalid/t/T/w/service-a",
        "spiffe://dev.invalid/ns/t/sa/service-a",
        "spiffe://dev.invalid/t/t/w/service-a?x",
    ] {
        assert_eq!(rejection_reason(|m| m.spiffe_id = id.into()), PhaseReason::BadSpiffeId, "{id:?}");
    }

    for id in ["Service", "localhost", "127"] {
        assert_eq!(rejection_reason(|m| m.workload_id = id.into()), PhaseReason::BadWorkload, "{id:?}");
    }

    assert_eq!(rejection_reason(|m| m.pod_uid = "../pod".into()), PhaseReason::BadPodUid);
}

#[test]
fn allows_one_address_per_family() {
    for bad in [&["10.64.3.22"][..], &["fe80::1"], &["nowhere"], &["fd00::1", "fd00::2"], &["::ffff:10.64.3.22"]] {
        let bad: Vec<String> = bad.iter().map(ToString::to_string).collect();
        assert_eq!(rejection_reason(|m| m.additional_ips = bad.clone()), PhaseReason::BadIp, "{bad:?}");
    }
    let spec = endpoint(proto::Endpoint { additional_ips: vec!["fd00::1".into()], ..message() }).unwrap();
    assert_eq!(spec.ips().map(|ip| ip.to_string()).collect::<Vec<_>>(), ["10.64.3.21", "fd00::1"]);
}

#[test]
fn rejects_unsupported_values() {
    use proto::port::Proto;
    assert_eq!(rejection_reason(|m| m.ports[0].mode = 9), PhaseReason::UnsupportedMode);
    assert_eq!(rejection_reason(|m| m.ports[0].protocol = 9), PhaseReason::UnsupportedProtocol);

    let http_with_header = |m: &mut proto::Endpoint| {
        m.ports[0].protocol = Proto::Http as i32;
        m.ports[0].proxy_protocol_v2 = true;
    };
    assert_eq!(rejection_reason(http_with_header), PhaseReason::UnsupportedFeature);
    assert_eq!(rejection_reason(|m| m.isolation = String::new()), PhaseReason::UnknownIsolation);
    assert_eq!(rejection_reason(|m| m.isolation = "Shared".into()), PhaseReason::UnknownIsolation);
    assert_eq!(rejection_reason(|m| m.isolation = "dedicated".into()), PhaseReason::DedicatedNotHere);
    assert_eq!(rejection_reason(|m| m.state = 0), PhaseReason::BadState);
    assert_eq!(rejection_reason(|m| m.state = 77), PhaseReason::BadState);
}

#[test]
fn uds_backend_shares_one_socket() {
    let uds = |file: &str| Some(ProtoBackend::Uds(proto::UdsCarrier { file: file.into() }));
    let mut message = proto::Endpoint { backend: uds("app.sock"), boot_token: Vec::new(), ..message() };
    message.delivery = "uds/app.sock".into();
    message.ports = vec![port("https", 443, 0), port("raw", 5432, 15432)];
    let spec = endpoint(message.clone()).unwrap();
    let socket = PortTarget::Socket("app.sock".into());
    assert!(spec.workload.ports.iter().all(|port| port.target == socket), "{spec:?}");
    assert_eq!(spec.delivery.map(|delivery| delivery.to_string()).as_deref(), Some("uds/app.sock"));

    // `delivery` is informational, so an invalid value does not reject the pod.
    for invalid in ["nonsense", format!("{}/a", "v".repeat(400)).as_str()] {
        let message = proto::Endpoint { delivery: invalid.into(), ..message.clone() };
        assert_eq!(endpoint(message).unwrap().delivery, None);
    }

    message.ports[0].target_unix = "other.sock".into();
    assert_eq!(endpoint(message).unwrap_err().reason, PhaseReason::BadTarget);

    for file in ["", "..", "a/b"] {
        assert_eq!(rejection_reason(|m| m.backend = uds(file)), PhaseReason::BadSocket, "{file:?}");
    }
}

#[test]
fn bare_dedicated_name_serves_one_tenant() {
    let workload = "service-a".parse().unwrap();
    let convert = |tenant: &str| {
        let spiffe_id = format!("spiffe://dev.invalid/t/{tenant}/w/service-a");
        let message = proto::Endpoint { isolation: "dedicated".into(), spiffe_id, ..message() };
        super::endpoint(message, Some(&workload)).err().map(|error| error.reason)
    };
    assert_eq!(["u", "t", "u"].map(convert), [None, Some(PhaseReason::OnlyOneWorkload), None]);
}

#[test]
fn dedicated_accepts_only_own_workload() {
    let workload = "t/service-a".parse().unwrap();
    let dedicated = || proto::Endpoint { isolation: "dedicated".into(), ..message() };
    assert!(super::endpoint(dedicated(), Some(&workload)).is_ok());

    let namesake = proto::Endpoint { spiffe_id: "spiffe://dev.invalid/t/u/w/service-a".into(), ..dedicated() };
    let mut other = dedicated();
    other.workload_id = "service-b".into();
    other.spiffe_id = "spiffe://dev.invalid/t/t/w/service-b".into();

    // Other errors must not mask the isolation error.
    let shared_and_broken = proto::Endpoint { workload_ip: "nowhere".into(), ..message() };
    for foreign in [message(), other, namesake, shared_and_broken] {
        let rejection = super::endpoint(foreign, Some(&workload)).expect_err("belongs to another instance");
        assert_eq!(rejection.reason, PhaseReason::OnlyOneWorkload);
        assert!(rejection.message.contains("the dedicated pods of t/service-a"), "{}", rejection.message);
    }

    let unknown = proto::Endpoint { isolation: "Dedicated".into(), ..message() };
    assert_eq!(super::endpoint(unknown, Some(&workload)).unwrap_err().reason, PhaseReason::UnknownIsolation);
}

#[test]
fn rejects_tls_options_for_wrong_mode() {
    use proto::port::{Mode, Proto};
    let with = |mode: Mode, protocol: Proto, change: fn(&mut proto::Port)| {
        let mut message = message();
        let port = &mut message.ports[0];
        port.mode = mode as i32;
        port.protocol = protocol as i32;
        change(port);
        endpoint(message).map_err(|rejection| rejection.reason)
    };
    assert_eq!(with(Mode::Tcp, Proto::Raw, |p| p.tls12 = true), Err(PhaseReason::BadPort));
    assert_eq!(with(Mode::Mtls, Proto::Http, |p| p.certificate = "edge".into()), Err(PhaseReason::BadPort));
    assert_eq!(with(Mode::Mtls, Proto::Http, |p| p.strip_token = true), Err(PhaseReason::BadPort));
    assert_eq!(with(Mode::Tls, Proto::Raw, |p| p.strip_token = true), Err(PhaseReason::BadPort));

    let all = |p: &mut proto::Port| {
        p.tls12 = true;
        p.strip_token = true;
        p.certificate = "edge".into();
    };

    let spec = with(Mode::Tls, Proto::Http, all).unwrap();
    let tls = PortTls { tls12: true, certificate: Some("edge".into()), strip_token: true };
    assert_eq!((spec.workload.ports[0].mode, &spec.workload.ports[0].tls), (nova_model::Mode::Tls, &tls));
    assert!(with(Mode::Mtls, Proto::Http, |p| p.tls12 = true).unwrap().workload.ports[0].tls.tls12);
}

#[test]
fn rejects_invalid_and_duplicate_ports() {
    assert_eq!(rejection_reason(|m| m.ports[0].port = 0), PhaseReason::BadPort);
    assert_eq!(rejection_reason(|m| m.ports[0].port = 65_536), PhaseReason::BadPort);
    assert_eq!(rejection_reason(|m| m.ports[0].name = "a_b".into()), PhaseReason::BadPort);
    assert_eq!(rejection_reason(|m| m.ports[0].target_port = 0), PhaseReason::BadTarget);
    assert_eq!(rejection_reason(|m| m.ports[0].target_port = 70_000), PhaseReason::BadTarget);
    assert_eq!(rejection_reason(|m| m.ports[0].target_unix = "app.sock".into()), PhaseReason::BadTarget);
    assert!(nova_model::parse_socket_file(".s.PGSQL.5432").is_ok(), "PostgreSQL requires this socket name");

    for file in ["../x", "a/b", ".", "..", "a b"] {
        let change = |m: &mut proto::Endpoint| {
            m.ports[0].target_port = 0;
            m.ports[0].target_unix = file.into();
        };
        assert_eq!(rejection_reason(change), PhaseReason::BadTarget, "{file:?}");
    }

    assert_eq!(rejection_reason(|m| m.ports.push(port("other", 443, 1))), PhaseReason::DuplicatePort);
    assert_eq!(rejection_reason(|m| m.ports.push(port("https", 444, 1))), PhaseReason::DuplicatePort);
}

#[test]
fn health_check_must_match_protocol() {
    let mut grpc = message();
    grpc.ports[0].protocol = proto::port::Proto::Grpc as i32;
    assert_eq!(endpoint(grpc.clone()).unwrap().workload.ports[0].protocol, Protocol::Grpc);

    grpc.ports[0].health = Some(proto::HealthCheck { http_path: "/health".into(), ..Default::default() });
    assert_eq!(endpoint(grpc.clone()).expect_err("HTTP/1.1 check on a gRPC port").reason, PhaseReason::BadHealthCheck);

    grpc.ports[0].health = Some(proto::HealthCheck { grpc: true, ..Default::default() });
    assert_eq!(endpoint(grpc.clone()).unwrap().workload.ports[0].health, HealthCheck::Grpc);

    grpc.ports[0].protocol = proto::port::Proto::Http as i32;
    assert_eq!(endpoint(grpc.clone()).expect_err("gRPC check on an HTTP port").reason, PhaseReason::BadHealthCheck);

    grpc.ports[0].protocol = proto::port::Proto::Raw as i32;
    assert_eq!(endpoint(grpc).unwrap().workload.ports[0].health, HealthCheck::Grpc);
}

#[test]
fn rejects_invalid_health_checks() {
    let with = |change: fn(&mut proto::HealthCheck)| {
        let mut health = proto::HealthCheck::default();
        change(&mut health);
        rejection_reason(move |m| m.ports[0].health = Some(health))
    };

    let both = |h: &mut proto::HealthCheck| (h.grpc, h.http_path) = (true, "/healthz".into());
    assert_eq!(with(both), PhaseReason::BadHealthCheck);
    assert_eq!(with(|h| h.http_path = "healthz".into()), PhaseReason::BadHealthCheck);
    assert_eq!(with(|h| h.http_path = "/a b".into()), PhaseReason::BadHealthCheck);
    assert_eq!(with(|h| h.http_path = "/a\r\nHost: x".into()), PhaseReason::BadHealthCheck);
    assert_eq!(with(|h| h.interval_ms = 1), PhaseReason::BadHealthCheck);
    assert_eq!(with(|h| h.timeout_ms = 100_000), PhaseReason::BadHealthCheck);
}

#[test]
fn validates_tokens_sockets_dependencies() {
    assert_eq!(rejection_reason(|m| m.boot_token = vec![7; 15]), PhaseReason::BadToken);
    assert_eq!(rejection_reason(|m| m.image_digest = "latest".into()), PhaseReason::BadImage);

    let too_many = (0..65).map(|n| format!("c{n}")).collect();
    assert_eq!(rejection_reason(|m| m.credentials = too_many), PhaseReason::BadCredential);
    assert_eq!(rejection_reason(|m| m.boot_token = Vec::new()), PhaseReason::BadToken);
    assert_eq!(rejection_reason(|m| m.boot_token = vec![0; 16]), PhaseReason::BadToken);

    for file in ["", "../v.sock", "a/v.sock", ".", &"v".repeat(65)] {
        let hybrid = proto::HybridVsock { file: file.into(), ..proto::HybridVsock::default() };
        let backend = Some(ProtoBackend::Hybrid(hybrid));
        assert_eq!(rejection_reason(|m| m.backend = backend), PhaseReason::BadSocket, "{file:?}");
    }

    for (host, port, guest_ip) in [
        ("", 1, ""),
        ("DB.t.nova", 1, ""),
        ("db..nova", 1, ""),
        ("db", 0, ""),
        ("db", 70_000, ""),
        ("db", 1, "10.0.0.1"),
    ] {
        let dependency = proto::Dependency { host: host.into(), port, guest_ip: guest_ip.into() };
        let reason = rejection_reason(|m| m.dependencies = vec![dependency]);
        assert_eq!(reason, PhaseReason::BadDependency, "{host:?} {port} {guest_ip:?}");
    }
}

#[test]
fn reports_all_errors_together() {
    assert_eq!(rejection_reason(|m| m.backend = None), PhaseReason::WaitingForBackend);
    let bad = proto::Endpoint { backend: None, workload_ip: "nowhere".into(), boot_token: Vec::new(), ..message() };
    let rejection = endpoint(bad).expect_err("should be rejected");
    assert_eq!(rejection.reason, PhaseReason::BadIp);

    for part in ["nowhere", "boot token has 0 bytes", "has no backend yet"] {
        assert!(rejection.message.contains(part), "{part} in {}", rejection.message);
    }

    assert_eq!((rejection.pod.as_str(), rejection.generation), ("pod-a", 1));
}

#[test]
fn rejects_update_without_operation() {
    let empty = proto::EndpointUpdate { revision: 7, ..Default::default() };
    assert_eq!(update(empty, None).expect_err("should be rejected"), StreamError::NoOperation(7));
}

#[test]
fn applies_defaults() {
    let spec = endpoint(message()).unwrap();
    assert_eq!(spec.drain_timeout, Duration::from_secs(10));
    assert_eq!(spec.limits, Limits::default());
    assert_eq!(spec.limits.max_connections, 4096);
    assert_eq!(spec.health, HealthPlan::default());
    assert_eq!(spec.workload.tenant.as_str(), "t");
    assert_eq!(spec.workload.ports[0].mode, Mode::Mtls);
    assert_eq!(spec.workload.ports[0].protocol, Protocol::Tcp, "protocol should default to TCP");
}

#[test]
fn preserves_zero_drain_timeout() {
    let drain = |millis| endpoint(proto::Endpoint { drain_timeout_ms: millis, ..message() }).unwrap().drain_timeout;
    assert_eq!([drain(None), drain(Some(0))], [Duration::from_secs(10), Duration::ZERO]);
}

#[test]
fn converts_optional_fields() {
    let mut full = message();
    full.state = proto::State::Ready as i32;
    full.workload_ip = "fd00::5".into();
    full.drain_timeout_ms = Some(1500);
    full.limits = Some(proto::Limits { max_connections: 5, max_handshakes: 6, ..Default::default() });
    full.dependencies = vec![proto::Dependency { host: "db.t.nova".into(), port: 5432, guest_ip: "127.0.1.1".into() }];
    full.ports[0].protocol = proto::port::Proto::Http as i32;
    full.ports[0].target_port = 0;
    full.ports[0].target_unix = "app.sock".into();

    full.ports[0].health = Some(proto::HealthCheck {
        disabled: false,
        http_path: "/healthz".into(),
        interval_ms: 500,
        timeout_ms: 100,
        unhealthy_after: 2,
        ..Default::default()
    });

    let spec = endpoint(full).unwrap();
    assert_eq!(spec.state, State::Ready);
    assert_eq!(spec.limits, Limits { max_connections: 5, max_handshakes: 6, ..Limits::default() });
    assert_eq!(spec.limits.destination_connections(), 5, "should default to max_connections");
    assert_eq!(spec.drain_timeout, Duration::from_millis(1500));

    let host = Host::parse("db.t.nova").unwrap();
    let guest_ip = "127.0.1.1".parse().ok();
    assert_eq!(spec.dependencies, [Dependency { host, port: 5432, guest_ip }]);
    assert_eq!(spec.workload.ports[0].target, PortTarget::Socket("app.sock".into()));
    assert_eq!(spec.workload.ports[0].health, HealthCheck::Http("/healthz".into()));

    let plan =
        HealthPlan { interval: Duration::from_millis(500), timeout: Duration::from_millis(100), unhealthy_after: 2 };
    assert_eq!(spec.health, plan);
}

#[test]
fn validates_limit_ranges() {
    let with = |change: fn(&mut proto::Limits)| {
        let mut limits = proto::Limits::default();
        change(&mut limits);
        rejection_reason(move |m| m.limits = Some(limits))
    };
    assert_eq!(with(|l| l.max_header_bytes = 1023), PhaseReason::BadLimit);
    assert_eq!(with(|l| l.max_header_bytes = 65_537), PhaseReason::BadLimit);
    assert_eq!(with(|l| l.idle_timeout_ms = 86_400_001), PhaseReason::BadLimit);
    assert_eq!(with(|l| l.max_connections = 100_001), PhaseReason::BadLimit);
    assert_eq!(rejection_reason(|m| m.drain_timeout_ms = Some(3_600_001)), PhaseReason::BadLimit);
    assert_eq!(with(|l| l.close_at_max_lifetime = true), PhaseReason::BadLimit);

    let mut good = message();
    good.limits =
        Some(proto::Limits { bytes_per_second: 1, body_timeout_ms: 5, max_lifetime_ms: 7, ..Default::default() });
    let limits = endpoint(good).unwrap().limits;
    assert_eq!((limits.bytes_per_second, limits.body_timeout), (1, Duration::from_millis(5)));
    assert_eq!(limits.max_lifetime, Some(Duration::from_millis(7)));
    assert_eq!(limits.idle_timeout, Limits::default().idle_timeout);
}
