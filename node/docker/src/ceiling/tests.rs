use nova_proto::local::{Grant, PublishedPort};
use serde_json::json;

use super::*;

fn parse(list: &str) -> Vec<Grant> {
    list.split_terminator(';').map(|text| nova_local::grant::parse(text).unwrap()).collect()
}

fn is_within(requested: &str, ceiling: &str) -> bool {
    assert!(grants::check(&parse(ceiling), &parse(ceiling), true).is_ok(), "{ceiling} exceeds itself");
    grants::check(&parse(requested), &parse(ceiling), true).is_ok()
}

#[test]
fn accepts_narrower_grants() {
    for (requested, ceiling) in [
        ("", "a.test"),
        ("a.test", "a.test; b.test"),
        ("GET https://x.a.test/v1/**", "*.a.test"),
        ("GET https://a.test/v1/x/*", "GET,PUT https://a.test/v1/**"),
        ("https://a.test/x no_credentials", "a.test:443"),
        ("https://a.test/mcp tools=read", "https://a.test/mcp tools=read,write"),
        ("a.test", "*; https://b.test/x"),
        ("db.local.nova:5432", "db.local.nova"),
    ] {
        assert!(is_within(requested, ceiling), "{requested} is within {ceiling}");
    }
}

#[test]
fn rejects_wider_grants() {
    for (requested, ceiling) in [
        ("a.test", ""),
        ("a.test", "*.a.test"),
        ("xa.test", "*.a.test"),
        ("a.test:22", "a.test"),
        ("a.test:80", "a.test"),
        ("udp://a.test:53", "a.test:53"),
        ("https://a.test", "https://a.test inspect"),
        ("https://a.test/**", "GET https://a.test/**"),
        ("https://a.test/v10", "https://a.test/v1/**"),
        ("https://a.test/v1/** literal_paths", "https://a.test/v1/**"),
        ("https://a.test inspect", "https://a.test/**"),
        ("https://a.test/x", "https://a.test/x no_get_body"),
        ("https://a.test sni_optional", "a.test"),
        ("a.test addresses=10.0.0.0/8", "a.test"),
        ("https://a.test/mcp", "https://a.test/mcp tools=read"),
        ("http://host.docker.internal:80", "*; *.docker.internal"),
        ("10.0.0.1:443", "*"),
        ("db.local.nova", "*"),
    ] {
        assert!(!is_within(requested, ceiling), "{requested} exceeds {ceiling}");
    }
}

#[test]
fn keeps_limiting_grants() {
    for (requested, ceiling) in [
        ("*", "*; GET https://a.test/**"),
        ("https://a.test", "*; GET https://a.test/**"),
        ("*.a.test", "*; GET https://x.a.test/**"),
        ("https://a.test/mcp tools=read; https://a.test/mcp tools=*", "*; https://a.test/mcp tools=read"),
        ("https://*.a.test/**", "https://*.a.test/**; https://x.a.test/** no_credentials"),
        ("https://x.a.test/**", "https://*.a.test/**; https://x.a.test/** no_credentials"),
    ] {
        assert!(!is_within(requested, ceiling), "{requested} exceeds {ceiling}");
    }
}

fn with_secret(grants: &str) -> Access {
    let secret = json!({"credential": "k", "variable": "K", "hosts": ["x.a.test"], "headers": ["a"], "parameters": []});
    Access { grants: parse(grants), secrets: vec![serde_json::from_value(secret).unwrap()], ..Access::default() }
}

#[test]
fn wildcard_does_not_extend_secret() {
    let access = with_secret("*.a.test; https://*:8443; GET https://x.a.test/v1/**");
    assert!(access.check_grants(&access.grants, true).is_ok());
    assert!(access.check_grants(&parse("y.a.test; GET https://x.a.test/v1/a"), true).is_ok());

    for requested in ["POST https://x.a.test/keys", "https://x.a.test:8443"] {
        assert!(access.check_grants(&parse(requested), true).is_err(), "{requested}");
    }
}

#[test]
fn secret_stays_with_named_host() {
    let access = with_secret("*.a.test; x.a.test");
    assert_eq!(access.with_grants(parse("http://x.a.test")).secrets.len(), 1);
    assert!(access.with_grants(parse("*.a.test")).secrets.is_empty());
}

#[test]
fn any_host_names_nothing_behind_proxy() {
    assert!(grants::check(&parse("a.test"), &parse("*"), false).is_err());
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
    let mut options = Workload::default().guest.options;
    options.stop_timeout_s = Some(86_400);

    Limits { timeout_s: Some(60), ..Limits::default() }.clamp_stop_timeout(&mut options, &mut Vec::new());
    assert_eq!(options.stop_timeout().as_secs(), 10);
}

#[test]
fn rejects_weaker_isolation() {
    let mut workload = Workload::default();
    assert!(Ceiling::default().check(&workload, true).is_ok());

    workload.guest.runtime = Some(Runtime::Container);
    assert!(Ceiling::default().check(&workload, true).is_err());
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
