//! Tests for compiler diagnostics and output.

use nova_engine::input::Input;
use nova_engine::transport::TunnelRules;
use nova_model::yaml::{self, Node, Value};
use proptest::prelude::*;

use crate::testing::{CASE_RULES, CASE_WORKLOADS, data};

/// Two credentials that share a host.
const CREDENTIALS: &str = "credentials:
- {name: k, form: bearer, hosts: [a.example.com], owner: security}
- {name: l, form: header, header: x-api-key, hosts: [a.example.com, b.example.com], owner: security}
";

fn compile_errors(rules: &str, workloads: &str) -> String {
    data(rules, workloads, "node-1").expect_err(rules).to_string()
}

/// Asserts that compiling `rule` reports `expected` on the rule's line, with a remedy.
fn assert_rejected(rule: &str, expected: &str) {
    let text = format!("rules:\n- {{id: r, tenant: t, {rule}}}\n{CREDENTIALS}");
    let actual = compile_errors(&text, CASE_WORKLOADS);
    assert!(actual.contains(expected), "{rule}: expected {expected:?} in\n{actual}");
    assert!(actual.starts_with("rules.yaml:2:") && actual.contains("remedy: "), "{actual}");
}

#[test]
fn rejects_cloud_metadata_destinations() {
    let ipv4 = ["169.254.169.254/32", "168.63.129.16/32", "100.100.100.0/24", "100.64.0.0/10", "192.0.0.192/32"];
    let ipv6_hosts = ["64:ff9b::6464:64c8/128", "fd00:ec2::254/128", "fd00:ec2::23/128", "fd00:c1::a9fe:a9fe/128"];
    let ipv6_ranges = ["fd20:ce::/32", "fd00:42::/32", "fd00:a9fe::/32"];
    for range in [&ipv4[..], &ipv6_hosts, &ipv6_ranges].concat() {
        assert_rejected(&format!("from: {{workload: x}}, to: {{cidr: '{range}', port: 80}}"), "metadata");
        let addresses = format!("to: {{external: a.example.com, port: 80, addresses: ['{range}']}}");
        assert_rejected(&format!("from: {{workload: x}}, {addresses}"), "metadata");
    }
}

#[test]
fn rejects_shared_identity_or_reserved_name() {
    let table = |id: &str, extra: &str| {
        format!(
            "trust_domain: n\nendpoints:\n- {{workload_id: x, tenant: t, pod_uid: p, workload_ip: 10.0.0.1}}\n- {{workload_id: {id}, tenant: t, pod_uid: q, workload_ip: 10.0.0.2{extra}}}\n"
        )
    };

    let rules = "rules: []\n";
    assert!(data(rules, &table("y", ", spiffe_id: 'spiffe://n/t/t/w/y'"), "node-1").is_ok());

    for (table, expected) in [
        // A rule for `x` would also admit `y`.
        (
            table("y", ", spiffe_id: 'spiffe://n/t/t/w/x'"),
            "does not match this workload (remedy: use spiffe://n/t/t/w/y, or omit it)",
        ),
        (table("y", ", spiffe_id: 'spiffe://n/y'"), "does not match this workload"),
        (table("y", ", spiffe_id: 'spiffe://m/t/t/w/y'"), "not in the trust domain"),
        (table("localhost", ""), "the name of the local machine"),
        (table("metadata", ""), "metadata service"),
        (table("'10'", ""), "looks like a number"),
        (table("'0x7f'", ""), "looks like a number"),
    ] {
        let actual = compile_errors(rules, &table);
        assert!(actual.contains(expected) && actual.contains(":4:"), "expected {expected:?} in\n{actual}");
    }
}

#[test]
fn rejects_selector_with_invalid_label() {
    for labels in ["{app: '*'}", "{app: [x]}", "{app: x, 'a b': c}", "[app]", "{'': x}"] {
        let rules = format!(
            "rules:\n- {{id: r, tenant: t, from: {{labels: {labels}}}, to: {{workload: service-a, port: https}}}}\n"
        );
        let actual = compile_errors(&rules, CASE_WORKLOADS);
        assert!(actual.lines().count() == 1 && actual.contains("label"), "{labels}: {actual}");
    }
}

#[test]
fn rejects_overbroad_or_unmatchable_rules() {
    let a = "to: {workload: service-a, port: https}";
    for (rule, expected) in [
        (format!("from: {{workload: missing}}, {a}"), "rule r: from: unknown workload \"missing\" in tenant \"t\""),
        ("from: {workload: x}, to: {workload: missing, port: https}".into(), "known workloads of the tenant: db, new, service-a, x"),
        ("from: {workload: x}, to: {workload: service-a, port: web}".into(), "no port \"web\" (remedy: ports of service-a: https, health)"),
        ("from: {workload: x}, to: {workload: service-a, port: 443}".into(), "named, not numbered"),
        ("from: {workload: x}, to: {workload: service-a}".into(), "key \"port\" is missing"),
        (format!("from: {{labels: {{app: zz}}}}, {a}"), "no workload has these labels"),
        (format!("from: {{labels: {{}}}}, {a}"), "labels is empty"),
        (format!("from: {{}}, {a}"), "exactly one kind"),
        ("from: {workload: x, tenant: u}, to: {workload: x, tenant: v, port: https}".into(), "neither side is a workload of tenant t"),
        ("from: {workload: x, tenant: u}, to: {external: a.example.com, port: 443}".into(), "neither side is a workload of tenant t"),
        ("from: {cidr: 10.0.0.0/8}, to: {workload: x, tenant: u, port: https}".into(), "neither side is a workload of tenant t"),
        ("from: {workload: x}, to: {external: a.example.com, tenant: u, port: 443}".into(), "tenant only applies to workload or labels"),
        (format!("from: {{workload: x, jwt: {{issuer: i, subject: s}}}}, {a}"), "exactly one kind"),
        ("from: {workload: x, cidr: 10.0.0.0/8}, to: {external: a.example.com, port: 443}".into(), "requires a workload port as the destination"),
        (format!("from: {{external_ca: p, uri: 'spiffe://partner/*', dns: a.partner.example}}, {a}"), "more than one of uri, dns and cn"),
        (format!("from: {{external_ca: p, dns: '*.example'}}, {a}"), "top-level domain"),
        (format!("from: {{external_ca: p, dns: 'a*.partner.example'}}, {a}"), "not allowed in a host"),
        (format!("from: {{external_ca: p, dns: x.t.nova}}, {a}"), "workloads"),
        (format!("from: {{external_ca: p, cn: 'partner*'}}, {a}"), "matched exactly"),
        (format!("from: {{external_ca: p, cn: ' partner'}}, {a}"), "without leading or trailing spaces"),
        (format!("from: {{dns: a.partner.example}}, {a}"), "dns without external_ca"),
        (format!("from: {{jwt: {{issuer: i, subject: s}}}}, {a}"), "not by token"),
        ("from: {jwt: {issuer: i}}, to: {workload: service-a, port: health}".into(), "would allow all of its subjects"),
        ("from: {jwt: {subject: s}}, to: {workload: service-a, port: health}".into(), "\"issuer\" is missing"),
        ("from: {jwt: {issuer: i, subject: 's*'}}, to: {workload: service-a, port: health}".into(), "'*' is not expanded"),
        ("from: {jwt: {issuer: i, claims: {role: []}}}, to: {workload: service-a, port: health}".into(), "claim has no values"),
        ("from: {jwt: {issuer: i, subject: s}}, to: {external: a.example.com, port: 443}".into(), "neither side is a workload"),
        (format!("from: {{workload: x}}, {a}, grpc: {{services: [o.v1.O]}}"), "protocol http, not grpc"),
        (format!("from: {{workload: x}}, {a}, grpc: {{services: ['o.*']}}"), "not a full service name"),
        (format!("from: {{workload: x}}, {a}, grpc: {{services: [o.O], methods: ['*']}}"), "not a method name"),
        (format!("from: {{workload: x}}, {a}, grpc: {{methods: [Get]}}"), "\"services\" is missing"),
        (format!("from: {{workload: x}}, {a}, grpc: {{services: [o.O]}}, http: {{methods: [GET]}}"), "both http and grpc"),
        (format!("from: {{workload: x}}, {a}, icmp: {{types: [echo], rate_per_s: 5}}"), "needs `to: { cidr, protocol: icmp }`"),
        ("from: {workload: x}, to: {cidr: 10.0.0.0/8, protocol: icmp}".into(), "needs an icmp block"),
        ("from: {workload: x}, to: {cidr: 10.0.0.0/8, protocol: icmp, port: 1}, icmp: {types: [echo], rate_per_s: 5}".into(), "no ports"),
        ("from: {workload: x}, to: {cidr: 10.0.0.0/8, protocol: icmp}, icmp: {types: [redirect], rate_per_s: 5}".into(), "unsupported ICMP type"),
        ("from: {workload: x}, to: {cidr: 10.0.0.0/8, protocol: icmp}, icmp: {types: [echo], rate_per_s: 0}".into(), "from 1 to 1000"),
        ("from: {workload: x}, to: {cidr: 169.254.169.254/32, protocol: icmp}, icmp: {types: [echo], rate_per_s: 5}".into(), "metadata"),
        (format!("from: {{workload: x}}, {a}, upgrade: [websocket]"), "needs an http block"),
        (format!("from: {{workload: x}}, {a}, upgrade: [h2c], http: {{methods: [GET]}}"), "unsupported protocol"),
        (format!("from: {{workload: x}}, {a}, upgrade: [websocket], http: {{methods: [POST]}}"), "opens with GET"),
        (format!("from: {{workload: x}}, {a}, tls: intercept"), "needs an http block"),
        ("from: {workload: x}, to: {cidr: 10.0.0.0/8, port: 443}, tls: intercept, http: {methods: [GET]}".into(), "needs a host or a workload"),
        ("from: {workload: x}, to: {workload: service-a, port: https, via: corp}".into(), "only applies to an external host"),
        ("from: {workload: x}, to: {external: a.example.com, port: 443, via: 'UP'}".into(), "1 to 63"),
        ("from: {workload: x}, to: {external: a.example.com, port: 443}, http: {methods: [GET]}, \
             credential: missing".into(), "not declared"),
        ("from: {workload: x}, to: {workload: service-a, port: health}".into(), "set the port's mode to mtls"),
        ("from: {workload: service-a}, to: {workload: db, port: postgres}, http: {methods: [GET]}".into(), "protocol tcp"),
        (format!("from: {{external_ca: missing, uri: 'spiffe://partner/*'}}, {a}"), "unknown external CA"),
        (format!("from: {{external_ca: spiffe, uri: 'spiffe://partner/*'}}, {a}"), "reserved for the SPIFFE trust bundle"),
        (format!("from: {{external_ca: p}}, {a}"), "key \"uri\" is missing"),
        (format!("from: {{external_ca: p, uri: 'spiffe://partner*'}}, {a}"), "a prefix must end in '/'"),
        (format!("from: {{external_ca: p, uri: 'spiffe://partner/../*'}}, {a}"), "not a SPIFFE ID prefix"),
        (format!("from: {{external_ca: p, uri: 'spiffe://partner//*'}}, {a}"), "not a SPIFFE ID prefix"),
        (format!("from: {{external_ca: p, uri: 'spiffe://partner/shop/'}}, {a}"), "optionally ending in /*"),
        (format!("from: {{external_ca: p, uri: 'spiffe://*'}}, {a}"), "not a SPIFFE ID prefix"),
        (format!("from: {{external_ca: p, uri: 'spiffe://par*/x'}}, {a}"), "SPIFFE ID"),
        ("from: {cidr: 10.0.0.0/8}, to: {external: api.example.com, port: 443}".into(), "neither side is a workload"),
        ("from: {workload: x}, to: {external: 10.0.0.1, port: 443}".into(), "expected a DNS name, not an IP address"),
        ("from: {workload: x}, to: {external: localhost, port: 443}".into(), "the local machine"),
        ("from: {workload: x}, to: {external: metadata.google.internal, port: 80}".into(), "the local machine"),
        ("from: {workload: x}, to: {external: '*.google.internal', port: 80}".into(), "a metadata service"),
        ("from: {workload: x}, to: {external: '*.ec2.internal', port: 80}".into(), "a metadata service"),
        ("from: {workload: x}, to: {external: b.t.nova, port: 443}".into(), "use `workload`"),
        ("from: {workload: x}, to: {external: '*.com', port: 443}".into(), "at least two labels"),
        ("from: {workload: x}, to: {external: 'a.*.com', port: 443}".into(), "not allowed in a host"),
        ("from: {workload: x}, to: {external: a.example.com, port: 65536}".into(), "from 1 to 65535"),
        ("from: {workload: x}, to: {external: a.example.com, port: 443, ca: missing}".into(), "unknown external CA"),
        ("from: {workload: x}, to: {cidr: 169.254.0.0/16, port: 80}".into(), "link-local and metadata"),
        ("from: {workload: x}, to: {cidr: 0.0.0.0/0, port: 80}".into(), "overlaps 169.254.0.0/16"),
        ("from: {workload: x}, to: {cidr: 127.0.0.0/8, port: 80}".into(), "overlaps loopback"),
        ("from: {workload: x}, to: {cidr: '::1/128', port: 80}".into(), "overlaps loopback"),
        ("from: {workload: x}, to: {cidr: 'fe80::/10', port: 80}".into(), "link-local"),
        ("from: {workload: x}, to: {cidr: 'fd00:ec2::/32', port: 80}".into(), "metadata"),
        ("from: {workload: x}, to: {cidr: 'fec0::/10', port: 80}".into(), "site-local"),
        ("from: {workload: x}, to: {cidr: 'fd20:ce::254/128', port: 80}".into(), "metadata"),
        ("from: {workload: x}, to: {cidr: 168.63.129.0/24, port: 80}".into(), "metadata"),
        ("from: {workload: x}, to: {cidr: '64:ff9b::a9fe:a9fe/128', port: 80}".into(), "link-local and metadata"),
        ("from: {workload: x}, to: {cidr: '64:ff9b::7f00:0/104', port: 80}".into(), "overlaps loopback"),
        ("from: {workload: x}, to: {cidr: '64:ff9b::/64', port: 80}".into(), "reach any IPv4 address"),
        ("from: {workload: x}, to: {cidr: '64:ff9b:1::/48', port: 80}".into(), "embeds an IPv4 address"),
        ("from: {workload: x}, to: {cidr: '2002:7f00:1::/48', port: 80}".into(), "overlaps loopback"),
        ("from: {workload: x}, to: {cidr: '2002:a9fe::/32', port: 80}".into(), "link-local and metadata"),
        ("from: {workload: x}, to: {cidr: '2000::/3', port: 80}".into(), "reach any IPv4 address"),
        ("from: {workload: x}, to: {external: a.example.com, port: 443, addresses: ['64:ff9b::a9fe:0/112']}".into(), "metadata"),
        ("from: {workload: x}, to: {cidr: 10.0.0.1/8, port: 80}".into(), "host bits are set, the network is 10.0.0.0/8"),
        ("from: {workload: x}, to: {cidr: '::ffff:10.0.0.0/104', port: 80}".into(), "IPv4-mapped"),
        ("from: {workload: x}, to: {external: a.example.com, port: 443, addresses: [127.0.0.0/8]}".into(), "loopback"),
        (format!("from: {{workload: x}}, {a}, http: {{methods: [get]}}"), "not an upper-case method"),
        (format!("from: {{workload: x}}, {a}, http: {{methods: [TRACE]}}"), "method is never allowed"),
        (format!("from: {{workload: x}}, {a}, http: {{methods: []}}"), "the rule allows nothing"),
        (format!("from: {{workload: x}}, {a}, http: {{paths: ['/v1/a*']}}"), "'*' may only be a whole segment"),
        (format!("from: {{workload: x}}, {a}, http: {{paths: ['/v1/**/x']}}"), "'*' may only be a whole segment"),
        (format!("from: {{workload: x}}, {a}, http: {{paths: ['/v1/../x']}}"), "can match no request"),
        (format!("from: {{workload: x}}, {a}, http: {{paths: ['/v1/%6f']}}"), "its canonical form is \"/v1/o\""),
        (format!("from: {{workload: x}}, {a}, http: {{path: [/a]}}"), "unknown key \"path\""),
        (format!("from: {{workload: x}}, {a}, htpp: {{paths: [/a]}}"), "unknown key \"htpp\""),
        (format!("from: {{workload: x}}, {a}, audit: yes"), "neither true nor false"),
        (format!("from: {{workload: x}}, {a}, http:"), "key \"http\" in the rule has no value"),
        (format!("from: {{workload: x}}, {a}, grpc: ~"), "key \"grpc\" in the rule has no value"),
        (format!("from: {{workload: x}}, {a}, http: {{methods: null}}"), "key \"methods\" in http has no value"),
        (format!("from: {{workload: x, cidr: }}, {a}"), "key \"cidr\" in from has no value"),
        ("from: {cidr: 10.0.0.0/8, jwt: }, to: {workload: service-a, port: health}".into(), "key \"jwt\" in from has no value"),
        (format!("from: {{workload: x}}, {a}, credential: k, http: {{methods: [GET]}}"), "can only be sent to an external host"),
        ("from: {workload: x}, to: {external: a.example.com, port: 443}, credential: k".into(), "requires an http block"),
        ("from: {workload: x}, to: {external: '*.example.com', port: 443}, http: {methods: [GET]}, credential: k".into(), "cannot be used with a wildcard host"),
        ("from: {workload: x}, to: {external: a.example.com, port: 80}, http: {methods: [GET]}, credential: k, tls: none".into(), "plaintext"),
        ("from: {workload: x}, to: {external: a.example.com, port: 443}, http: {methods: [GET]}, tls: passthrough".into(), "the http block can never match"),
        (format!("from: {{workload: x}}, {a}, tls: originate"), "only applies to a rule to an external host"),
    ] {
        assert_rejected(&rule, expected);
    }
}

/// YAML 1.1 would read `0443` as octal, which is port 291.
#[test]
fn reads_zero_padded_port_as_decimal() {
    let rules = "rules: [{id: r, tenant: t, from: {workload: x}, to: {external: a.example.com, port: 0443}}]";
    let compiled = data(rules, CASE_WORKLOADS, "node-1").unwrap();
    assert_eq!(compiled.egress["t/x"].exact.keys().collect::<Vec<_>>(), ["a.example.com:443"]);
}

#[test]
fn rejects_external_ca_for_local_domain() {
    let text = "external_cas: [{name: p, pem_file: p}]\nrules:\n- {id: r, tenant: t, from: {external_ca: p, uri: 'spiffe://n/*'}, to: {workload: service-a, port: https}}\n";
    let expected = "rules.yaml:3:3: rule r: an external CA cannot issue identities in the local trust domain n";
    assert!(compile_errors(text, CASE_WORKLOADS).contains(expected));
    let text = "external_cas: [{name: p, pem: 'hello'}]\nrules: []\n";
    assert!(compile_errors(text, CASE_WORKLOADS).contains("no certificate found"));
}

#[test]
fn reports_all_diagnostics_in_order() {
    let rules = "
rules:
- {id: UPPER, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}}
- {id: a, tenant: t, from: {workload: x}, to: {workload: service-a, port: nope}}
- {id: a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}}
- {tenant: t, from: {workload: x}, to: {workload: service-a, port: https}}
";

    let actual = compile_errors(rules, CASE_WORKLOADS);
    let lines: Vec<&str> = actual.lines().collect();
    assert_eq!(lines.len(), 4, "{actual}");

    for (line, expected) in lines.iter().zip(["rules.yaml:3:", "rules.yaml:5:", "rules.yaml:6:", "rules.yaml:4:"]) {
        assert!(line.starts_with(expected), "{actual}");
    }

    let workloads = "
endpoints:
- {workload_id: x, tenant: t, pod_uid: pod-x, workload_ip: 169.254.169.254, generation: 0}
- {workload_id: y, tenant: t, pod_uid: pod-x, workload_ip: 10.0.0.1, backend: {vsock_cid: 2}, state: redy}
- {workload_id: z, tenant: t, pod_uid: pod-z, workload_ip: 10.0.0.1, ports: [{name: a, port: 70000, mode: mtsl}, {name: b, port: 1, mode: tcp}, {name: b, port: 1, mode: tcp}]}
- {workload_id: w, tenant: t, pod_uid: ../x, workload_ip: 224.0.0.1, boot_token: abc, color: red}
";

    let actual = compile_errors(rules, workloads);
    for expected in [
        "endpoints.yaml:3:",
        "generation \"0\"",
        "link-local",
        "endpoints.yaml:4:",
        "vsock_cid 2 is reserved and never belongs to a guest",
        "state \"redy\" is not known (remedy: write one of: pending, ready, draining)",
        "endpoints.yaml:5:",
        "port \"70000\"",
        "mode \"mtsl\"",
        "duplicate port name \"b\"",
        "duplicate port 1",
        "endpoints.yaml:6:",
        "pod_uid",
        "boot_token",
        "unknown key \"color\"",
        "workload_ip 10.0.0.1 is already used by y",
        "rules.yaml:3:",
    ] {
        assert!(actual.contains(expected), "expected {expected:?} in\n{actual}");
    }
}

#[test]
fn rejects_ineffective_request_filters() {
    let rule = |id: &str, host: &str, keys: &str| {
        format!("- {{id: {id}, tenant: t, from: {{workload: x}}, to: {{external: '{host}', port: 443}}{keys}}}\n")
    };
    let deny = ", http: {methods: [GET]}, app_credentials: deny";

    for (rules, expected) in [
        (rule("a", "*.ex.test", deny), "wildcard host"),
        (rule("a", "a.ex.test", ", app_credentials: remove"), "needs an http block"),
        (rule("a", "a.ex.test", ", get_body: deny"), "needs an http block"),
    ] {
        let actual = compile_errors(&rules, CASE_WORKLOADS);
        assert!(actual.contains(expected), "{rules}{actual}");
    }
}

#[test]
fn checks_additional_credentials() {
    let file = |keys: &str, second: &str| {
        format!(
            "rules:
- {{id: a, tenant: t, from: {{workload: x}}, to: {{external: a.test, port: 443}}, http: {{methods: [GET]}}, {keys}}}
credentials:
- {{name: k, owner: o, form: placeholder, header: a, hosts: [a.test]}}
- {{name: k-2, owner: o, {second}}}"
        )
    };
    let both = "credential: k, additional_credentials: [k-2]";
    let valid = "form: placeholder, header: b, hosts: [a.test]";

    for (text, expected) in [
        (file("additional_credentials: [k-2]", valid), "requires credential"),
        (file("credential: k, additional_credentials: [l]", valid), "is not declared"),
        (file(both, "form: bearer, hosts: [a.test]"), "cannot share a rule"),
        (file(both, &valid.replace("a.test", "b.test")), "may not be sent"),
        (file(both, &format!("{valid}, tenant: u")), "another tenant"),
        (file(both, &format!("{valid}, placeholder: k")), "two credentials have"),
        (file(both, &format!("{valid}, placeholder: l")), "not the start of the name"),
    ] {
        let actual = compile_errors(&text, CASE_WORKLOADS);
        assert!(actual.contains(expected), "{text}\n{actual}");
    }

    let data = data(&file(both, valid), CASE_WORKLOADS, "node-1").unwrap();
    assert_eq!(data.restrict_to("t/x").credentials.len(), 2);
}

#[test]
fn rejects_conflicting_rules_for_one_pair() {
    let pair = "from: {workload: x}, to: {external: a.example.com, port: 443}, http: {methods: [GET]}";
    for (one, two, expected) in [
        ("credential: k", "credential: l", "with a different credential"),
        ("tls: originate", "tls: none", "with a different tls"),
    ] {
        let text = format!(
            "rules:\n- {{id: a, tenant: t, {pair}, {one}}}\n- {{id: b, tenant: t, {pair}, {two}}}\n{CREDENTIALS}"
        );
        let actual = compile_errors(&text, CASE_WORKLOADS);
        assert!(actual.starts_with("rules.yaml:3:3: rule b: rule a (line 2)") && actual.contains(expected), "{actual}");
    }

    let valid =
        format!("rules:\n- {{id: a, tenant: t, {pair}, credential: k}}\n- {{id: b, tenant: t, {pair}}}\n{CREDENTIALS}");
    assert!(data(&valid, CASE_WORKLOADS, "node-1").is_ok());
}

#[test]
fn most_specific_host_decides_interception() {
    let intercept = "http: {}, tls: intercept";
    let with_credential = "http: {}, tls: intercept, credential: k";
    let rule = |id: &str, pattern: &str, keys: &str| {
        format!("- {{id: {id}, tenant: t, from: {{workload: x}}, to: {{external: '{pattern}', port: 443}}, {keys}}}\n")
    };

    for (exact, pattern, keys, is_intercepted) in [
        (intercept, "*", "", true),
        (intercept, "*.example.com", "", true),
        // A host with a pinned certificate can be exempted by name.
        ("", "*.example.com", intercept, false),
        (with_credential, "a.example.com", "", true),
        // A rule that expects plain HTTP has no say.
        ("http: {}", "*.example.com", intercept, true),
        ("http: {}", "*", "", false),
    ] {
        let first = rule("a", "a.example.com", exact);
        let second = rule("b", pattern, keys);

        for rules in [format!("{first}{second}"), format!("{second}{first}")] {
            let data = data(&format!("rules:\n{rules}{CREDENTIALS}"), CASE_WORKLOADS, "node-1").unwrap();
            let input = Input::egress_connect("t/x", &crate::testing::host("a.example.com"), 443);
            assert_eq!(TunnelRules::new(&data, &input).intercepts(), is_intercepted, "{rules}");
        }
    }
}

#[test]
fn bounds_diagnostics_for_hostile_input() {
    let long = "a".repeat(10_000_000);
    for text in [
        format!("- {{id: {long}}}\n"),
        format!("- {{id: {}}}\n", &long[..100_000]),
        "- {id: \"a\\nb\", tenant: t}\n".to_owned(),
        "- {id: \"a\u{2028}b\", tenant: t}\n".to_owned(),
        "- {id: __proto__, tenant: t}\n".to_owned(),
        "[".repeat(100_000),
        "a: &a [*a]\n".to_owned(),
        format!("- {{\"{long}\": 1}}\n"),
        format!("- ? {long}\n  : 1\n"),
        format!("- ? {long}\n  : 1\n  ? {long}\n  : 1\n"),
    ] {
        let actual = compile_errors(&text, CASE_WORKLOADS);
        assert!(actual.len() < 20_000, "{} bytes", actual.len());
    }
}

#[test]
fn emits_deterministic_per_node_data() {
    let json = |node| serde_json::to_string(&data(CASE_RULES, CASE_WORKLOADS, node).unwrap()).unwrap();
    assert_eq!(json("node-1"), json("node-1"));

    let one = data(CASE_RULES, CASE_WORKLOADS, "node-1").unwrap();
    let two = data(CASE_RULES, CASE_WORKLOADS, "node-2").unwrap();
    assert_eq!(one.egress.keys().collect::<Vec<_>>(), ["t/service-a", "t/x", "t{app=a}"]);
    assert_eq!(one.ingress.keys().collect::<Vec<_>>(), ["t/service-a"]);
    assert_eq!(two.egress.len(), 0);
    assert_eq!(two.workloads.keys().collect::<Vec<_>>(), ["t/db", "t/new"]);
    assert!(two.workloads.keys().all(|key| two.ingress_tables(key).count() == 1) && two.ingress.len() == 2);

    let egress = &one.egress["t/x"].exact["service-a.t.nova:443"];
    let ingress = &one.ingress["t/service-a"]["https"].peer["spiffe://n/t/t/w/x"];
    assert_eq!(egress, ingress, "egress and ingress entries must be identical");
}

#[test]
fn rejects_input_over_limits() {
    let rule = "- {id: r, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}}\n";
    let keys: String = (0..2000).map(|key| format!("k{key}: 1, ")).collect();
    let labels: String = (0..2000).map(|key| format!("\"l{key}\": a, ")).collect();
    for (text, expected) in [
        ("- 1\n".repeat(100_001), "a list has more than 100000 items"),
        (format!("{{{keys}}}"), "a map has more than 1024 keys"),
        (rule.replace("workload: x", &format!("labels: {{{labels}}}")), "a map has more than 1024 keys"),
        (rule.replace("workload: x", "labels: {'__proto__ x': a}"), "is not valid"),
        (format!("{}{}", rule, "#".repeat(33 << 20)), "larger than 32 MiB"),
        (rule.replace("id: r", "id: \"r\\u2028\""), "rule id"),
        (rule.replace("id: r", "id: r_"), "rule id"),
    ] {
        let actual = compile_errors(&text, CASE_WORKLOADS);
        assert!(actual.contains(expected), "expected {expected:?} in {}", &actual[..actual.len().min(400)]);
    }
}

#[test]
fn puts_costliest_vector_first() {
    let rule = |id: &str, host: &str, http: &str| {
        format!(
            "- {{id: {id}, tenant: t, from: {{workload: x}}, to: {{external: {host}, port: 443}}, http: {{{http}}}}}\n"
        )
    };

    let rules = [
        rule("a", "a.test", "methods: [GET], paths: [/user, '/a/*']"),
        rule("b", "b.test", "methods: [GET], paths: [/user, '/a/*/c/*', '/*/b']"),
        rule("c", "b.test", "methods: [POST], paths: [/user, '/a/*/c/*', '/b/*/c/*', '/*/b']"),
        rule("d", "c.test", "methods: [GET], paths: [/user, '/a/*/c/*/e/**']"),
    ];

    let vectors = super::test_vectors(&data(&rules.concat(), CASE_WORKLOADS, "node-1").unwrap());
    let first = &vectors[0].input;
    assert_eq!((first.dest_host(), first.method(), first.path()), (Some("b.test"), Some("POST"), Some("/a/a/a/a")));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn never_panics_on_arbitrary_text(
        noise in "[-a-z:{}\\[\\]\"'|>&*!#%@`,?~ \n\t0-9\u{85}\u{2028}]{0,80}", index in any::<prop::sample::Index>(),
    ) {
        for base in [CASE_RULES, CASE_WORKLOADS] {
            let index = index.index(base.len());
            let mixed = match base.split_at_checked(index) {
                Some((before, after)) => format!("{before}{noise}{after}"),
                None => noise.clone(),
            };
            let _ = data(&mixed, CASE_WORKLOADS, "node-1");
            let _ = data(CASE_RULES, &mixed, "node-1");
            let _ = data(&noise, &noise, "node-1");
        }
    }

    #[test]
    fn ignores_key_and_endpoint_order(seed in any::<u64>()) {
        let text = |rules: &str, workloads: &str, node: &str| {
            serde_json::to_string(&data(rules, workloads, node).unwrap()).unwrap()
        };
        let rules = shuffled(CASE_RULES, seed, false);
        let workloads = shuffled(CASE_WORKLOADS, seed, true);
        for node in ["node-1", "node-2"] {
            prop_assert_eq!(text(&rules, &workloads, node), text(CASE_RULES, CASE_WORKLOADS, node));
        }
    }
}

/// Returns the document with all map keys shuffled, and its lists too if `endpoints` is set.
fn shuffled(text: &str, seed: u64, endpoints: bool) -> String {
    let mut report = nova_daemon::report::Report::default();
    let mut root = yaml::parse("f.yaml", text, &mut report).unwrap();
    let mut state = seed | 1;
    shuffle(&mut root, &mut state, endpoints);
    to_flow_yaml(&root)
}

fn shuffle(node: &mut Node, state: &mut u64, lists: bool) {
    fn swap<T>(items: &mut [T], state: &mut u64) {
        for index in (1..items.len()).rev() {
            *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            items.swap(index, usize::try_from(*state >> 33).unwrap_or(0) % (index + 1));
        }
    }
    match &mut node.value {
        Value::Map(members) => {
            swap(members, state);
            members.iter_mut().for_each(|(_, _, node)| shuffle(node, state, lists));
        }
        Value::List(items) => {
            if lists {
                swap(items, state);
            }
            items.iter_mut().for_each(|node| shuffle(node, state, lists));
        }
        Value::Scalar { .. } => {}
    }
}

fn to_flow_yaml(node: &Node) -> String {
    match &node.value {
        Value::Scalar { text, plain: true } if !text.contains(['*', ':', ',', '[', '{']) => text.clone(),
        Value::Scalar { text, .. } => format!("{text:?}"),
        Value::List(items) => {
            format!("[{}]", items.iter().map(to_flow_yaml).collect::<Vec<_>>().join(", "))
        }
        Value::Map(members) => {
            let members: Vec<_> =
                members.iter().map(|(name, _, node)| format!("{name}: {}", to_flow_yaml(node))).collect();
            format!("{{{}}}", members.join(", "))
        }
    }
}
