//! Table-driven tests. Each risk kind has a bundle that differs from the live one in that respect only and is held for
//! approval, and a near miss that can be published.

use super::*;

struct Case {
    kind: RiskKind,
    description: &'static str,
    live: BundleSpec,
    risky: BundleSpec,
    /// The live bundle that the near miss is compared with.
    near_miss_live: BundleSpec,
    near_miss: BundleSpec,
    /// The usage list. `None` treats every rule as used.
    in_use: Option<&'static str>,
}

fn case(kind: RiskKind, description: &'static str, risky: BundleSpec, near_miss: BundleSpec) -> Case {
    Case { kind, description, live: unchanged(), risky, near_miss_live: unchanged(), near_miss, in_use: None }
}

impl Case {
    /// Replaces the live bundle for both comparisons.
    fn with_live(self, live: BundleSpec) -> Self {
        Self { live: live.clone(), near_miss_live: live, ..self }
    }

    /// Replaces the live bundle for the near miss only.
    fn with_near_miss_live(self, near_miss_live: BundleSpec) -> Self {
        Self { near_miss_live, ..self }
    }

    fn in_use(self, in_use: &'static str) -> Self {
        Self { in_use: Some(in_use), ..self }
    }
}

/// Returns a rule from `y` to a port of service-a.
fn y_to(port: &str, extra: &str) -> String {
    format!("{{id: new, tenant: t, from: {{workload: y}}, to: {{workload: service-a, port: {port}}}{extra}}}")
}

/// Returns a rule from `x` to an external host.
fn x_to(host: &str, extra: &str) -> String {
    format!("{{id: new, tenant: t, from: {{workload: x}}, to: {{external: {host}, port: 443}}{extra}}}")
}

/// Returns the base bundle with a UDP rule from `x`.
fn udp_to(host: &str, port: u16) -> BundleSpec {
    with_rule(&x_to(host, "").replace("443", &format!("{port}, protocol: udp")))
}

/// Returns the base bundle with `extra` appended to the external rule, after its `http` block.
fn with_rule_options(extra: &str) -> BundleSpec {
    edit("paths: [/status]}", &format!("paths: [/status]}}{extra}"))
}

/// Returns the base bundle with `extra` appended to the external rule's `to`.
fn with_host_options(extra: &str) -> BundleSpec {
    edit("external: api.example.com, port: 443", &format!("external: api.example.com, port: 443{extra}"))
}

/// Returns the base bundle with a source CIDR condition on the rule from `x` to service-a.
fn with_source_cidr(cidr: &str) -> BundleSpec {
    let rule = |extra: &str| format!("from: {{workload: x{extra}}}, to: {{workload: service-a, port: https}}");
    edit(&rule(""), &rule(&format!(", cidr: {cidr}")))
}

const STATUS: &str = ", http: {methods: [GET], paths: [/status]}";
const ENCODED_SLASH: &str = ", http: {methods: [GET], paths: [/a%2Fb], encoded_slash: true}";
const CHARGES: &str = ", http: {methods: [POST], paths: [/v1/charges]}";
const WEBSOCKET: &str = ", upgrade: [websocket]";
const ORDERS: &str = "paths: [/v1/orders]}}";
/// Returns the base bundle with the options that `literal_paths` implies.
fn ambiguous_paths() -> BundleSpec {
    edit("paths: [/status]", "paths: [/status], encoded_slash: true, encoded_percent: true, empty_segments: true")
}

const OTHER_HOST_RULE: &str = "{id: new, tenant: t, from: {workload: x}, to: {external: www.example.org, port: 443";
const TOKEN_RULE: &str = "{id: token, tenant: t, from: {jwt: {issuer: i, subject: s}}, to: {workload: service-a, port: health}, http: {methods: [GET], paths: [/t]}}";

/// Returns the base bundle with `paths` in the rule from `x` to service-a, followed by any further `http` keys.
fn with_paths(paths: &str) -> BundleSpec {
    edit(ORDERS, &format!("paths: {paths}}}}}"))
}

fn cases() -> Vec<Case> {
    [requests(), audit_and_credentials(), destinations(), workloads_and_callers()].into_iter().flatten().collect()
}

fn requests() -> Vec<Case> {
    let wildcard = "'*.example.org'";
    let x_to_a = |http: &str| {
        format!(
            "{{id: new, tenant: t, from: {{workload: x}}, to: {{workload: service-a, port: https}}, http: {{{http}}}}}"
        )
    };
    let option = |name: &str, value: bool| with_paths(&format!("[/v1/orders], {name}: {value}"));
    let open = || edit(", http: {methods: [GET], paths: [/v1/orders]}}", "}");
    vec![
        case(RiskKind::WildcardHost, "an exact host under the wildcard", with_rule(&x_to(wildcard, STATUS)), with_rule(&x_to("www.example.org", STATUS))),
        case(
            RiskKind::WildcardPath,
            "one more path",
            with_paths("[/v1/orders, '/v1/orders/**']"),
            with_paths("[/v1/orders, /v1/items]"),
        ),
        case(
            RiskKind::WildcardPath,
            "a wildcard covered by an existing one",
            with_paths("['/v1/*/detail', '/v2/**']"),
            with_paths("['/v1/*/detail', '/v1/**']"),
        )
        .with_live(with_paths("['/v1/**']")),
        case(
            RiskKind::WildcardPath,
            "an existing wildcard extended to a read method",
            with_paths("['/v1/**']").with_rule(&x_to_a("methods: [POST], paths: [/v1/a, '/v1/**']")),
            with_paths("['/v1/**']").with_rule(&x_to_a("methods: [HEAD], paths: ['/v1/**']")),
        )
        .with_live(with_paths("['/v1/**']").with_rule(&x_to_a("methods: [POST], paths: [/v1/a]"))),
        case(
            RiskKind::NewWriteMethod,
            "an additional read method",
            edit("methods: [GET], paths: [/v1/orders]", "methods: [GET, DELETE], paths: [/v1/orders]"),
            edit("methods: [GET], paths: [/v1/orders]", "methods: [GET, HEAD], paths: [/v1/orders]"),
        ),
        case(RiskKind::NewTcpPeer, "a peer of an http port", with_rule(&y_to("raw", "")), with_rule(&y_to("https", STATUS))),
        case(
            RiskKind::UpgradeAdded,
            "another path instead",
            with_rule_options(WEBSOCKET),
            edit("paths: [/status]", "paths: [/status, /other]"),
        ),
        case(
            RiskKind::UpgradeAdded,
            "a removed upgrade",
            with_rule_options(WEBSOCKET).with_rule(&x_to("www.example.org", &format!("{STATUS}{WEBSOCKET}"))),
            unchanged(),
        )
        .with_live(with_rule_options(WEBSOCKET)),
        case(
            RiskKind::EncodedSlashAdded,
            "another path instead",
            with_paths("[/v1/orders], encoded_slash: true"),
            with_paths("[/v1/orders, /v1/items], encoded_slash: false"),
        ),
        case(
            RiskKind::EncodedSlashAdded,
            "a removed option",
            with_rule(&y_to("https", ENCODED_SLASH)),
            unchanged(),
        )
        .with_near_miss_live(with_paths("[/v1/orders], encoded_slash: true")),
        case(
            RiskKind::EncodedPercentAdded,
            "the option set to false",
            option("encoded_percent", true),
            option("encoded_percent", false),
        ),
        case(
            RiskKind::EmptySegmentsAdded,
            "the option set to false",
            option("empty_segments", true),
            option("empty_segments", false),
        ),
        case(
            RiskKind::LiteralPathsAdded,
            "the implied options, unchanged",
            edit("paths: [/status]", "paths: [/status], literal_paths: true"),
            ambiguous_paths(),
        )
        .with_live(ambiguous_paths()),
        case(
            RiskKind::HttpBlockDropped,
            "an http block on a pair that is already open",
            open(),
            open().with_rule(&x_to_a("methods: [POST], paths: ['/**']")),
        )
        .with_near_miss_live(open()),
        case(RiskKind::RuleRemoved, "a rule of another pair", unchanged().without_rule("x-to-raw"), unchanged().without_rule("by-label"))
            .in_use("x -> service-a:raw"),
        case(
            RiskKind::RuleRemoved,
            "a rule without recorded calls",
            unchanged().without_rule("x-to-raw"),
            unchanged().without_rule("lb"),
        )
        .in_use(r#"{"verdict":"allow","rule":"x-to-raw","input":{"direction":"egress","phase":"opaque","source":"x","dest_host":"service-a.t.nova","dest_port":5432}}"#),
    ]
}

fn audit_and_credentials() -> Vec<Case> {
    let audit = || edit(ORDERS, "paths: [/v1/orders]}, audit: true}");
    let with_credential = |name: &str| with_rule_options(&format!(", credential: {name}"));
    // Both rules grant /status, but only one injects the credential.
    let plain = || with_rule(&x_to("api.example.com", &format!("{STATUS}, credential: stripe-live")));
    let swapped =
        || unchanged().with_first_rule(&x_to("api.example.com", &format!("{STATUS}, credential: stripe-live")));
    vec![
        case(
            RiskKind::NewExternalCredential,
            "the same without the credential",
            with_rule(&x_to("api.stripe.com", &format!("{CHARGES}, credential: stripe-live"))),
            with_rule(&x_to("api.stripe.com", CHARGES)),
        ),
        case(RiskKind::AuditOn, "one more rule, enforced", audit(), with_paths("[/v1/orders, /a]")),
        case(RiskKind::AuditOff, "still audit", unchanged(), audit().edit("/v1/orders]", "/v1/orders, /a]")).with_live(audit()),
        case(
            RiskKind::NewAuditPair,
            "a new pair that is enforced",
            with_rule(&y_to("https", &format!("{STATUS}, audit: true"))),
            with_rule(&y_to("https", STATUS)),
        ),
        case(RiskKind::CredentialChanged, "one more path with the same credential", with_credential("stripe-test"), with_credential("stripe-live").edit("[/status]", "[/status, /b]"))
            .with_live(with_credential("stripe-live")),
        case(
            RiskKind::CredentialDefinition,
            "an unreferenced credential",
            with_credential("stripe-live").edit("owner: security", "owner: payments"),
            with_credential("stripe-live").edit("stripe-test, form: bearer", "stripe-test, form: basic"),
        )
        .with_live(with_credential("stripe-live")),
        case(
            RiskKind::RuleOrder,
            "reordered rules with the same effect",
            swapped(),
            plain().without_rule("x-to-far").with_rule("{id: x-to-far, tenant: t, from: {workload: x}, to: {workload: far, port: https}, http: {methods: [GET], paths: [/f]}}"),
        )
        .with_live(plain()),
    ]
}

fn destinations() -> Vec<Case> {
    vec![
        case(
            RiskKind::TlsChanged,
            "a new host without TLS",
            with_rule_options(", tls: none"),
            with_rule(&x_to("www.example.org", &format!("{STATUS}, tls: none"))),
        ),
        case(
            RiskKind::TlsChanged,
            "another path",
            with_rule_options(", tls: intercept"),
            edit("[/status]", "[/status, /b]"),
        ),
        case(
            RiskKind::CaChanged,
            "a new host with that CA",
            with_host_options(", ca: partner-ca"),
            with_rule(&format!("{OTHER_HOST_RULE}, ca: partner-ca}}{STATUS}}}")),
        ),
        case(
            RiskKind::CaChanged,
            "one certificate less",
            edit_data(|nova| nova["external_cas"]["partner-ca"][0] = json!("AAAA")),
            unchanged(),
        )
        .with_live(edit_data(|nova| nova["external_cas"]["partner-ca"].as_array_mut().unwrap().push(json!("QUJD")))),
        case(
            RiskKind::RouteChanged,
            "a new host through that proxy",
            with_host_options(", via: other"),
            with_host_options(", via: corp").with_rule(&format!("{OTHER_HOST_RULE}, via: other}}{STATUS}}}")),
        )
        .with_live(with_host_options(", via: corp")),
        case(
            RiskKind::RouteChanged,
            "one more path through the same proxy",
            unchanged(),
            with_host_options(", via: corp").edit("[/status]", "[/status, /b]"),
        )
        .with_live(with_host_options(", via: corp")),
        case(
            RiskKind::WiderRange,
            "a range covered by an existing one",
            with_host_options(", addresses: [10.0.0.0/8]"),
            with_host_options(", addresses: [10.1.2.0/24]"),
        )
        .with_live(with_host_options(", addresses: [10.1.0.0/16]")),
        case(
            RiskKind::PortChanged,
            "another target port",
            edit_workloads("name: spare, port: 9000, mode: mtls", "name: spare, port: 9000, mode: tcp"),
            edit_workloads("target_port: 8080", "target_port: 8090"),
        ),
        case(
            RiskKind::PortChanged,
            "a new port",
            edit_workloads(
                "name: spare, port: 9000, mode: mtls, protocol: tcp",
                "name: spare, port: 9000, mode: mtls, protocol: http",
            ),
            edit_workloads(
                "name: spare, port: 9000, mode: mtls, protocol: tcp}",
                "name: spare, port: 9000, mode: mtls, protocol: tcp}\n      - {name: more, port: 9001, mode: tcp, protocol: tcp}",
            ),
        ),
        case(
            RiskKind::IdentityChanged,
            "another address of the same callee",
            edit_data(|nova| {
                let moved = nova.to_string().replace("spiffe://n/t/t/w/far", "spiffe://n/t/t/w/other");
                *nova = serde_json::from_str(&moved).unwrap();
            }),
            edit_workloads("workload_ip: 10.64.4.21", "workload_ip: 10.64.4.22"),
        ),
    ]
}

fn workloads_and_callers() -> Vec<Case> {
    let token = || with_rule(TOKEN_RULE);
    vec![
        case(
            RiskKind::LabelsChanged,
            "a new workload with labels",
            edit_workloads("labels: {app: y}", "labels: {app: other}"),
            edit_workloads(
                "endpoints:\n",
                "endpoints:\n  - {workload_id: w, tenant: t, labels: {app: w}, pod_uid: pod-w, workload_ip: 10.64.3.14}\n",
            ),
        ),
        case(
            RiskKind::IdentityChanged,
            "a new workload with its own identity",
            edit_data(|nova| nova["workloads"]["w"] = json!({"tenant": "t", "spiffe_id": "spiffe://n/t/t/w/x"})),
            edit_data(|nova| nova["workloads"]["w"] = json!({"tenant": "t", "spiffe_id": "spiffe://n/t/t/w/w"})),
        ),
        case(
            RiskKind::WiderRange,
            "a narrower range that is not in use",
            edit("10.64.0.0/16", "10.0.0.0/8"),
            edit("10.64.0.0/16", "10.64.3.0/24"),
        )
        .in_use(""),
        // The live bundle allows TCP to this host and port.
        case(
            RiskKind::NewUdpPeer,
            "an explicit protocol",
            udp_to("api.example.com", 443),
            with_host_options(", protocol: tcp"),
        ),
        case(
            RiskKind::DirectDns,
            "a host under a wildcard",
            udp_to("ns.example.org", 53),
            udp_to("ns.example.org", 53),
        )
        .with_near_miss_live(udp_to("'*.example.org'", 53))
        .in_use(""),
        case(RiskKind::WiderRange, "a narrower condition", unchanged(), with_source_cidr("10.64.3.0/24"))
            .with_live(with_source_cidr("10.64.0.0/16")),
        case(
            RiskKind::WiderPeer,
            "a narrower prefix that is not in use",
            edit("partner/a/*", "partner/*"),
            edit("partner/a/*", "partner/a/b/*"),
        )
        .in_use(""),
        case(
            RiskKind::WiderPeer,
            "one more path for the same token",
            token().edit("subject: s", "subject: z"),
            token().edit("[/t]", "[/t, /b]"),
        )
        .with_live(token()),
        case(
            RiskKind::PolicyCode,
            "the same code again",
            BundleSpec { rego: format!("{REGO}\n# other\n"), ..unchanged() },
            unchanged(),
        ),
        case(
            RiskKind::SchemaChanged,
            "an unreferenced definition under the same schema",
            unchanged(),
            edit_data(|nova| {
                nova["credentials"] = json!({"k": {"form": "bearer", "hosts": ["a.example.com"], "owner": "o"}})
            }),
        )
        .with_live(edit_data(|nova| nova["schema"] = json!(0)))
        .with_near_miss_live(unchanged()),
        case(RiskKind::UnknownDifference, "a member that narrows", unchanged(), with_source_cidr("10.64.0.0/16"))
            .with_live(edit_data(|nova| {
                nova["egress"]["x"]["exact"]["api.example.com:443"][0]["surprise"] = json!(true)
            }))
            .with_near_miss_live(unchanged()),
    ]
}

#[test]
fn flags_each_risk_but_not_its_near_miss() {
    for Case { kind, description, live, risky, near_miss_live, near_miss, in_use } in cases() {
        let findings = risks(&live, &risky, in_use);
        assert_eq!(kind_names(&findings), [kind.as_str()], "{findings:#?}");
        let findings = risks(&near_miss_live, &near_miss, in_use);
        assert!(findings.is_empty(), "{kind}, near miss ({description}): {findings:#?}");
    }
}

#[test]
fn covers_every_risk_kind() {
    let cases = cases();
    for kind in RiskKind::ALL {
        assert!(cases.iter().any(|case| case.kind == *kind), "{kind} has no fixture");
    }
}
