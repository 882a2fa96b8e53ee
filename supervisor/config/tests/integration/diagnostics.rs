//! Validation of `supervisor.toml`: all errors are reported together, each with its location and a remedy, and without
//! false positives.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use nova_daemon::report::Report;
use nova_supervisor_config::{Config, EndpointSource, IdentityConfig, Mode, RouteConfig};

const VALID: &str = r#"
[node]
id = "node-1"
mode = "dev"
[endpoints]
file = "endpoints.yaml"
[policy]
bundle = "bundle.tar.gz"
keys = "keys.json"
store = "/var/lib/nova/store"
[identity]
source = "dev"
[guests]
root = "guests"
[audit]
file = "audit.jsonl"
[admin]
socket = "admin.sock"
"#;

fn parse(text: &str) -> Result<Config, Report> {
    Config::parse(text, Path::new("/etc/nova/supervisor.toml"))
}

fn diagnostics(text: &str) -> Vec<String> {
    let errors = parse(text).expect_err("the configuration should be invalid");
    errors.problems.iter().map(ToString::to_string).collect()
}

/// Asserts that `text` yields `count` diagnostics, and that each of `messages` occurs in one of them.
#[track_caller]
fn assert_reports(text: &str, count: usize, messages: &[&str]) {
    let reported = diagnostics(text);
    assert_eq!(reported.len(), count, "{reported:#?}");
    for message in messages {
        assert!(reported.iter().any(|line| line.contains(message)), "{message}: {reported:#?}");
    }
}

#[test]
fn reports_all_errors_with_location() {
    let text = r#"[node]
mode = "prod"
slot = 2
uid = 100
[endpoints]
control = "/run/novalet.sock"
file = "endpoints.yaml"
[policy]
bundel = "bundle.tar.gz"
keys = "keys.json"
store = "store"
stale_grace = "all day"
[identity]
source = "files"
[guests]
root = "guests"
host_port = 1025
[routes]
mode = "managed"
subnet = "10.64.3.7/24"
[resolver]
servers = ["10.0.0.2", "dns.example.com"]
[audit]
file = "audit.jsonl"
required = "yes"
[admin]
socket = "admin.sock"
[polcy]
"#;

    let expected = [
        ("1:2: node.id: is missing", "bundles are signed for"),
        ("2:8: node.mode: \"prod\" is not a mode", "\"production\""),
        ("3:8: node.slot: 2 is out of range", "0 to 1"),
        ("4:1: node.uid: is set without gid", "add gid"),
        ("7:1: endpoints.file: conflicts with control", "exactly one"),
        ("8:2: policy.bundle: is missing", "bundle.tar.gz"),
        ("9:1: policy.bundel: unknown key", "did you mean bundle?"),
        ("12:15: policy.stale_grace: \"all day\"", "\"24h\""),
        ("13:2: identity.dir: is missing", "directory"),
        ("13:2: identity.trust_domain: is missing", "without spiffe://"),
        ("17:13: guests.host_port: 1025 is out of range", "15000"),
        ("20:10: routes.subnet: \"10.64.3.7/24\" has host bits", "10.64.3.0/24"),
        ("22:24: resolver.servers: \"dns.example.com\"", "10.0.0.2:53"),
        ("25:12: audit.required: is not true or false", "without quotes"),
        ("28:2: polcy: unknown section", "did you mean policy?"),
    ];

    let reported = diagnostics(text);
    for (location, remedy) in expected {
        let prefix = format!("/etc/nova/supervisor.toml:{location}");
        let found = reported.iter().any(|line| line.starts_with(&prefix) && line.contains(remedy));
        assert!(found, "no diagnostic starts with {prefix:?} and contains {remedy:?} in {reported:#?}");
    }

    assert_eq!(reported.len(), expected.len(), "unexpected extra diagnostics: {reported:#?}");
}

#[test]
fn lists_required_sections_for_empty_file() {
    for section in ["node", "endpoints", "policy", "identity", "guests", "audit", "admin"] {
        assert_reports("", 7, &[&format!(" {section}: is missing")]);
    }
}

#[test]
fn recovers_from_toml_syntax_errors() {
    let text = "[node]\nid = node-1\nslot = 7\n[policy\nbundle = 'b'\n[guests]\nroot = 1\n";
    let reported = diagnostics(text);
    assert!(reported.iter().any(|line| line.contains(":2:") && line.contains("invalid TOML")), "{reported:?}");
    assert!(reported.iter().any(|line| line.contains(":4:") && line.contains("invalid TOML")), "{reported:?}");
    assert!(reported.iter().any(|line| line.contains(":3:8: node.slot: 7 is out of range")), "{reported:?}");
    // Syntax errors must not cause missing-key diagnostics.
    assert!(!reported.iter().any(|line| line.contains("is missing")), "{reported:?}");
}

#[test]
fn rejects_lab_settings_in_production() {
    let lab = "[lab]\nallow_destinations = [\"127.0.0.0/8\"]\n[interception]\nlifetime = \"5m\"\n";
    for production in [VALID.replace("mode = \"dev\"\n", ""), VALID.replace("\"dev\"\n[end", "\"production\"\n[end")] {
        let reported = diagnostics(&format!("{production}{lab}"));
        assert_eq!(reported.len(), 3, "{reported:?}");
        let is_lifetime = |line: &String| line.contains("lifetime") && line.contains("shorter than an hour");
        assert!(reported.iter().any(is_lifetime), "{reported:?}");
        assert!(reported[0].contains("identity.source: the dev identity source"), "{reported:?}");
        assert!(reported[0].contains("mode = \"dev\""), "{reported:?}");
        assert!(reported[1].contains("lab: lab exceptions"), "{reported:?}");
    }

    let config = parse(&format!("{VALID}{lab}")).unwrap();
    assert_eq!(config.lab_destinations, ["127.0.0.0/8".parse().unwrap()]);
}

#[test]
fn rejects_invalid_or_dev_trust_domain() {
    for invalid in ["dev.invalid", "spiffe://prod.example", "Prod.Example", "a/b", ""] {
        let files = format!("source = \"files\"\ndir = \"certs\"\ntrust_domain = \"{invalid}\"");
        assert_reports(&VALID.replace("source = \"dev\"", &files), 1, &[":14:16: identity.trust_domain:"]);
    }
}

#[test]
fn rejects_ineffective_keys() {
    let text = VALID
        .replace("file = \"endpoints.yaml\"", "file = \"endpoints.yaml\"\nnovalet_uid = 0")
        .replace("source = \"dev\"", "source = \"dev\"\ndir = \"certs\"")
        + "[routes]\nsubnet = \"10.0.0.0/8\"\n";
    for key in ["endpoints.novalet_uid", "identity.dir", "routes.subnet"] {
        assert_reports(&text, 3, &[&format!("{key}: has no effect without")]);
    }
}

#[test]
fn validates_dedicated_workload_id() {
    let dedicated = |workload: &str| VALID.replace("[node]\n", &format!("[node]\ndedicated = \"{workload}\"\n"));
    assert!(parse(&dedicated("service-a")).is_ok() && VALID.contains("[node]\n"));
    for invalid in ["", "Service-A", "127", "service-a.t.nova", "/a", "t/", "t/a/b"] {
        assert_reports(&dedicated(invalid), 1, &["node.dedicated: "]);
    }
}

#[test]
fn rejects_overlong_socket_path() {
    let long = format!("/run/{}/admin.sock", "x".repeat(100));
    assert_reports(&VALID.replace("admin.sock", &long), 1, &["admin.socket", "107"]);
}

#[test]
fn rejects_duplicate_key() {
    let reported = diagnostics(&VALID.replace("id = \"node-1\"", "id = \"node-1\"\nid = \"node-2\""));
    assert!(reported.iter().any(|line| line.contains(":4:1:") && line.contains("duplicate key")), "{reported:?}");
}

#[test]
fn validates_static_hosts() {
    let text =
        format!("{VALID}[resolver.hosts]\n\"bad name\" = \"10.0.0.1\"\nempty = []\n\"a.example\" = \"b.example\"\n");
    let reported = diagnostics(&text);
    assert!(reported.iter().any(|line| line.contains("\"bad name\" is not a host name")), "{reported:?}");
    assert!(reported.iter().any(|line| line.contains("empty has no address")), "{reported:?}");
    let not_an_ip = "resolver.hosts.a.example: \"b.example\" is not an IP";
    assert!(reported.iter().any(|line| line.contains(not_an_ip)), "{reported:?}");
}

#[test]
fn applies_defaults_and_relative_paths() {
    let config = parse(VALID).unwrap();
    assert_eq!((config.node.id.as_str(), config.node.mode, config.node.slot), ("node-1", Mode::Dev, 0));
    assert!(config.node.workers >= 1 && config.node.run_as.is_none());

    let EndpointSource::File { path } = &config.endpoints else { unreachable!("{:?}", config.endpoints) };
    assert_eq!(path, Path::new("/etc/nova/endpoints.yaml"));
    assert_eq!(config.policy.store, Path::new("/var/lib/nova/store"));
    assert_eq!(config.policy.stale_grace, Duration::from_secs(86_400));
    assert!(matches!(config.identity, IdentityConfig::Dev { ca_fd: None, bundle_out: None }));
    assert_eq!((config.guests.vsock, config.guests.host_port, config.guests.guest_port), (false, 15_001, 15_080));
    assert!(matches!(config.routes, RouteConfig::External));
    assert!(config.audit.required && config.lab_destinations.is_empty() && config.resolver.servers.is_empty());
}

#[test]
fn parses_full_configuration() {
    let text = r#"
[node]
id = "node-1"
mode = "production"
instance = "blue"
slot = 1
dedicated = "service-a"
workers = 2
uid = 64000
gid = 64000
[endpoints]
control = "/run/nova/novalet.sock"
novalet_uid = 7
[policy]
bundle = "b"
keys = "k"
key_id = "release 2026"
store = "s"
stale_grace = "90m"
min_serial = 9
[identity]
source = "files"
dir = "certs"
trust_domain = "prod.example"
[guests]
root = "g"
vsock = true
host_port = 16001
guest_port = 16080
[routes]
mode = "managed"
subnet = "10.64.3.0/24"
[resolver]
servers = ["10.0.0.2", "[fd00::1]:5353"]
bind = "10.0.0.9"
timeout = "750ms"
hosts = { "API.example.com." = "10.1.1.1", two = ["10.1.1.2", "fd00::2"] }
[audit]
file = "a"
required = false
retain_bytes = 500000000
denials_per_second = 7
bytes_per_hour = 5000000
[admin]
socket = "/run/nova/admin.sock"
"#;

    let config = parse(text).unwrap();
    assert_eq!((config.node.instance.as_str(), config.node.slot, config.node.workers), ("blue", 1, 2));
    assert_eq!(config.node.run_as, Some((64_000, 64_000)));
    assert_eq!(config.node.dedicated.map(|workload| workload.to_string()).as_deref(), Some("service-a"));
    assert!(matches!(config.endpoints, EndpointSource::Control { novalet_uid: 7, .. }));
    assert_eq!(config.policy.key_id.as_deref(), Some("release 2026"));

    let IdentityConfig::Files { trust_domain, .. } = &config.identity else { unreachable!("{:?}", config.identity) };
    assert_eq!(trust_domain, "prod.example");
    assert_eq!((config.guests.vsock, config.guests.host_port), (true, 16_001));
    assert!(matches!(config.routes, RouteConfig::Managed { .. }));
    assert_eq!(config.resolver.servers[0], SocketAddr::from(([10, 0, 0, 2], 53)));
    assert_eq!(config.resolver.timeout, Duration::from_millis(750));

    let entry = ("api.example.com".to_owned(), vec![IpAddr::V4(Ipv4Addr::new(10, 1, 1, 1))]);
    assert!(config.resolver.hosts.contains(&entry), "{:?}", config.resolver.hosts);
    assert!(!config.audit.required && config.audit.limits.retain_bytes == Some(500_000_000));
    assert_eq!((config.audit.denials_per_second, config.policy.min_serial), (7, 9));
    assert_eq!(config.audit.bytes_per_hour, Some(5_000_000));
}

#[test]
fn validates_audit_settings() {
    let diagnostics = parse(&VALID.replace("[audit]", "[audit]\nrotate_bytes = 64\ndenials_per_second = 0"));
    let diagnostics = diagnostics.expect_err("expected two diagnostics").to_string();
    assert!(diagnostics.contains("audit.denials_per_second") && diagnostics.contains("1000000"), "{diagnostics}");
    assert!(diagnostics.contains("audit.rotate_bytes: is too small"), "{diagnostics}");
    let config = parse(VALID).unwrap();
    assert!(config.audit.denials_per_second > 0 && config.policy.min_serial == 0);
}

#[test]
fn validates_each_table_in_list() {
    let config_with = |identity: &str, sections: &str| {
        format!("{}{sections}", VALID.replace("source = \"dev\"", &format!("source = \"dev\"\n{identity}")))
    };
    for (invalid, expected) in [
        (r#"{trust_domain = "dev.invalid", bundle = "a.pem"}"#, "is reserved for the dev identity source"),
        (r#"{trust_domain = "a.test"}"#, "has no bundle"),
        (r#"{trust_domain = "a.test", bundle = "a.pem", nmae = "a"}"#, "has unknown key \"nmae\""),
        (r#"{trust_domain = "a.test", bundle = "a.pem", name = "spiffe"}"#, "not a valid external CA name"),
        (r#""a.test""#, "is not a table"),
        (
            r#"{trust_domain = "a.test", bundle = "a"}, {trust_domain = "a.test", bundle = "b", name = "b"}"#,
            "is listed twice",
        ),
    ] {
        assert_reports(&config_with(&format!("federated = [{invalid}]"), ""), 1, &["identity.federated", expected]);
    }

    for (invalid, expected) in [
        ("[certificates]\nname = \"a\"\n", "must be a list of tables"),
        ("[[certificates]]\nname = \"a\"\nchain = \"a.crt\"\n", "certificates.key: is missing"),
        ("[[certificates]]\nname = \"A\"\nchain = \"a.crt\"\nkey = \"a.key\"\n", "certificates.name"),
        (
            "[[certificates]]\nname = \"a\"\nchian = \"a.crt\"\nchain = \"a.crt\"\nkey = \"a.key\"\n",
            "did you mean chain?",
        ),
        ("[interception]\nchain = \"a.pem\"\n", "requires key"),
        ("[interception]\nkey = \"a.key\"\n", "requires chain"),
    ] {
        assert_reports(&config_with("", invalid), 1, &[expected]);
    }

    let valid = config_with(
        "federated = [{trust_domain = \"a.test\", bundle = \"a.pem\"}]\ncrls = \"crls\"\npeer_grace = \"5s\"",
        "[[certificates]]\nname = \"a\"\nchain = \"a.crt\"\nkey = \"a.key\"\n[[certificates]]\nname = \"b\"\nchain = \"b\"\nkey = \"b\"\n",
    );

    let config = parse(&valid).unwrap();
    assert_eq!(config.trust.federated[0].name, "a-test");
    assert_eq!(config.trust.federated[0].bundle.as_deref(), Some(Path::new("/etc/nova/a.pem")));
    assert_eq!(config.trust.crls, [Path::new("/etc/nova/crls")]);
    assert_eq!(config.trust.peer_grace, Duration::from_secs(5));
    assert_eq!(config.trust.crl_grace, Duration::from_secs(86_400));
    assert_eq!(config.certificates.iter().map(|c| c.name.as_str()).collect::<Vec<_>>(), ["a", "b"]);
}

#[test]
fn validates_token_issuers() {
    let valid = "[[tokens]]\nissuer = \"https://i.test\"\naudiences = [\"a\"]\njwks = \"jwks.json\"\nalgorithms = [\"ES256\"]\n";
    for (from, to, expected) in [
        ("audiences = [\"a\"]\n", "", "tokens.audiences: is missing"),
        ("[\"a\"]", "[]", "no token would be accepted"),
        ("algorithms = [\"ES256\"]\n", "", "tokens.algorithms: is missing"),
        ("ES256", "HS256", "not a public-key algorithm"),
        ("ES256", "none", "not a public-key algorithm"),
        ("jwks = \"jwks.json\"\n", "", "tokens.jwks: is missing"),
        ("jwks = ", "jwks_url = \"https://i.test/k\"\njwks = ", "conflicts with jwks_url"),
        ("algorithms", "refresh = \"1s\"\nalgorithms", "has no effect without jwks_url"),
        ("algorithms", "leeway = \"6m\"\nalgorithms", "longer than 5 minutes"),
        ("jwks = \"jwks.json\"", "jwks_url = \"http://i.test/k\"", "plaintext to a remote host"),
    ] {
        assert_reports(&format!("{VALID}{}", valid.replace(from, to)), 1, &[expected]);
    }

    let files = "source = \"files\"\ndir = \"d\"\ntrust_domain = \"a.test\"";
    let production = VALID.replace("mode = \"dev\"\n", "").replace("source = \"dev\"", files);
    let loopback = valid.replace("jwks = \"jwks.json\"", "jwks_url = \"http://127.0.0.1/k\"");
    assert_reports(&format!("{production}{loopback}"), 1, &["is plaintext"]);
    assert_reports(&format!("{VALID}{valid}{valid}"), 1, &["is defined twice"]);

    let config = parse(&format!("{VALID}{valid}")).unwrap();
    assert_eq!(config.tokens[0].audiences, ["a"]);
    assert_eq!(config.tokens[0].leeway, Duration::from_secs(30));
}

#[test]
fn validates_host_services() {
    let metrics = "[metrics]\nlisten = \"127.0.0.1:9400\"\n";
    let text = |address: &str| format!("{VALID}{metrics}[[host_services]]\nname = \"a\"\naddress = \"{address}\"\n");

    for (address, expected) in [
        ("169.254.169.254:80", "is a metadata service"),
        ("[::ffff:169.254.169.254]:80", "is a metadata service"),
        ("[fd00:ec2::254]:80", "is a metadata service"),
        ("127.0.0.1:9401", "belongs to nova"),
        ("0.0.0.0:80", "is not one address and port"),
        ("127.0.0.1", "is not one address and port"),
    ] {
        assert_reports(&text(address), 1, &[expected]);
    }

    assert_eq!(parse(&text("169.254.20.10:53")).unwrap().host_services.len(), 1);
}

#[test]
fn validates_proxies_and_hides_passwords() {
    let text = format!(
        "{VALID}[egress]\nproxy = \"undefined\"\ndirect = [\"10.0.0.1/8\", \"a b\"]\n[[proxies]]\nname = \
         \"corp\"\nurl = \"http://user:s3cret@proxy:1\"\n[[proxies]]\nname = \"plain\"\nurl = \
         \"http://proxy.test:3128\"\nca = \"ca.pem\"\n[[proxies]]\nname = \"plain\"\nurl = \
         \"https://proxy.test\"\n"
    );

    let file = "/etc/nova/supervisor.toml";
    let reported = diagnostics(&text);
    for (key, message) in [
        ("egress.proxy", "no [[proxies]] entry is named"),
        ("egress.direct", "has host bits set"),
        ("egress.direct", "is neither a host nor a network"),
        ("proxies.url", "contains user information"),
        ("proxies.ca", "has no effect without https://"),
        ("proxies.name", "is defined twice"),
        ("proxies.url", "does not name a host and a port"),
    ] {
        let is_match = |line: &&String| line.starts_with(file) && line.contains(key) && line.contains(message);
        assert_eq!(reported.iter().filter(is_match).count(), 1, "{key}: {message} in {reported:#?}");
    }

    assert!(reported.len() == 7 && !reported.iter().any(|line| line.contains("s3cret")), "{reported:#?}");
    assert!(diagnostics(&format!("{VALID}[egress]\ndirect = [\"a.test\"]\n"))[0].contains("without proxy"));

    let valid = "[egress]\ntls12 = false\nproxy = \"corp\"\ndirect = [\"a.test\", \"*.b.test\", \"10.0.0.0/8\"]\n\
                [[proxies]]\nname = \"corp\"\nurl = \"https://Proxy.test:3129/\"\nca = \"ca.pem\"\ncredential = \"login\"\n";
    let config = parse(&format!("{VALID}{valid}")).unwrap().egress;
    assert!(!config.tls12 && config.proxy.as_deref() == Some("corp"));

    let proxy = &config.proxies[0];
    assert!(proxy.url.tls && proxy.url.port == 3129 && proxy.url.host.as_str() == "proxy.test");
    assert!(proxy.credential.as_deref() == Some(Path::new("/etc/nova/login")));

    let is_direct = |host| {
        let host = nova_model::host::Host::parse(host).unwrap();
        config.direct.iter().any(|direct| direct.matches(&host))
    };
    assert_eq!(["a.test", "x.b.test", "10.1.2.3"].map(is_direct), [true; 3]);
    assert_eq!(["x.a.test", "b.test", "ab.test", "11.0.0.1"].map(is_direct), [false; 4]);
}

#[test]
fn validates_loopback_routes() {
    for (routes, expected) in [
        ("mode = \"loopback\"\nsubnet = \"10.76.0.0/15\"\nport = 20000", "is not a private IPv4 /16 to /24"),
        ("mode = \"loopback\"\nsubnet = \"10.77.0.0/16\"\nport = 65500", "too high"),
        ("mode = \"loopback\"\nsubnet = \"8.8.8.0/24\"\nport = 20000", "is not a private IPv4 /16 to /24"),
        ("mode = \"loopback\"\nsubnet = \"10.77.0.0/24\"", "port"),
        ("mode = \"none\"\nport = 20000", "routes.port"),
    ] {
        let lines = diagnostics(&format!("{VALID}[routes]\n{routes}\n"));
        assert!(lines.len() == 1 && lines[0].contains(expected), "{routes}: {lines:?}");
    }
}

#[test]
fn rejects_dns_port_0_and_loopback_subnet() {
    let text = format!(
        "{VALID}[resolver]\nservers = [\"127.0.0.1:0\"]\n[routes]\nmode = \"managed\"\nsubnet = \"127.0.0.0/8\"\n"
    );
    let lines = diagnostics(&text);
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(lines[0].contains("resolver.servers: \"127.0.0.1:0\" is not an address"), "{lines:?}");
    assert!(lines[1].contains("routes.subnet: is the machine's own loopback network"), "{lines:?}");
}

#[test]
fn validates_metrics_address() {
    assert_eq!(parse(VALID).unwrap().metrics, None);
    let routes = "[routes]\nmode = \"managed\"\nsubnet = \"10.64.3.0/24\"\n";
    let with = |listen: &str| format!("{VALID}{routes}[metrics]\nlisten = \"{listen}\"\n");
    let metrics = parse(&(with("10.64.4.1:9464") + "allow_from = [\"10.9.0.0/16\"]\n")).unwrap().metrics.unwrap();
    assert_eq!(metrics.listen.to_string(), "10.64.4.1:9464");
    assert_eq!(metrics.allow_from, ["10.9.0.0/16".parse().unwrap()]);

    for (listen, message) in [
        ("0.0.0.0:9464", "wildcard"),
        ("[::]:9464", "wildcard"),
        ("[::ffff:0.0.0.0]:9464", "wildcard"),
        ("10.64.3.1:9464", "workload subnet"),
        ("[::ffff:10.64.3.1]:9464", "workload subnet"),
        ("10.64.4.1:9464", "allow_from"),
        ("127.0.0.1:0", "port from"),
        ("127.0.0.1:65535", "port from"),
        ("localhost:9464", "not an IP address"),
    ] {
        assert_reports(&with(listen), 1, &[message]);
    }
}
