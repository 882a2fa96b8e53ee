use nova_local_api::{Grant, PublishedPort};
use serde_json::json;

use super::*;

fn parse(list: &str) -> Vec<Grant> {
    list.split_terminator(';').map(|text| nova_local::grant::parse(text).unwrap()).collect()
}

fn with_secret(grants: &str) -> Access {
    let secret = json!({"credential": "k", "variable": "K", "hosts": ["x.a.test"], "headers": ["a"], "parameters": []});
    Access { grants: parse(grants), secrets: vec![serde_json::from_value(secret).unwrap()], ..Access::default() }
}

#[test]
fn accepts_only_listed_access() {
    let mut workload = WorkloadSpec::default();
    with_secret("x.a.test").apply(&mut workload);

    assert!(with_secret("x.a.test; b.test").check(&workload).is_ok());
    assert!(with_secret("*.a.test").check(&workload).is_err());
    assert!(Access { secrets: Vec::new(), ..with_secret("x.a.test") }.check(&workload).is_err());
}

#[test]
fn clamps_limits() {
    let ceiling = Limits { memory_mib: Some(512), timeout_s: Some(60), ..Limits::default() };
    let requested = Limits { memory_mib: Some(513), millicpus: Some(8000), pids: Some(10), timeout_s: None };

    let mut warnings = Vec::new();
    let clamped = ceiling.clamp(requested, Runtime::Microvm, &mut warnings);

    assert_eq!(clamped, Limits { pids: Some(10), ..ceiling });
    assert_eq!(warnings.len(), 2);
}

#[test]
fn stop_timeout_cannot_extend_time_limit() {
    let mut options = WorkloadSpec::default().guest.options;
    options.stop_timeout_s = Some(86_400);

    Limits { timeout_s: Some(60), ..Limits::default() }.clamp_stop_timeout(&mut options, &mut Vec::new());
    assert_eq!(options.stop_timeout().as_secs(), 10);
}

#[test]
fn rejects_weaker_isolation() {
    let mut workload = WorkloadSpec::default();
    assert!(Ceiling::default().check(&workload).is_ok());

    workload.guest.runtime = Some(Runtime::Container);
    assert!(Ceiling::default().check(&workload).is_err());
}

#[test]
fn confines_published_ports() {
    let ranges = ["127.0.0.1:8000-8001".parse().unwrap()];
    let assign = |addr: &str| {
        let mut ports = [PublishedPort { listen: addr.parse().unwrap(), target: 80 }];
        assign_addresses(&ranges, &mut ports, [8000, 8001].into()).ok().map(|()| ports[0].listen.to_string())
    };

    assert_eq!(assign("0.0.0.0:8001").unwrap(), "127.0.0.1:8001");
    for addr in ["0.0.0.0:8002", "192.0.2.1:8000", "[::ffff:0.0.0.0]:8000", "127.0.0.1:0"] {
        assert_eq!(assign(addr), None, "{addr}");
    }
}

#[test]
fn scope_matches_whole_segments() {
    let contains = |scope: &str, image: &str| scope.parse::<RegistryScope>().unwrap().contains(&image.parse().unwrap());

    assert!(contains("docker.io", "redis") && contains("ghcr.io/acme", "ghcr.io/acme/app:1"));
    assert!(!contains("ghcr.io/acme", "ghcr.io/acme-labs/app") && !contains("ghcr.io", "ghcr.io.test/app"));
    assert!("acme".parse::<RegistryScope>().is_err());
}
