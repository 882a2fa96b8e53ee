//! Table-driven tests. Each risk kind has a change that differs from the live rules in that respect only and is held for
//! approval, and a near miss that publishes or is held only as `new_access`.

use strum::VariantArray;

use super::*;

struct Case {
    kind: RiskKind,
    description: &'static str,
    live: Spec,
    risky: Spec,
    /// The live rules that the near miss is compared with.
    near_miss_live: Spec,
    near_miss: Spec,
    near_miss_widens: bool,
}

fn case(kind: RiskKind, description: &'static str, risky: Spec, near_miss: Spec) -> Case {
    Case {
        kind,
        description,
        live: unchanged(),
        risky,
        near_miss_live: unchanged(),
        near_miss,
        near_miss_widens: false,
    }
}

/// Returns a case whose near miss also allows new requests, but has no specific risk.
fn wider_case(kind: RiskKind, description: &'static str, risky: Spec, near_miss: Spec) -> Case {
    Case { near_miss_widens: true, ..case(kind, description, risky, near_miss) }
}

impl Case {
    /// Replaces the live rules for both comparisons.
    fn with_live(self, live: Spec) -> Self {
        Self { live: live.clone(), near_miss_live: live, ..self }
    }

    /// Replaces the live rules for the near miss only.
    fn with_near_miss_live(self, near_miss_live: Spec) -> Self {
        Self { near_miss_live, ..self }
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

/// Returns the base with a UDP rule from `x`.
fn udp_to(host: &str, port: u16) -> Spec {
    with_rule(&x_to(host, "").replace("443", &format!("{port}, protocol: udp")))
}

/// Returns the base with `extra` appended to the external rule, after its `http` block.
fn with_rule_options(extra: &str) -> Spec {
    edit("paths: [/status]}", &format!("paths: [/status]}}{extra}"))
}

fn with_tools(tools: &str) -> Spec {
    with_rule(&y_to("https", &format!(", http: {{paths: [/mcp]}}, mcp: {{tools: [{tools}]}}")))
}

/// Returns the base with `extra` appended to the external rule's `to`.
fn with_host_options(extra: &str) -> Spec {
    edit("external: api.example.com, port: 443", &format!("external: api.example.com, port: 443{extra}"))
}

/// Returns the base with a source CIDR condition on the rule from `x` to service-a.
fn with_source_cidr(cidr: &str) -> Spec {
    let rule = |extra: &str| format!("from: {{workload: x{extra}}}, to: {{workload: service-a, port: https}}");
    edit(&rule(""), &rule(&format!(", cidr: {cidr}")))
}

const STATUS: &str = ", http: {methods: [GET], paths: [/status]}";
const ENCODED_SLASH: &str = ", http: {methods: [GET], paths: [/a%2Fb], encoded_slash: true}";
const CHARGES: &str = ", http: {methods: [GET], paths: [/v1/charges]}";
const WEBSOCKET: &str = ", upgrade: [websocket]";
const ORDERS: &str = "paths: [/v1/orders]}}";
/// Returns the base with the options that `literal_paths` implies.
fn ambiguous_paths() -> Spec {
    edit("paths: [/status]", "paths: [/status], encoded_slash: true, encoded_percent: true, empty_segments: true")
}

const OTHER_HOST_RULE: &str = "{id: new, tenant: t, from: {workload: x}, to: {external: www.example.org, port: 443";
const TOKEN_RULE: &str = "{id: token, tenant: t, from: {jwt: {issuer: i, subject: s}}, to: {workload: service-a, port: health}, http: {methods: [GET], paths: [/t]}}";

/// Returns the base with `paths` in the rule from `x` to service-a, followed by any further `http` keys.
fn with_paths(paths: &str) -> Spec {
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
        case(
            RiskKind::NewAccess,
            "a copy of a rule",
            with_rule(&y_to("https", STATUS)),
            with_rule(&x_to("api.example.com", STATUS)),
        ),
        case(RiskKind::NewAccess, "a path under a wildcard", with_paths("[/v2/a]"), with_paths("[/v1/a]"))
            .with_live(with_paths("['/v1/**']")),
        case(
            RiskKind::NewAccess,
            "a method on its approved path",
            with_rule(&x_to_a("methods: [POST], paths: [/v1/orders]")),
            with_rule(&x_to_a("methods: [POST], paths: [/a]")),
        )
        .with_live(with_rule(&x_to_a("methods: [POST], paths: [/a, /b]"))),
        wider_case(
            RiskKind::NewWriteMethod,
            "a new pair that only reads",
            with_rule(&x_to("evil.example.com", ", http: {methods: [POST, DELETE], paths: [/upload]}")),
            with_rule(&x_to("evil.example.com", ", http: {methods: [GET], paths: [/upload]}")),
        ),
        wider_case(
            RiskKind::WildcardHost,
            "an exact host under the wildcard",
            with_rule(&x_to(wildcard, STATUS)),
            with_rule(&x_to("www.example.org", STATUS)),
        ),
        wider_case(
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
        wider_case(
            RiskKind::WildcardPath,
            "an existing wildcard extended to a read method",
            with_paths("['/v1/**']").with_rule(&x_to_a("methods: [POST], paths: [/v1/a, '/v1/**']")),
            with_paths("['/v1/**']").with_rule(&x_to_a("methods: [HEAD], paths: ['/v1/**']")),
        )
        .with_live(with_paths("['/v1/**']").with_rule(&x_to_a("methods: [POST], paths: [/v1/a]"))),
        wider_case(
            RiskKind::NewWriteMethod,
            "an additional read method",
            edit("methods: [GET], paths: [/v1/orders]", "methods: [GET, DELETE], paths: [/v1/orders]"),
            edit("methods: [GET], paths: [/v1/orders]", "methods: [GET, HEAD], paths: [/v1/orders]"),
        ),
        wider_case(
            RiskKind::NewTcpPeer,
            "a peer of an http port",
            with_rule(&y_to("raw", "")),
            with_rule(&y_to("https", STATUS)),
        ),
        wider_case(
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
        wider_case(
            RiskKind::EncodedSlashAdded,
            "another path instead",
            with_paths("[/v1/orders], encoded_slash: true"),
            with_paths("[/v1/orders, /v1/items], encoded_slash: false"),
        ),
        case(RiskKind::EncodedSlashAdded, "a removed option", with_rule(&y_to("https", ENCODED_SLASH)), unchanged())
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
            RiskKind::FilterRelaxed,
            "stricter app_credentials",
            unchanged(),
            with_rule_options(", app_credentials: deny"),
        )
        .with_live(with_rule_options(", app_credentials: remove")),
        case(RiskKind::McpWidened, "fewer tools", with_tools("a, b, c"), with_tools("a")).with_live(with_tools("a, b")),
        case(RiskKind::FilterRelaxed, "a new get_body: deny", unchanged(), with_rule_options(", get_body: deny"))
            .with_live(with_rule_options(", get_body: deny"))
            .with_near_miss_live(unchanged()),
        case(
            RiskKind::HttpBlockDropped,
            "an http block on a pair that is already open",
            open(),
            open().with_rule(&x_to_a("methods: [POST], paths: ['/**']")),
        )
        .with_near_miss_live(open()),
    ]
}

fn audit_and_credentials() -> Vec<Case> {
    let audit = || edit(ORDERS, "paths: [/v1/orders]}, audit: true}");
    let with_credential = |name: &str| with_rule_options(&format!(", credential: {name}"));
    vec![
        wider_case(
            RiskKind::NewExternalCredential,
            "the same without the credential",
            with_rule(&x_to("api.stripe.com", &format!("{CHARGES}, credential: stripe-live"))),
            with_rule(&x_to("api.stripe.com", CHARGES)),
        ),
        wider_case(RiskKind::AuditOn, "one more rule, enforced", audit(), with_paths("[/v1/orders, /a]")),
        case(RiskKind::AuditOn, "audit mode turned off", audit(), unchanged()).with_near_miss_live(audit()),
        wider_case(
            RiskKind::NewAuditPair,
            "a new pair that is enforced",
            with_rule(&y_to("https", &format!("{STATUS}, audit: true"))),
            with_rule(&y_to("https", STATUS)),
        ),
        wider_case(
            RiskKind::CredentialChanged,
            "one more path with the same credential",
            with_credential("stripe-test"),
            with_credential("stripe-live").edit("[/status]", "[/status, /b]"),
        )
        .with_live(with_credential("stripe-live")),
        case(
            RiskKind::CredentialDefinition,
            "an unreferenced credential",
            with_credential("stripe-live").edit("owner: security", "owner: payments"),
            with_credential("stripe-live").edit("test, tenant: t, form: bearer", "test, tenant: t, form: basic"),
        )
        .with_live(with_credential("stripe-live")),
    ]
}

fn destinations() -> Vec<Case> {
    let inspected = || edit_workloads("5432, mode: mtls, protocol: tcp", "5432, mode: mtls, protocol: http");
    let icmp = |rate: u32| {
        let to = "to: {cidr: 192.0.2.1/32, protocol: icmp}";
        with_rule(&format!(
            "{{id: new, tenant: t, from: {{workload: x}}, {to}, icmp: {{types: [echo], rate_per_s: {rate}}}}}"
        ))
    };

    let denying = |pattern: &str| {
        let ceiling = format!("{{name: c, deny: [{{external: '{pattern}'}}]}}");
        edit_workloads("endpoints:", &format!("tenants: {{t: {{ceilings: [{ceiling}]}}}}\nendpoints:"))
    };

    vec![
        case(RiskKind::CeilingLifted, "a stricter ceiling", denying("a.example.com"), denying("*"))
            .with_live(denying("*.example.com")),
        wider_case(
            RiskKind::TlsChanged,
            "a new host without TLS",
            with_rule_options(", tls: none"),
            with_rule(&x_to("www.example.org", &format!("{STATUS}, tls: none"))),
        ),
        wider_case(
            RiskKind::TlsChanged,
            "another path",
            with_rule_options(", tls: intercept"),
            edit("[/status]", "[/status, /b]"),
        ),
        wider_case(
            RiskKind::CaChanged,
            "a new host with that CA",
            with_host_options(", ca: partner-ca"),
            with_rule(&format!("{OTHER_HOST_RULE}, ca: partner-ca}}{STATUS}}}")),
        ),
        case(RiskKind::CaChanged, "one certificate less", edit("one.pem", "two.pem"), unchanged())
            .with_near_miss_live(edit("one.pem", "two.pem")),
        case(
            RiskKind::CaChanged,
            "the same certificates in another file",
            edit("pem_file: one.pem", "federated: true"),
            edit("one.pem", "copy.pem"),
        ),
        wider_case(
            RiskKind::RouteChanged,
            "a new host through that proxy",
            with_host_options(", via: other"),
            with_host_options(", via: corp").with_rule(&format!("{OTHER_HOST_RULE}, via: other}}{STATUS}}}")),
        )
        .with_live(with_host_options(", via: corp")),
        wider_case(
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
            edit_workloads("port: 8081, mode: tls", "port: 8081, mode: tcp"),
            edit_workloads("target_port: 8080", "target_port: 8090"),
        ),
        case(RiskKind::PortChanged, "a port that becomes inspected", unchanged(), inspected())
            .with_live(inspected())
            .with_near_miss_live(unchanged()),
        case(RiskKind::IcmpAdded, "a lower rate", icmp(9), icmp(1)).with_live(icmp(5)),
    ]
}

fn workloads_and_callers() -> Vec<Case> {
    let token = || with_rule(TOKEN_RULE);
    let from_tenant =
        |name: &str| with_rule(&y_to("https", STATUS).replace("workload: y", &format!("tenant: {name}, workload: y")));
    let to_tenant = |paths: &str| with_rule(&y_to("https, tenant: u", &STATUS.replace("[/status]", paths)));
    vec![
        wider_case(RiskKind::CrossTenant, "the rule's own tenant", from_tenant("u"), from_tenant("t")),
        case(
            RiskKind::CrossTenant,
            "a renamed rule",
            to_tenant("[/a, /b]"),
            to_tenant("[/a]").edit("id: new", "id: renamed"),
        )
        .with_live(to_tenant("[/a]")),
        case(RiskKind::ProfileUnrevoked, "one more revocation", unchanged(), with_revoked("ab"))
            .with_live(with_revoked("a")),
        case(
            RiskKind::WiderRange,
            "a narrower range",
            edit("10.64.0.0/16", "10.0.0.0/8"),
            edit("10.64.0.0/16", "10.64.3.0/24"),
        ),
        // The live rules allow TCP to this host and port.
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
        .with_near_miss_live(udp_to("'*.example.org'", 53)),
        case(RiskKind::WiderRange, "a narrower condition", unchanged(), with_source_cidr("10.64.3.0/24"))
            .with_live(with_source_cidr("10.64.0.0/16")),
        case(
            RiskKind::WiderPeer,
            "a narrower prefix",
            edit("partner/a/*", "partner/*"),
            edit("partner/a/*", "partner/a/b/*"),
        ),
        wider_case(
            RiskKind::WiderPeer,
            "one more path for the same token",
            token().edit("subject: s", "subject: z"),
            token().edit("[/t]", "[/t, /b]"),
        )
        .with_live(token()),
        case(
            RiskKind::WiderPeer,
            "one more required claim",
            token().edit("subject: s", "claims: {role: a}"),
            token().edit("subject: s", "subject: s, claims: {role: a}"),
        )
        .with_live(token()),
    ]
}

#[test]
fn flags_additional_credential() {
    let with_credentials = |keys: &str| {
        with_rule_options(keys)
            .edit("stripe-live, tenant: t, form: bearer", "stripe-live, tenant: t, form: placeholder, header: a")
            .edit("stripe-test, tenant: t, form: bearer", "stripe-test, tenant: t, form: placeholder, header: b")
    };
    let one = with_credentials(", credential: stripe-test");
    let both = with_credentials(", credential: stripe-test, additional_credentials: [stripe-live]");

    assert_eq!(kinds(&one, &both), [RiskKind::CredentialChanged.to_string()]);
    assert!(kinds(&both, &one).is_empty());
}

#[test]
fn flags_each_risk_but_not_its_near_miss() {
    for Case { kind, description, live, risky, near_miss_live, near_miss, near_miss_widens } in cases() {
        assert_eq!(kinds(&live, &risky), [kind.to_string()], "{description}");
        let result = review(&mut near_miss_live.approved(), &near_miss);
        let expected = Vec::from_iter(near_miss_widens.then_some("new_access"));
        assert_eq!(kind_names(&result), expected, "{kind}, near miss: {description}");
        assert_eq!(result.held.len(), expected.len(), "{kind}, near miss: {description}");
        assert_eq!(approve(&mut live.approved(), &risky, "").held, [], "{kind} after approval");
    }
}

#[test]
fn covers_every_risk_kind() {
    let cases = cases();
    // The review limit needs hundreds of rules, and is tested in `isolation`. Site modules are not rules.
    let tested_elsewhere = [RiskKind::ReviewLimit, RiskKind::SiteModuleChanged];
    for kind in RiskKind::VARIANTS.iter().filter(|kind| !tested_elsewhere.contains(kind)) {
        assert!(cases.iter().any(|case| case.kind == *kind), "{kind} has no fixture");
    }
}
